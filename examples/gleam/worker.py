"""Serves a function, a job and a stream. `dev/barnacle_trio_dev.gleam` says how to call them."""

from collections.abc import Iterator
from dataclasses import dataclass

import trio

from barnacle_trio import local_epmd, open_barnacle, open_node, remote

CENTS = {"fig": 50}
STOCK = {"fig": 12}


@dataclass
class Line:
    item: str
    quantity: int


@dataclass
class OutOfStock(Exception):
    item: str
    left: int


@remote(raises=(OutOfStock,), style="gleam")
def quote(line: Line, *, percent_off: int = 0) -> int:
    if line.quantity > STOCK[line.item]:
        raise OutOfStock(line.item, STOCK[line.item])
    return CENTS[line.item] * line.quantity * (100 - percent_off) // 100


@remote(style="gleam")
def words(text: str) -> Iterator[str]:
    yield from text.split()


def shout(text: bytes) -> bytes:
    """Jobs have no conversion, so Gleam's `String` arrives as `bytes`."""
    return text.upper()


async def main() -> None:
    async with (
        open_node("my_python@127.0.0.1", cookie="my_cookie") as node,
        open_barnacle(local_epmd(), node, poll_interval=1),
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(node.serve, quote, words)
        nursery.start_soon(node.serve_jobs, "shout", shout)


if __name__ == "__main__":
    trio.run(main)
