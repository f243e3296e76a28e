"""What every contestant sends, and the work that its server does."""

from dataclasses import dataclass
from functools import cache

import numpy as np
import pydantic

RECORDS = 1000
PAYLOAD = bytes(20_000)


@dataclass
class Order:
    customer: str
    cents: int


@dataclass
class Row:
    id: int
    name: str
    price: float
    active: bool


class Model(pydantic.BaseModel):
    id: int
    name: str
    price: float
    active: bool


ORDER = Order("Ann", 200)
DISCOUNTED = Order("Ann", 180)


def discount(order):
    return Order(order.customer, order.cents * 90 // 100)


def orders(count):
    return (Order("Ann", cents) for cents in range(count))


@cache
def example(function, megabytes=None):
    """Return an argument for the function with this name, and the expected result."""
    rows = [Row(n, f"item {n}", n / 4, n % 2 == 0) for n in range(RECORDS)]
    match function:
        case "rows":
            value = rows
        case "models":
            value = [Model(**vars(row)) for row in rows]
        case "array":
            value = np.arange(megabytes * 250_000, dtype="f4")
        case _:
            return ORDER, DISCOUNTED
    return value, value


def check(result, expected):
    if isinstance(expected, np.ndarray):
        # Comparing every element would add to the peak memory.
        assert np.array_equal(result[::997], expected[::997])
    else:
        assert result == expected
