"""Arguments have equal digests if and only if they are equal, over every protocol and in every process."""

import collections
import dataclasses
import datetime
import enum
import os
import random
import re
import subprocess
import sys
import threading
import tracemalloc
import types
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
import pydantic
import pytest

import rpcfw
from rpcfw.middleware.idempotency.digest import digest_of
from tests.seed import SEED, seeded_rng


class Patch(pydantic.BaseModel, extra="allow"):
    value: Any = None
    nonce: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    @pydantic.field_serializer("value")
    def hide(self, value):
        pytest.fail("a serializer ran")


@dataclasses.dataclass
class Box:
    value: Any = dataclasses.field(default_factory=list)


class Credit(msgspec.Struct, tag=True):
    value: Any = 0


class Debit(Credit):
    pass


def commands(kind):
    """Return message classes that differ from those of another kind only in their tag."""
    fields = [("data", Any), ("kind", Literal[kind], kind)]
    model = pydantic.create_model("Command", data=(Any, ...), kind=fields[1][1:])
    yield msgspec.defstruct("Command", fields[:1], tag=kind)
    yield dataclasses.make_dataclass("Command", fields)
    yield lambda value: model(data=value)


class Sku(str):
    __slots__ = ()


rpcfw.register_type(Sku, str, encode=lambda sku: sku, decode=Sku)
Color = enum.Enum("Color", ["RED", "BLUE"])
NOON = datetime.datetime(2020, 1, 1, 12, tzinfo=datetime.UTC)
GRID = np.arange(4).reshape(2, 2)
DISTINCT = [
    *(
        None,
        True,
        False,
        2**70 + 1,
        float("inf"),
        "",
        "1",
        "\ud800",
        Decimal("1e999999999"),
        Decimal("sNaN"),
        Decimal("0.1" + "0" * 40 + "2"),
        1j,
        2j,
    ),
    *(*Color, {}, set(), ["ab", "c"], ["a", "bc"], uuid.UUID(int=1), uuid.UUID(int=2), Path("a"), Path("b")),
    *(
        NOON.replace(tzinfo=None),
        NOON.date(),
        NOON.time(),
        NOON.timetz(),
        NOON - NOON,
        len,
        max,
        Sku("a"),
        Sku("b"),
    ),
    *(pydantic.SecretStr("a"), pydantic.SecretStr("b"), pydantic.SecretBytes(b"a"), np.int8(3), np.int8(4)),
    *(re.compile("a" * 300 + end) for end in "ab"),
    *(pydantic.HttpUrl(f"http://ada:{password}@localhost") for password in "ab"),
    *(
        np.zeros(shape, dtype)
        for shape in (2, (1, 2), (0, 1), (0, 2))
        for dtype in ("i8", "f8", "c8", "M8[s]")
    ),
]
LEAVES = [
    *([value] for value in DISTINCT),
    [0, -0.0, Decimal("0.00")],
    [1, 1.0, Decimal(1)],
    [0.1, Decimal("0.10")],
    [2**70, Decimal(2**70)],
    [Decimal("0.1" + "0" * 40 + end) for end in ("1", "10")],
    [[], ()],
    [[2**70, b"1"], [2**70, memoryview(b"1")]],
    [b"1", bytearray(b"1"), memoryview(b"1")],
    [float("nan"), -float("nan")],
    [NOON, NOON.astimezone(datetime.timezone(datetime.timedelta(hours=2)))],
    [GRID, np.asfortranarray(GRID)],
    [Patch(), Patch()],
    [{*"abcdef", 1, None}, frozenset([None, 1, *"fedcba"])],
]
"""Groups of equal values."""
WRAPPERS = [
    *([cls] for cls in (Box, Credit, Debit, pydantic.RootModel)),
    *([cls] for kind in "ab" for cls in commands(kind)),
    [lambda value: [value], lambda value: (value,)],
    [lambda value: {1: value, "a": "b"}, lambda value: {"a": "b", 1: value}],
    [lambda value: {1: "b", "a": value}],
    [lambda value: Patch(value=value)],
    [lambda value: Patch(extra=value)],
    [lambda value: collections.deque([value])],
    [lambda value: types.SimpleNamespace(value=value)],
]


def generated(rng):
    """Return pairs of a recipe and a digest. Values are equal if their recipes are."""
    pairs = []
    for _ in range(40):
        nesting = rng.choices(range(len(WRAPPERS)), k=rng.randrange(4))
        for leaf, group in enumerate(LEAVES):
            for value in group:
                for wrapper in nesting:
                    value = rng.choice(WRAPPERS[wrapper])(value)
                pairs.append(((leaf, *nesting), digest_of((value,))))
    return pairs


def test_generated_values_share_a_digest_only_if_they_are_equal():
    digests, recipes = {}, {}
    for recipe, digest in generated(seeded_rng()):
        assert digests.setdefault(recipe, digest) == digest, recipe
        assert recipes.setdefault(digest, recipe) == recipe


def test_long_lists_differ_if_one_item_does():
    digests = []
    for wrappers in WRAPPERS:
        for values in ([0] * 40, [0] * 41, [0] * 39 + [1], [1] + [0] * 39, [False] + [0] * 39):
            (digest,) = {digest_of(([*map(wrap, values)],)) for wrap in wrappers}
            digests.append(digest)
    assert len({*digests}) == len(digests)


