"""Functions with a bug, for each place where a function can run. Worker processes import them."""

import logging
from contextvars import ContextVar

request_id = ContextVar("buggy request", default="-")


def divide(number: int) -> float:
    if number < 0:
        raise OverflowError("it is listed")
    return 1 / number


async def divide_async(number: int) -> float:
    return divide(number)


def divide_all(numbers):
    return [divide(number) for number in numbers]


async def divide_all_async(numbers):
    return divide_all(numbers)


def raise_size(numbers):
    raise ValueError(len(numbers))


def quotients(number):
    yield divide(number)


async def quotients_async(number):
    yield divide(number)


def bad_cleanup(number):
    try:
        while True:
            yield 1.0
    finally:
        divide(number)


async def bad_cleanup_async(number):
    try:
        while True:
            yield 1.0
    finally:
        divide(number)


def talk() -> None:
    print("printed")
    logging.getLogger("shop").warning("logged")
