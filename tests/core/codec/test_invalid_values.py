"""Invalid values are rejected with their path, their value and, if possible, a fix."""

from __future__ import annotations

import contextlib
import dataclasses
import tracemalloc
from collections.abc import Callable, Iterator
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rpcfw._core.codec import MessageError, Plan, encode_value, plan_of, plan_of_arguments, plan_of_items
from rpcfw._core.codec.limits import depth
from rpcfw._core.codec.limits.bounds import LIMITS
from rpcfw._core.codec.limits.msgpack import container_heads, count_msgpack
from rpcfw._core.codec.receive.msgpack import decoders_of
from rpcfw._core.hints.shape import REQUIRED
from rpcfw._core.interface import schema_of
from rpcfw._core.tree import node_of
from rpcfw.errors import InterfaceError
from tests.core.codec.samples import (
    AT,
    Circle,
    Colour,
    Level,
    Line,
    Link,
    Numbers,
    Options,
    Order,
    Person,
    Pet,
    Place,
    Renamed,
    Row,
    Slotted,
    Square,
)


def refusal(plan: Plan, value: Any) -> str:
    """Why a plan refuses a message that holds this value."""
    data = value if isinstance(value, bytes) else encode_value(value)
    try:
        arrived = plan.decode(data)
    except Exception as error:
        explained = plan.decoding_error(error, data)
        assert isinstance(explained, MessageError)
        return str(explained)
    raise AssertionError(f"it fits: {arrived!r}")


def order(**changes: Any) -> dict[str, Any]:
    return {"id": 1, "lines": [{"sku": "a"}, {"sku": "b"}], "at": AT, **changes}


