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


def charge(number: int) -> float:
    """Identify the call to Sentry, unless the number is 0, and fail if it is even."""
    import sentry_sdk

    if number:
        sentry_sdk.set_user({"id": number})
        sentry_sdk.set_tag(f"tag{number}", "set")
        logging.getLogger("shop").warning("charging %d", number)
    return 1 / (number % 2)


async def charge_async(number):
    return charge(number)


def charge_all(numbers):
    return [charge(number) for number in numbers]


async def charge_all_async(numbers):
    return charge_all(numbers)


def charges(number):
    yield charge(number)


async def charges_async(number):
    yield charge(number)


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


def log_fields() -> None:
    import structlog

    wrap = structlog.stdlib.ProcessorFormatter.wrap_for_formatter
    log = structlog.wrap_logger(logging.getLogger("shop"), processors=[wrap])
    log.warning("working", order=7, unpicklable=lambda: None)
    logging.getLogger("shop").warning({"order": 8})
