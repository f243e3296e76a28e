"""What every contestant sends, and the work that its server does."""

from dataclasses import asdict, dataclass, field
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from functools import cache
from uuid import NAMESPACE_OID, UUID, uuid5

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


class Status(Enum):
    OPEN = 0
    PAID = 1


@dataclass
class Address:
    city: str
    postcode: str | None = None


@dataclass
class Invoice:
    id: UUID
    status: Status
    created: datetime
    address: Address
    due: date | None = None
    tags: list[str] = field(default_factory=list)
    cents: int = 0


class AddressModel(pydantic.BaseModel):
    city: str
    postcode: str | None = None


class InvoiceModel(pydantic.BaseModel):
    id: UUID
    status: Status
    created: datetime
    address: AddressModel
    due: date | None = None
    tags: list[str] = []
    cents: int = 0


ORDER = Order("Ann", 200)
DISCOUNTED = Order("Ann", 180)


def discount(order):
    return Order(order.customer, order.cents * 90 // 100)


def orders(count):
    return (Order("Ann", cents) for cents in range(count))


def invoice(number):
    created = datetime(2027, 1, 1, tzinfo=UTC) + timedelta(hours=number, microseconds=number)
    return Invoice(
        uuid5(NAMESPACE_OID, str(number)),
        Status(number % 2),
        created,
        Address("Oslo", "0150" if number % 3 else None),
        created.date() if number % 2 else None,
        ["web", "new"][: number % 3],
        100 * number,
    )


@cache
def example(function, megabytes=None):
    """Return an argument for the function with this name, and the expected result."""
    rows = [Row(n, f"item {n}", n / 4, n % 2 == 0) for n in range(RECORDS)]
    match function:
        case "rows":
            value = rows
        case "models":
            value = [Model(**vars(row)) for row in rows]
        case "invoices":
            value = [invoice(n) for n in range(RECORDS)]
        case "invoice_models":
            value = [InvoiceModel(**asdict(invoice(n))) for n in range(RECORDS)]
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