REFUSED: list[tuple[Any, Any, str]] = [
    (int, "7", "the value: expected `int`, got `str`: '7'"),
    (int, 7.5, "the value: expected `int`, got `float`: 7.5"),
    (int, True, "the value: expected `int`, got `bool`: True"),
    (int, None, "the value: expected `int`, got `None`: None"),
    (str, [b"x"], "the value: expected `str`, got `array`: [b'x']"),
    (bytes, "x", "the value: expected `bytes`, got `str`: 'x'"),
    (bool, 1, "the value: expected `bool`, got `int`: 1"),
    (datetime, "tomorrow", "the value: invalid RFC3339 encoded datetime: 'tomorrow'"),
    (date, "2026-02-30", "the value: invalid RFC3339 encoded date: '2026-02-30'"),
    (Decimal, "1,5", "the value: invalid decimal string: '1,5'"),
    (UUID, "7", "the value: invalid UUID: '7'"),
    (Colour, "green", "the value: invalid enum value 'green'; it must be 'red' or 'blue': 'green'"),
    (Level, 3, "the value: invalid enum value 3; it must be 1 or 2: 3"),
    (Literal["a", "b"], "c", "the value: invalid enum value 'c'; it must be 'a' or 'b': 'c'"),
    (Annotated[int, msgspec.Meta(gt=0)], 0, "the value: expected `int` >= 1: 0"),
    (list[int], [1, "b"], "[1]: expected `int`, got `str`: 'b'"),
    (tuple[int, str], [1], "the value: expected `array` of length 2, got 1: [1]"),
    (set[int], [1, None], "[1]: expected `int`, got `None`: None"),
    (dict[str, int], {"a": 1, "b": "x"}, "['b']: expected `int`, got `str`: 'x'"),
    (
        dict[str, list[dict[int, bool]]],
        {"a": [], "b": [{}, {5: True, 7: 1}]},
        "['b'][1][7]: expected `bool`, got `int`: 1",
    ),
    (dict[str, int], {"a.b]'c": "x"}, "[\"a.b]'c\"]: expected `int`, got `str`: 'x'"),
    (Line, {"count": 1}, "the value: object missing required field `sku`: {'count': 1}"),
    (Line, {"sku": 5}, "sku: expected `str`, got `int`: 5"),
    (Line, [], "the value: expected `Line`, got `array`: []"),
    (
        Order,
        order(lines=[{"sku": "a"}, {"sku": "b", "count": "two"}]),
        "lines[1].count: expected `int`, got `str`: 'two'",
    ),
    (Order, order(parent=order(at=5)), "parent.at: expected `datetime`, got `int`: 5"),
    (Order, order(notes={"x": 5}), "notes['x']: expected `str`, got `int`: 5"),
    (Line, {"sku": "x" * 500, "count": "y" * 500}, "count: expected `int`, got `str`: '" + "y" * 56 + "..."),
    (Slotted[str, Line], {"key": "a", "value": {"sku": 1}}, "value.sku: expected `str`, got `int`: 1"),
    (Circle | Square, {"type": "Oval"}, "type: invalid value 'Oval': 'Oval'"),
    (Circle | Square, {"radius": 1.0}, "the value: object missing required field `type`: {'radius': 1.0}"),
    (Row, [], "the value: expected `array` of at least length 1, got 0: []"),
    (
        Renamed,
        {"firstName": "a", "x": 1},
        "the value: object contains unknown field `x`: {'firstName': 'a', 'x': 1}",
    ),
    (Options, {"names": []}, "the value: object missing required field `depth`: {'names': []}"),
    (Place, [1.0], "the value: expected `array` of length 2 to 3, got 1: [1.0]"),
    (Person, {"name": "A"}, "born: Field required, got {'name': 'A'}"),
    (Person, {"name": [], "born": "x"}, "name: Input should be a valid string, got []"),
    (list[Person], [{"name": 1, "born": "2026-01-01"}], "[0].name: Input should be a valid string, got 1"),
    (dict[str, Numbers], {"a": [], "b": [1, "x"]}, "['b'].[1]: Input should be a valid integer"),
    (Link, {"value": 1, "following": {"value": "x"}}, "following.value: Input should be a valid integer"),
    (Person, 5, "the value: Input should be a valid dictionary or instance of Person, got 5"),
    (Pet, {"kind": "cow"}, "Cat.kind: Input should be 'cat', got 'cow'"),
    (list[Pet], [{"kind": "cat", "lives": "x"}], "[0].Cat.lives: Input should be a valid integer"),
    (int, b"", "failed to decode the message: Input data was truncated"),
    (int, b"\xc1", "failed to decode the message: MessagePack data is malformed"),
    (
        int,
        b"\x01\x02",
        "failed to decode the message: MessagePack data is malformed: trailing characters",
    ),
    (str, b"\xa2\xff\xff", "failed to decode the message: "),
    (Any, b"\xdd\xff\xff\xff\xff", "failed to decode the message: Input data was truncated"),
    (Any, b"\x91" * 100_000, "the message is nested too deeply; flatten it or send it as a stream"),
]


@pytest.mark.parametrize(("declared", "value", "reason"), REFUSED, ids=lambda value: str(value)[:40])
def test_a_message_that_does_not_fit_is_rejected_with_path_and_value(
    declared: Any, value: Any, reason: str
) -> None:
    assert refusal(plan_of(declared), value).startswith(reason)


def test_arguments_are_named_in_rejections() -> None:
    plan = plan_of_arguments("call", [("order", Order, REQUIRED), ("many", dict[str, Person], {})], REQUIRED)
    assert refusal(plan, {"order": order(id="x")}) == "order.id: expected `int`, got `str`: 'x'"
    assert refusal(plan, {}) == "the value: object missing required field `order`: {}"
    person = {"name": "A", "born": "2026-01-01", "home": {"street": 5}}
    assert refusal(plan, {"order": order(), "many": {"a": person}}).startswith(
        "many['a'].home.street: Input should be"
    )
    assert refusal(plan, [1]) == "the value: expected `object`, got `array`: [1]"


def test_an_item_is_named_by_its_place_in_the_batch() -> None:
    assert refusal(plan_of_items(Line), [{"sku": "a"}, {"sku": 1}]) == "[1].sku: expected `str`, got `int`: 1"


def test_the_invalid_key_among_many_is_identified() -> None:
    value = {f"key {number}": number for number in range(20_000)} | {"key 12345": "x"}
    assert refusal(plan_of(dict[str, int]), value) == "['key 12345']: expected `int`, got `str`: 'x'"


class Stranger:
    def __repr__(self) -> str:
        return "<a stranger>"


