"""A value that is hard to store exactly. Recorded files contain it, so do not change its types or its values."""

from __future__ import annotations

import dataclasses
import datetime
import uuid
from decimal import Decimal
from typing import Annotated, Any, Literal

import msgspec
import pydantic

TOTAL = "12345678901234567890.120"


class Card(pydantic.BaseModel):
    kind: Literal["card"] = "card"
    number: str
    expires: datetime.date | None = None


class Voucher(pydantic.BaseModel):
    kind: Literal["voucher"] = "voucher"
    worth: Decimal = Decimal("5.00")


class Customer(pydantic.BaseModel, extra="allow"):
    display_name: str = pydantic.Field(alias="displayName")
    since: pydantic.AwareDatetime
    payments: list[Annotated[Card | Voucher, pydantic.Field(discriminator="kind")]] = []
    email: str | None = None
    reminders: int = 3

    @pydantic.field_serializer("display_name")
    def mark(self, name: str) -> str:
        return name + "!"


class Paid(msgspec.Struct, tag=True):
    amount: Decimal


class Refunded(msgspec.Struct, tag="refund"):
    reason: str = "damaged"


@dataclasses.dataclass
class Invoice:
    """Each serializer adds a character, so a value shows how often it has run."""

    id: uuid.UUID
    customer: Customer
    total: Decimal
    issued_at: datetime.datetime
    code: Annotated[str, pydantic.PlainSerializer(lambda code: code + "!", return_type=str)]
    events: list[Paid | Refunded]
    pin: pydantic.SecretStr


def invoice(total: str = TOTAL) -> Invoice:
    """Return a new invoice with set and unset fields, UTC offsets, tagged unions and a secret."""
    customer = Customer(
        displayName="Ada",
        since=datetime.datetime.fromisoformat("2020-02-29T23:00:00-08:00"),
        payments=[Card(number="4111", expires=None), Voucher(worth=Decimal("1E+2"))],
        email=None,
        color="green",
    )
    issued_at = datetime.datetime.fromisoformat("2026-05-01T09:30:00.000250+05:30")
    events = [Paid(Decimal("1.10")), Refunded()]
    return Invoice(
        uuid.UUID(int=7), customer, Decimal(total), issued_at, "a", events, pydantic.SecretStr("1234")
    )


def received(total: str = TOTAL) -> Invoice:
    """Return `invoice(total)` as a native server receives it: serialized once, and with `issued_at` in UTC."""
    value = invoice(total)
    value.code, value.issued_at = "a!", value.issued_at.astimezone(datetime.UTC)
    value.customer.display_name = "Ada!"
    return value


def describe(value: Any) -> str:
    """Return text that also shows what `==` ignores: offsets, trailing zeros and which fields are set."""
    if isinstance(value, pydantic.BaseModel):
        fields = (
            f"{name}{'=' if name in value.model_fields_set else '?'}{describe(one)}" for name, one in value
        )
        return f"{type(value).__name__}({', '.join(fields)})"
    if dataclasses.is_dataclass(value):
        return describe([getattr(value, field.name) for field in dataclasses.fields(value)])
    if isinstance(value, list):
        return f"[{', '.join(map(describe, value))}]"
    if isinstance(value, pydantic.SecretStr):
        return f"secret {value.get_secret_value()}"
    return value.isoformat() if isinstance(value, datetime.datetime) else repr(value)