@pytest.mark.slow
def test_another_process_with_another_hash_seed_and_core_has_the_same_digests():
    program = (
        f"from tests.middleware.test_idempotency_digest import *; print(generated(random.Random({SEED})))"
    )
    environment = os.environ | {"PYTHONHASHSEED": "4711", "RPCFW_CORE": "plain"}
    command, root = [sys.executable, "-c", program], Path(__file__).parents[2]
    output = subprocess.check_output(command, cwd=root, env=environment, text=True)
    assert output.split() == str(generated(random.Random(SEED))).split()


def test_the_stored_format_does_not_change():
    values = 1, 0.5, "a", {b"b"}, {1: NOON}, Box(Decimal(1)), Patch(value=Color.RED), np.ones(2, "<f4")
    assert digest_of(values).hex() == "c1726b014369f6c1529f9b8830b878d6"


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "row",
    [
        None,
        lambda days: NOON + datetime.timedelta(days),
        lambda value: [1] * (value % 3),
        Credit,
        Box,
        lambda value: [value],
        lambda value: {"a": value},
    ],
)
def test_a_table_takes_memory_in_proportion_to_its_size(row):
    table = [*map(row, range(20_000))] if row else np.zeros((500_000, 1), np.uint8)
    tracemalloc.start()
    try:
        digest_of((Box(table),))
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


def test_fields_that_a_hook_may_fill_in_can_be_left_out():
    def fill(self, *_):
        self.id = self.id or uuid.uuid4()
        return self

    fields, hook = [("size", int), ("id", Any, None)], {"__post_init__": fill}
    model = pydantic.create_model("Step", size=(int, ...), id=(Any, None))
    for cls in (
        dataclasses.make_dataclass("Step", fields, namespace=hook),
        msgspec.defstruct("Step", fields, namespace=hook),
        type("Step", (model,), {"model_post_init": fill}),
        type("Step", (model,), {"fill": pydantic.model_validator(mode="after")(fill)}),
    ):
        first, retry, other = (digest_of((cls(size=size),), generated=False) for size in (1, 1, 2))
        assert first == retry != other


@pytest.mark.parametrize(("frozen", "when_used"), [(True, "always"), (True, "json"), (False, "json")])
def test_a_serializer_identifies_a_parsed_value_unless_it_is_only_for_json(frozen, when_used):
    iban = dataclasses.make_dataclass("Iban", [("number", str)], frozen=frozen)
    mask = pydantic.PlainSerializer(lambda _: "*", when_used=when_used)
    field = Annotated[iban, pydantic.PlainValidator(iban), mask]
    model = pydantic.create_model("Payment", to=(field, ...))
    assert (digest_of((model(to="a"),)) != digest_of((model(to="b"),))) == (when_used == "json")
    message = dataclasses.make_dataclass("Payment", [("to", field)])
    assert (digest_of((message(iban("a")),)) != digest_of((message(iban("b")),))) == (when_used == "json")


def test_deep_and_cyclic_values_are_compared():
    def chain(leaf):
        value = innermost = [leaf]
        for _ in range(3000):
            value = [value]
        innermost.append(value)
        return digest_of((value,))

    assert chain(1) == chain(1) != chain(2)
    rows = []
    rows += [Box(rows) for _ in range(40)]
    assert digest_of((rows,))


def test_an_opaque_object_is_reported_and_the_other_arguments_are_compared(caplog):
    assert digest_of((threading.Lock(), 1)) != digest_of((threading.Lock(), 2))
    assert caplog.text.count("cannot compare the lock objects") == 1


def test_an_object_that_an_after_validator_selects_is_compared_by_its_serializer():
    actions = {name: dataclasses.make_dataclass(name, []) for name in ("lock", "unlock")}
    hidden = pydantic.PlainSerializer(lambda value: type(value).__name__)

    class Command(pydantic.BaseModel):
        action: Annotated[str, pydantic.AfterValidator(lambda name: actions[name]()), hidden]
        door: Annotated[str, pydantic.AfterValidator(str.strip), hidden]

    commands = [Command(action=action, door=door) for action in actions for door in "ab"]
    assert len({digest_of((each,)) for each in commands}) == 4


def test_a_private_attribute_does_not_hide_the_optional_fields():
    class Order(pydantic.BaseModel):
        count: int = 1
        _total: int = 0

    assert len({digest_of((Order(count=count),), generated=False) for count in (2, 50)}) == 2


def test_a_registered_class_as_a_default_factory_generates_its_value():
    class Ticket:
        def __init__(self, number=None):
            self.number = number or id(self)

    rpcfw.register_type(Ticket, int, encode=lambda ticket: ticket.number, decode=Ticket)
    cls = dataclasses.make_dataclass("Order", [("id", Ticket, dataclasses.field(default_factory=Ticket))])
    assert len({digest_of((order,), generated=False) for order in (cls(), cls())}) == 1


def test_the_rows_of_a_table_may_mix_lists_and_tuples():
    rows = [[number, "a"] for number in range(40)]
    assert digest_of((rows,)) == digest_of(([*rows[:-1], tuple(rows[-1])],))


@pytest.mark.parametrize("default", [(), enum.Enum("Speed", "SLOW").SLOW], ids=["empty", "enum"])
def test_a_new_field_with_its_default_does_not_change_the_digest(default):
    old = dataclasses.make_dataclass("Order", [("count", int)])
    new = dataclasses.make_dataclass("Order", [("count", int), ("added", Any, default)])
    assert digest_of((old(1),)) == digest_of((new(1),)) != digest_of((new(1, [2]),))


def test_an_array_of_objects_is_compared_by_its_values():
    arrays = [np.array([Decimal(text)]) for text in "112"]
    first, same, other = (digest_of((array,)) for array in arrays)
    assert first == same != other