def unsendable(plan: Plan, value: Any) -> str:
    try:
        plan.encode(value)
    except Exception as error:
        return str(plan.encoding_error(error, value))
    raise AssertionError("it can travel")


LOOP: list[Any] = []
LOOP.append(LOOP)


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (
            1 << 64,
            "the value: 18446744073709551616 is out of range for a 64-bit integer; "
            "declare the field as str or decimal.Decimal",
        ),
        (-(1 << 63) - 1, "the value: -9223372036854775809 is out of range for a 64-bit integer"),
        ([1, {"a": 1 << 70}], "[1].a: 1180591620717411303424 is out of range for a 64-bit integer"),
        (Line("a", 1 << 64), "count: 18446744073709551616 is out of range"),
        (order(lines=[Line("a"), Line(Stranger())]), "lines[1].sku: <a stranger> cannot be serialized"),  # type: ignore[arg-type]
        (
            Link.model_construct(value=1, following=Link.model_construct(value=1 << 64)),
            "following.value: 1844674407",
        ),
        (Square(1.0, Stranger()), "around: <a stranger> cannot be serialized: objects of type"),  # type: ignore[arg-type]
        (Stranger(), "the value: <a stranger> cannot be serialized"),
        (LOOP, "[0]: nested too deeply, or contains itself"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_an_unserializable_value_is_reported_with_its_path(value: Any, reason: str) -> None:
    assert unsendable(plan_of(Any), value).startswith(reason)


def test_arguments_that_cannot_be_serialized_are_named() -> None:
    fields = [("first", int, REQUIRED), ("second", Any, None)]
    assert unsendable(plan_of_arguments("call", fields, REQUIRED), (1, [1 << 64])).startswith(
        "second[0]: 18446744"
    )
    assert unsendable(plan_of_arguments("call", fields[::-1], REQUIRED), (None, 1 << 64)).startswith(
        "first: 18446744"
    )


def test_whole_numbers_beyond_64_bits_travel_as_decimals_and_text() -> None:
    for declared, value in ((Decimal, Decimal(1 << 200)), (str, str(1 << 200))):
        plan = plan_of(declared)
        assert plan.decode(encode_value(value)) == value


def test_a_class_can_hold_both_a_union_of_models_and_a_struct() -> None:
    both = dataclasses.make_dataclass("Both", [("pets", list[Pet]), ("rows", list[Row])])
    plan = plan_of(both)
    assert plan.decode(plan.encode(both([], []))) == both([], [])


def test_a_type_that_cannot_be_serialized_is_rejected_when_its_plan_is_built() -> None:
    with pytest.raises(
        TypeError,
        match=r"pydantic failed to build a validator for .*: .*Row.*replace the unsupported type with a dataclass",
    ):
        plan_of(pydantic.HttpUrl | Row)
    plan = plan_of(Line | Options)
    assert plan.decode(plan.encode({"depth": 1})) == {"depth": 1}


# bombs


@dataclasses.dataclass
class Node:
    children: list[Node] = dataclasses.field(default_factory=list)
    name: str = ""


class Model(pydantic.BaseModel):
    numbers: list[int] = []
    extra: dict[str, Any] = {}


FOUR_MB = 4 << 20
SIZE = b"\xdd" + FOUR_MB.to_bytes(4, "big")
EMPTY_LISTS, EMPTY_MAPS = SIZE + b"\x90" * FOUR_MB, SIZE + b"\x80" * FOUR_MB
NESTED = b"\xdc\x02\x00" + (b"\xdc\x1f\xf8" + b"\x90" * 8184) * 512
ENTRIES = b"".join(b"\xcd" + number.to_bytes(2, "big") + b"\x90" for number in range(1 << 16))
MAPS_OF_LISTS = b"\xdf" + (1 << 20).to_bytes(4, "big") + ENTRIES * 16


@pytest.mark.long_cases
@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "bomb", [EMPTY_LISTS, EMPTY_MAPS, NESTED, MAPS_OF_LISTS], ids=["lists", "maps", "nested", "keys"]
)
@pytest.mark.parametrize(
    "declared",
    [Any, list[list[int]], list[Node], dict[str, list[int]], list[Circle | Square], list[Place], list[Pet]],
    ids=str,
)
def test_a_bomb_of_containers_is_rejected_at_once_without_its_memory(declared: Any, bomb: bytes) -> None:
    reason = refusal(plan_of(declared), bomb)
    assert reason.startswith("decoding the message could use more than 268,435,456 bytes of memory")


