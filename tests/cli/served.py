"""Functions for the tests of `barnacle serve` and `barnacle call`."""

import asyncio
import ctypes
import multiprocessing
import os
import re
import signal
import threading
import time
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import trio

from barnacle_trio import blocking, current_node, remote


@dataclass
class Order:
    item: str
    price: Decimal
    due: date


@dataclass
class Point:
    x: int
    y: float = 0.0


@remote
def echo(*args: Any, **kwargs: Any) -> Any:
    return {"args": list(args), "kwargs": kwargs}


@remote
def move(point: Point, *, by: int = 1) -> Point:
    return Point(point.x + by, point.y)


@remote
def order() -> tuple[Order, bytes]:
    return Order("fig", Decimal("1.50"), date(2030, 1, 2)), b"\xff\x00"


@remote
def fail() -> None:
    raise KeyError("no such \x1b[2J thing")


@remote
def count(up_to: int) -> Iterator[int]:
    yield from range(up_to)
    if up_to == 2:
        raise ValueError("two is unlucky")


def _wait_for_file(path: str) -> int:
    print(f"waiting in {os.getpid()}", flush=True)
    while not Path(path).exists():
        time.sleep(0.01)
    return os.getpid()


@remote
def wait_in_thread(path: str) -> int:
    return _wait_for_file(path)


@remote
def wait_in_stream(path: str) -> Iterator[int]:
    yield _wait_for_file(path)


@remote(in_process=True)
def wait_in_process(path: str) -> int:
    return _wait_for_file(path)


@remote
async def block_loop(path: str) -> int:
    return _wait_for_file(path)


@remote
async def sleep_on_trio() -> None:
    print("sleeping")
    try:
        await trio.sleep_forever()
    finally:
        print("cancelled")


@remote
async def loop_name() -> str:
    await asyncio.sleep(0)
    return type(asyncio.current_task()).__name__


@remote
async def move_twice(point: Point) -> Point:
    return await current_node().run(move, await current_node().run(move, point))


@remote
def move_from_thread(point: Point) -> Point:
    return blocking.current_client().run(move_twice, point)


@remote
def leave_thread_behind() -> None:
    threading.Thread(target=threading.Event().wait, daemon=False).start()


@remote
async def signal_twice() -> None:
    """Signal this process as its group and `uv run` do. In the main thread, each handler runs."""
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)


@remote
def terminate_child() -> int | None:
    warnings.filterwarnings("ignore", "This process .* is multi-threaded")
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(20,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode


@remote
def hold_interpreter_lock(path: str) -> None:
    _wait_for_file(path)
    re.match("(a+)+$", "a" * 99 + "b")


@remote(in_process=True)
def hold_interpreter_lock_in_process(_path: str) -> None:
    """Sleep in C code, so that no other thread of this process can run."""
    sleep = ctypes.PyDLL(None).sleep
    print(f"waiting in {os.getpid()}", flush=True)
    sleep(120)


@remote
def fill_stderr(path: str) -> None:
    """Block in a write to a stderr that nobody reads."""
    os.dup2(os.pipe()[1], 2)
    print(f"waiting in {os.getpid()}", flush=True)
    os.write(2, bytes(10_000_000))
