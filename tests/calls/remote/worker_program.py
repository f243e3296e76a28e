"""A worker that runs as `__main__`. It prints each call, and drains on a line of input."""

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass

import trio

from barnacle_trio import open_node, remote

COOKIE = "my_cookie"


@dataclass
class Origin:
    number: int
    pid: int


class Negative(Exception):
    pass


@remote(max_concurrent=4)
async def work(number: int, *, hangs_in_pid: int = 0) -> Origin:
    print("started", number, flush=True)
    await trio.sleep(3600 if os.getpid() == hangs_in_pid else 0.002)
    return Origin(number, os.getpid())


@remote(in_process=True, raises=Negative)
def compute(origin: Origin) -> Origin:
    if origin.number < 0:
        raise Negative(origin.number)
    return Origin(100 // origin.number, os.getpid())


@remote(in_process=True)
def count(up_to: int) -> Iterator[Origin]:
    for number in range(up_to):
        yield Origin(number, os.getpid())


@remote(in_process=True)
def predict(number: int) -> Origin:
    raise NotImplementedError


@dataclass
class Model:
    factor: int

    def predict(self, number):
        return Origin(number * self.factor, os.getpid())


async def main(name):
    async with open_node(name, cookie=COOKIE) as node, trio.open_nursery() as nursery:
        await nursery.start(node.serve, work, compute, count, predict.implement(Model(3).predict))
        print("ready", flush=True)
        await trio.to_thread.run_sync(sys.stdin.readline)
        await node.drain()


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
