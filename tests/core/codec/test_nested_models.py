"""Aliases inside wrap validators, named tuples inside models, and typed extra fields."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Annotated, NamedTuple

import pydantic
import pytest
from pydantic import BaseModel, Field

import rpcfw
from rpcfw._core.codec import json_encoder, plan_of
from rpcfw._core.tree import node_of


class Limit(BaseModel):
    max_rows: int = Field(1, alias="maxRows")


class Query(BaseModel):
    limits: Sequence[Limit]  # pydantic uses a wrap validator for a Sequence


class Options(Limit, from_attributes=True):
    @pydantic.model_validator(mode="wrap")
    @classmethod
    def unchanged(cls, value, handler):
        return handler(value)


@pydantic.dataclasses.dataclass
class Job:
    options: Options


class User(BaseModel):
    name: str = "ada"


class StoredUser(User):
    password: str = "SECRET"


class Seat(NamedTuple):
    user: User
    row: int = 1


class Booking(BaseModel):
    seat: Seat


def arrived(declared, value):
    plan = plan_of(declared)
    return plan.decode(plan.encode(value))


@pytest.mark.parametrize("value", [Query(limits=[Limit(maxRows=7)]), Job(Options(maxRows=7))], ids=repr)
def test_an_aliased_field_arrives_inside_a_wrap_validator(value):
    assert arrived(type(value), value) == value


@pytest.mark.parametrize("row", [{"max_rows": 7}, SimpleNamespace(max_rows=7)], ids=repr)
def test_an_aliased_field_is_read_from_a_row_inside_a_wrap_validator(row):
    assert arrived(Options, row).max_rows == 7
    assert arrived(list[Options], [row] * 20)[0].max_rows == 7


def test_a_model_in_a_named_tuple_keeps_its_unset_fields():
    assert arrived(Booking, Booking(seat=Seat(User()))).seat.user.model_fields_set == set()


def test_a_model_in_a_named_tuple_loses_the_fields_of_its_subclass():
    booking = Booking(seat=Seat(StoredUser()))
    assert b"SECRET" not in plan_of(Booking).encode(booking)
    assert b"SECRET" not in json_encoder(Booking)(booking)


def test_the_serializer_of_a_field_of_a_named_tuple_runs():
    class Card(NamedTuple):
        number: Annotated[str, pydantic.PlainSerializer(lambda _: "masked")]

    class Wallet(BaseModel):
        card: Card

    class Wallets:
        async def get(self) -> Wallet: ...

    wallet = Wallet(card=Card("SECRET"))
    assert b"SECRET" not in plan_of(Wallet).encode(wallet)
    rpcfw.service(Wallets)
    assert b"SECRET" not in json_encoder(Wallet)(wallet)


def test_the_type_of_extra_fields_may_be_inherited_and_name_a_local_class():
    class Local(BaseModel): ...

    class Open(BaseModel, extra="allow"):
        __pydantic_extra__: "dict[str, Local]"

    class Derived(Open): ...

    assert node_of(Derived).extra.cls is Local
