"""The source data of every server: the same orders as models, dataclasses, SQLAlchemy rows and dicts."""

import dataclasses
import functools
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import NAMESPACE_OID, UUID, uuid5

import pydantic
import sqlalchemy
from sqlalchemy import orm

from benchmarks.everyday.cases import SIZES

REQUEST_ORDERS = 3_250
"""The number of orders in the large request. They take 1 MB as JSON, and less in the binary formats."""

_STATUSES = ("placed", "packed", "shipped", "delivered")
_FIRST_ORDER_AT = datetime(2025, 1, 1, tzinfo=UTC)


class Customer(pydantic.BaseModel):
    """The nested object of an `Order`."""

    id: int
    name: str
    email: str


class Order(pydantic.BaseModel):
    """The declared type of the methods that return models and dicts, and of the large request."""

    id: int
    reference: UUID
    status: str
    total: Decimal
    weight_kg: float
    is_paid: bool
    created_at: datetime
    customer: Customer
    labels: dict[str, str]
    note: str | None = None


class CustomerView(Customer, from_attributes=True):
    """The nested object of an `OrderView`."""


class OrderView(Order, from_attributes=True):
    """The declared type of the method that returns SQLAlchemy rows."""

    customer: CustomerView


class OrderPage(pydantic.BaseModel):
    """The declared type of the method that returns SQLAlchemy rows in a dict."""

    items: list[OrderView]


class InternalOrder(Order):
    """An order with a field that must not be sent."""

    margin_percent: int = 12


@dataclasses.dataclass
class CustomerRecord:
    """A customer as a dataclass."""

    id: int
    name: str
    email: str


@dataclasses.dataclass
class OrderRecord:
    """An order as a dataclass."""

    id: int
    reference: UUID
    status: str
    total: Decimal
    weight_kg: float
    is_paid: bool
    created_at: datetime
    customer: CustomerRecord
    labels: dict[str, str]
    note: str | None = None


class Mapping(orm.DeclarativeBase):
    """The base of the mapped classes."""


class CustomerRow(Mapping):
    """A customer as a SQLAlchemy row."""

    __tablename__ = "customers"

    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]
    email: orm.Mapped[str]


class OrderRow(Mapping):
    """An order as a SQLAlchemy row."""

    __tablename__ = "orders"

    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    reference: orm.Mapped[UUID]
    status: orm.Mapped[str]
    total: orm.Mapped[Decimal]
    weight_kg: orm.Mapped[float]
    is_paid: orm.Mapped[bool]
    created_at: orm.Mapped[datetime]
    customer_id: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey("customers.id"))
    customer: orm.Mapped[CustomerRow] = orm.relationship()
    labels: orm.Mapped[dict[str, str]] = orm.mapped_column(sqlalchemy.JSON)
    note: orm.Mapped[str | None]


def order_fields(number: int) -> dict[str, Any]:
    """Return an order as a dict. Two of three orders have no note, including the first."""
    return {
        "id": 100_000 + number,
        "reference": uuid5(NAMESPACE_OID, str(number)),
        "status": _STATUSES[number % len(_STATUSES)],
        "total": Decimal(1_990 + number * 35).scaleb(-2),
        "weight_kg": 0.25 + number % 40 / 8,
        "is_paid": number % 5 != 4,
        "created_at": _FIRST_ORDER_AT + timedelta(minutes=number, microseconds=1 + number * 7),
        "customer": {"id": 1 + number, "name": f"Customer {number}", "email": f"c{number}@shop.example"},
        "labels": {"channel": "web", "region": f"eu-{number % 3}"},
        "note": "Leave it at the door" if number % 3 == 2 else None,
    }


def _build[OrderT](
    order_type: Callable[..., OrderT], customer_type: Callable[..., object], count: int
) -> list[OrderT]:
    orders = []
    for number in range(count):
        fields = order_fields(number)
        fields["customer"] = customer_type(**fields["customer"])
        orders.append(order_type(**fields))
    return orders


MODELS = _build(Order, Customer, max(SIZES))
INTERNAL_ORDERS = _build(InternalOrder, Customer, max(SIZES))
DATACLASSES = _build(OrderRecord, CustomerRecord, max(SIZES))
ORM_ROWS = _build(OrderRow, CustomerRow, max(SIZES))
DICTS = _build(dict, dict, max(SIZES))

ORDER_LIST = pydantic.TypeAdapter(list[Order])


def new_models(count: int) -> list[Order]:
    """Return models that nothing else refers to."""
    return ORDER_LIST.validate_python(DICTS[:count])


@functools.cache
def large_request() -> list[Order]:
    """Return the orders of the large request."""
    return _build(Order, Customer, REQUEST_ORDERS)


def checksum(orders: Iterable[Order]) -> int:
    """Read every field of the orders, and return a number that depends on each of them."""
    total = 0
    for order in orders:
        total += order.id
        total += order.reference.node
        total += len(order.status)
        total += int(order.total * 100)
        total += int(order.weight_kg * 1000)
        total += order.is_paid
        total += order.created_at.microsecond
        customer = order.customer
        total += customer.id + len(customer.name) + len(customer.email)
        for name, value in order.labels.items():
            total += len(name) + len(value)
        if order.note is not None:
            total += len(order.note)
    return total