@pytest.mark.slow
def test_rejecting_a_bomb_takes_no_memory() -> None:
    with measured() as grown:
        refusal(plan_of(Any), EMPTY_LISTS)
    assert grown() < 3 * len(EMPTY_LISTS)


@pytest.mark.long_cases
@pytest.mark.slow_cases
@pytest.mark.parametrize("depth", [50_000, FOUR_MB // 10])
@pytest.mark.parametrize("declared", [Any, list[Any], Node, Model, Link], ids=str)
@pytest.mark.parametrize(
    "head", [b"\x91", b"\x81\xa8children\x91", b"\x81\xa1a"], ids=["lists", "nodes", "maps"]
)
def test_a_bomb_of_nesting_is_rejected_with_a_reason(declared: Any, depth: int, head: bytes) -> None:
    reason = refusal(plan_of(declared), head * depth)
    assert "nested too deeply" in reason or "could use more than" in reason or "expected" in reason


def test_a_million_values_that_do_not_fit_a_model_make_no_million_errors() -> None:
    bomb = b"\x81\xa7numbers\xdd" + (1_000_000).to_bytes(4, "big") + b"\xa1a" * 1_000_000
    with measured() as grown:
        reason = refusal(plan_of(Model), bomb)
    assert reason.startswith("numbers[0]: Input should be a valid integer")
    assert grown() < 10 * len(bomb)  # the list takes 8 bytes for each value, and an error would take 500


def test_values_above_a_limit_that_the_program_sets_are_not_decoded(monkeypatch) -> None:
    monkeypatch.setattr(LIMITS, "max_values", 500_000)
    bomb = b"\x81\xa7numbers\xdd" + (1_000_000).to_bytes(4, "big") + b"\xa1a" * 1_000_000
    with measured() as grown:
        reason = refusal(plan_of(Model), bomb)
    assert (
        "contains more than 500,000 values, which is the limit for pydantic models; use dataclasses" in reason
    )
    assert grown() < 3 * len(bomb)


def test_messages_within_the_limits_are_not_rejected() -> None:
    plan = plan_of(list[list[float]])
    value = [[-1.0, 2.5] * 100] * 2000  # 400,000 values with many bytes that look like containers
    assert plan.decode(encode_value(value)) == value
    models = plan_of(list[Model])
    rows = [Model(numbers=[0x90, 0x80] * 20)] * 1000
    assert models.decode(encode_value(rows)) == rows


@pytest.mark.parametrize("declared", [list[str], dict[str, str], bytes, Row], ids=str)
def test_types_that_cannot_hold_many_containers_are_not_slowed_by_the_guard(declared: Any) -> None:
    assert decoders_of(node_of(declared)).any_size.__name__ == "decode"


@pytest.mark.parametrize("declared", [list[int], dict[str, int]], ids=str)
def test_collections_of_integers_are_only_guarded_in_large_messages(declared: Any) -> None:
    assert decoders_of(node_of(declared)).small.__name__ == "decode"


def containers_in(value: Any) -> int:
    if isinstance(value, list):
        return 1 + sum(map(containers_in, value))
    return 1 + sum(map(containers_in, value.values())) if isinstance(value, dict) else 0


def values_in(value: Any) -> int:
    if isinstance(value, list):
        return len(value) + sum(map(values_in, value))
    return len(value) + sum(map(values_in, value.values())) if isinstance(value, dict) else 0


PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats()
    | st.text(max_size=70)
    | st.binary(max_size=300),
    lambda inside: st.lists(inside, max_size=20) | st.dictionaries(st.text(max_size=20), inside, max_size=20),
    max_leaves=60,
)


@pytest.mark.slow
@given(PLAIN)
def test_containers_and_values_are_counted_exactly(value: Any) -> None:
    data = encode_value(value)
    containers, values = containers_in(value), values_in(value)
    assert count_msgpack(data) == (containers, values)
    if containers > 1:  # counting stops as soon as a limit is exceeded
        assert count_msgpack(data, 1).containers == 2


@given(st.binary(max_size=300), st.integers(0, 5))
def test_the_guard_leaves_malformed_data_to_the_decoder(data: bytes, limit: int) -> None:
    assert count_msgpack(data, limit + 1).containers <= limit + 2


@contextlib.contextmanager
def measured() -> Iterator[Callable[[], int]]:
    """How many bytes were allocated at most within."""
    tracemalloc.start()
    peak = 0
    try:
        yield lambda: peak
    finally:
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()


def test_a_union_with_object_is_rejected_at_declaration_since_no_plan_can_be_built() -> None:
    for declared in (Line | object, list[int | object], object | None):
        with pytest.raises(
            InterfaceError, match="a union that includes `object` accepts any value; use Any instead"
        ):
            schema_of(declared)


def test_each_byte_that_can_start_a_container_is_counted() -> None:
    heads = [byte for byte in range(256) if container_heads(bytes([byte]) * 100) == 100]
    assert heads == [*range(0x80, 0xA0), *range(0xDC, 0xE0)]
    assert container_heads(bytes(range(256))) == len(heads)


class Tally(pydantic.BaseModel):
    count: int


@dataclasses.dataclass
class Chain:
    next: "Chain | None" = None
    count: int = 0


class Box(pydantic.BaseModel):
    item: Any


@dataclasses.dataclass
class Crate:
    item: Any


type Nest = list[Nest] | int
DEEP = b"\x91" * 1025 + b"\x01"


@pytest.mark.parametrize(
    ("declared", "message"),
    [
        (Any, DEEP),
        (Chain, b"\x81\xa4next" * 1025 + b"\xc0"),
        (Nest, DEEP),
        (pydantic.HttpUrl, DEEP),
        (dict[Any, int], b"\x81" + DEEP + b"\x01"),
        (Tally, b"\x81\xa5count" + DEEP),
        (Box, b"\x81\xa4item" + DEEP),
        (Crate, b"\x81\xa4item" + DEEP),
        (list[Box], b"\x91\x81\xa4item" + DEEP),
    ],
    ids=lambda each: "deep" if isinstance(each, bytes) else str(each),
)
def test_the_depth_is_limited_although_the_stack_has_room(declared, message):
    assert "nested too deeply" in refusal(plan_of(declared), message)


def test_the_greatest_depth_is_accepted_and_stored_data_has_no_limit():
    assert plan_of(Any).decode(DEEP[1:])
    assert plan_of(Any).decode_stored(DEEP)


@pytest.mark.parametrize("is_too_deep", [depth.is_too_deep, depth._overflows_parser], ids=["core", "library"])
def test_the_depth_is_found_behind_every_kind_of_value(is_too_deep):
    sizes = (0, 1, 2, 4, 8, 15, 16, 31, 32, 300, 70_000)
    values = [
        None,
        True,
        1.5,
        *(sign * 2**bits for sign in (1, -1) for bits in (0, 7, 8, 15, 16, 31, 32, 63)),
    ]
    for size in sizes:
        heads = b"\x91" * size
        values += [heads, "x" * size, msgspec.msgpack.Ext(1, heads), [0] * size]
        values.append(dict.fromkeys(range(size)))
    for value in [*map(msgspec.msgpack.encode, values), b"\xca\x91\x91\x91\x91"]:
        assert not is_too_deep(b"\x92" + value + DEEP[2:])
        assert is_too_deep(b"\x92" + value + DEEP[1:])
        assert not any(is_too_deep(value[:end]) for end in range(6))


def test_an_error_does_not_show_a_value_that_is_too_deep():
    """Its `repr` takes a time that grows with the square of the depth."""
    assert refusal(plan_of(int), DEEP) == "the value: expected `int`, got `array`"


def test_an_invalid_value_at_a_great_depth_is_rejected_with_a_reason():
    message = b"\x81\xa4next" * 900 + b"\x81\xa5count\xa1x"
    assert "nested too deeply" in refusal(plan_of(Chain), message)
