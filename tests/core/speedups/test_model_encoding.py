"""The compiled encoder of pydantic models writes the same bytes as msgspec, or leaves the model to it."""

from __future__ import annotations

import enum

import msgspec
import pytest
from pydantic import BaseModel, SecretStr

from rpcfw._core.codec import encode_value, plan_of_arguments
from rpcfw._core.codec.common.packing import ENCODER, pack_foreign
from rpcfw._core.speedups import choice

REFERENCE = msgspec.msgpack.Encoder(enc_hook=pack_foreign).encode


class Line(BaseModel):
    value: int | float | str | None = None
    count: int = 1


class Order(BaseModel):
    lines: list[Line]
    note: str = ""


class Level(enum.IntEnum):
    LOW = 1


def outcome(encode, value):
    try:
        return encode(value)
    except Exception as error:
        return type(error), str(error)


def test_values_have_the_same_bytes_and_errors_as_with_msgspec() -> None:
    numbers = [sign * 2**bits + step for bits in range(66) for sign in (1, -1) for step in (-1, 0, 1)]
    texts = [unit * size for unit in "aé😀" for size in (0, 8, 31, 32, 255, 256, 4096, 4097, 65536)]
    lists = [[None] * size for size in (0, 15, 16, 65535, 65536)]
    others = [True, False, -0.0, 1.5, float("nan"), float("inf"), "\ud800", b"x", (1,), {"a": 1}, Level.LOW]
    for value in [*numbers, *texts, *lists, *others, SecretStr("x"), object(), msgspec.UNSET]:
        order = Order(lines=[Line(), Line.model_construct(value=value), Line(value=1, count=2)])
        assert outcome(REFERENCE, order) == outcome(encode_value, order), repr(value)[:40]


def test_changed_instances_have_the_same_outcome_as_with_msgspec() -> None:
    missing, moved, larger, untracked, cyclic = (Line(value=1) for _ in range(5))
    del missing.value, moved.value
    moved.value = 2
    larger.__dict__["secret"] = 3
    object.__delattr__(untracked, "__pydantic_fields_set__")
    for line in (missing, moved, larger, untracked):
        assert outcome(REFERENCE, Order(lines=[line])) == outcome(encode_value, Order(lines=[line]))
    cyclic.value = cyclic
    with pytest.raises(RecursionError):
        encode_value(cyclic)


def test_simple_models_are_encoded_in_the_core() -> None:
    order = Order(lines=[Line(value="tea")])
    encode_value(order)  # registers the classes
    assert isinstance(ENCODER.enc_hook(order), msgspec.Raw if choice.records else dict)


def test_undeclared_fields_of_rows_are_removed_from_arguments() -> None:
    class SecretLine(Line):
        password: str = "secret"

    encode = plan_of_arguments("place", [("order", Order, ...)], ...).encode
    assert encode((Order(lines=[SecretLine(value=1)]),)) == encode((Order(lines=[Line(value=1)]),))
