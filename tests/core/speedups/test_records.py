"""The compiled decoder of dataclasses matches msgspec or falls back to it."""

from __future__ import annotations

import dataclasses
import random
from typing import Any

import msgspec
import pytest

from rpcfw._core.codec.receive.compiled import quick_decoder
from rpcfw._core.speedups import choice
from rpcfw._core.tree import node_of

SEED = 20_261_218


@dataclasses.dataclass
class Line:
    sku: str
    count: int
    price: float
    note: str | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Place:
    street: str
    data: bytes


@dataclasses.dataclass(kw_only=True)
class Order:
    number: int
    lines: list[Line]
    place: Place | None
    is_paid: bool
    more: list[list[int | str]]


@dataclasses.dataclass
class Counted:
    number: int

    def __post_init__(self) -> None:
        self.number += 1


@dataclasses.dataclass
class Ending:
    number: int

    def __del__(self) -> None:
        """It would be called for objects that the core has begun and given up."""


ORDER = Order(
    number=7,
    lines=[Line("tea", 2, 1.5), Line("größe", -70_000, 0.0, "n" * 300), Line("", 2**40, 1e300, "")],
    place=Place("Main", b"\x00" * 70_000),
    is_paid=True,
    more=[[], [1, "two", -33]],
)


@dataclasses.dataclass
class Left:
    """Notes which messages are left to it."""

    decode: Any
    calls: int = 0

    def __call__(self, data: bytes) -> Any:
        self.calls += 1
        return self.decode(data)


def decoders(declared: Any) -> tuple[Any, Left]:
    left = Left(msgspec.msgpack.Decoder(declared).decode)
    return quick_decoder(node_of(declared), left), left


@pytest.fixture(autouse=True)
def _is_compiled() -> None:
    if choice.records is None:
        assert decoders(Order)[0].__class__ is Left  # all is left to msgspec


def test_exactly_matching_messages_are_decoded_in_the_core() -> None:
    decode, left = decoders(Order)
    assert decode(msgspec.msgpack.encode(ORDER)) == ORDER
    assert left.calls == (choice.records is None)
    data = dataclasses.asdict(ORDER)
    assert decode(msgspec.msgpack.encode(dict(reversed(data.items())))) == ORDER
    assert left.calls == 2 * (choice.records is None)


@dataclasses.dataclass
class Amounts:
    amount: float
    either: float | int


@pytest.mark.parametrize("number", [0, 127, -1, -33, 200, 2**53 + 1, 2**64 - 1, -(2**63)])
def test_an_integer_in_a_float_field_is_converted_in_the_core(number: int) -> None:
    decode, left = decoders(Amounts)
    data = msgspec.msgpack.encode(Amounts(number, number))
    assert repr(decode(data)) == repr(left.decode(data)) == repr(Amounts(float(number), number))
    assert left.calls == (choice.records is None)


@pytest.mark.parametrize("text", ["a" * 2000, "a" * 2000 + "ö"], ids=["ASCII", "other"])
def test_long_strings_are_decoded_in_the_core(text: str) -> None:
    decode, left = decoders(Place)
    assert decode(msgspec.msgpack.encode(Place(text, b""))) == Place(text, b"")
    assert left.calls == (choice.records is None)


@pytest.mark.parametrize("buffer", [memoryview, bytearray, msgspec.Raw])
def test_any_buffer_is_decoded_in_the_core(buffer: Any) -> None:
    decode, left = decoders(Order)
    assert decode(buffer(msgspec.msgpack.encode(ORDER))) == ORDER
    assert left.calls == (choice.records is None)


def test_a_view_is_read_up_to_its_end_and_then_released() -> None:
    decode, _ = decoders(Order)
    data = bytearray(msgspec.msgpack.encode(ORDER))
    with memoryview(data)[:-1] as view, pytest.raises(msgspec.DecodeError, match="truncated"):
        decode(view)
    assert decode(data) == ORDER
    data.append(0)  # this raises BufferError if the decoder still holds the buffer
    with pytest.raises(msgspec.DecodeError, match="trailing"):
        decode(data)
    data.clear()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ({"sku": "tea", "count": 2, "price": 3}, Line("tea", 2, 3.0)),
        ({"sku": "tea", "count": 2, "price": 3.0}, Line("tea", 2, 3.0)),
        ({"sku": "tea", "count": 2, "price": 3.0, "note": None, "unknown": 1}, Line("tea", 2, 3.0)),
    ],
)
def test_messages_that_need_conversion_are_left_to_msgspec(line: dict[str, Any], expected: Line) -> None:
    decode, left = decoders(Line)
    assert decode(msgspec.msgpack.encode(line)) == expected
    assert left.calls == 1


@pytest.mark.parametrize("declared", [Counted, Ending])
def test_classes_that_do_more_than_keep_their_fields_are_left_to_msgspec(declared: Any) -> None:
    decode, left = decoders(list[declared])
    assert decode is left


def test_broken_messages_end_as_with_msgspec() -> None:
    rng, whole = (
        random.Random(SEED),
        msgspec.msgpack.encode(dataclasses.replace(ORDER, place=Place("Main", b"x" * 9))),
    )
    decode, left = decoders(Order)
    for turn in range(5_000):
        data = bytearray(whole)
        for _ in range(rng.randint(1, 3)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        broken = bytes(data[: rng.randrange(len(data)) if rng.random() < 0.2 else None])
        outcomes = [_outcome(each, broken) for each in (decode, left.decode)]
        assert outcomes[0] == outcomes[1], f"seed {SEED}, turn {turn}: {broken!r}"


def _outcome(decode: Any, data: bytes) -> str:
    try:
        return repr(decode(data))  # so that a NaN equals itself
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:  # the latter in msgspec 0.22
        return f"{type(error).__name__}: {error}"


def test_classes_that_hold_each_other_many_times_are_left_to_msgspec() -> None:
    cls: Any = int
    for level in range(64):  # 2 ** 64 places
        cls = dataclasses.make_dataclass(f"Level{level}", [("left", cls), ("right", cls)])
    decode, left = decoders(cls)
    assert decode is left
