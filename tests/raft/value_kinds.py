"""A value of each kind, and its checksums as a result and in the state of a replicated service.

Run this file with a release on `PYTHONPATH` to print that release's entry for `checksums.json`.
"""

import dataclasses
import datetime
import enum
import json
import logging
import uuid
from collections.abc import Iterable
from decimal import Decimal
from fractions import Fraction
from typing import Annotated, Any, Literal, NamedTuple
from unittest import mock

import msgspec
import pydantic
from typing_extensions import TypedDict

import rpcfw.raft
from rpcfw.raft.services.arguments import with_note
from rpcfw.raft.services.revisions import REVISED
from rpcfw.raft.services.state_machine import CompareState, ServiceMachine


class Color(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Point:
    x: float
    y: int = 0


class Pair(NamedTuple):
    x: float
    y: int


class Packed(msgspec.Struct, omit_defaults=True):
    x: float
    y: int = 0


class Row(TypedDict):
    x: float
    y: int


class Model(pydantic.BaseModel):
    x: float
    y: int = 0


class Extras(Model, extra="allow"):
    pass


class Serialized(pydantic.BaseModel):
    name: Annotated[str, pydantic.PlainSerializer(str.upper)]


class PrivateRow(TypedDict):
    note: Annotated[str, pydantic.Field(exclude=True)]
    name: str


class PrivateModel(pydantic.BaseModel):
    note: str = pydantic.Field("", exclude=True)
    name: str


class Lazy(pydantic.BaseModel):
    items: Iterable[int]


class Keyed(pydantic.BaseModel):
    links: dict[int | None, pydantic.AnyUrl]


class OddDefault(pydantic.BaseModel):
    point: Point = ""


PRIVATE = PrivateModel(name="ada", note="private")
KINDS: dict[str, tuple[Any, Any]] = {
    "none": (None, None),
    "bool": (bool, True),
    "int": (int, 7),
    "float": (float, 1.5),
    "str": (str, "é"),
    "bytes": (bytes, b"\x00"),
    "decimal": (Decimal, Decimal("1.50")),
    "uuid": (uuid.UUID, uuid.UUID(int=7)),
    "datetime": (datetime.datetime, datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC)),
    "naive datetime": (datetime.datetime, datetime.datetime.fromisoformat("2020-01-02T03:04")),
    "date": (datetime.date, datetime.date(2020, 1, 2)),
    "time": (datetime.time, datetime.time(3, 4)),
    "timedelta": (datetime.timedelta, datetime.timedelta(seconds=90)),
    "secret": (pydantic.SecretStr, pydantic.SecretStr("s")),
    "enum": (Color, Color.RED),
    "literal": (Literal["a", "b"], "a"),
    "optional": (int | None, 7),
    "union": (int | str, "a"),
    "union of classes": (Model | Serialized, Model(x=1.5)),
    "list": (list[int], [2, 1]),
    "tuple": (tuple[int, str], (1, "a")),
    "dict": (dict[str, int], {"b": 1, "a": 2}),
    "dataclass": (Point, Point(1.5)),
    "named tuple": (Pair, Pair(1.5, 2)),
    "struct": (Packed, Packed(1.5)),
    "typed dict": (Row, {"y": 2, "x": 1.5}),
    "model": (Model, Model(x=1.5)),
    "root model": (pydantic.RootModel[list[int]], pydantic.RootModel[list[int]]([1])),
    "serializer": (Serialized, Serialized(name="ada")),
    "extra field": (Extras, Extras(x=1.5, z=1)),
    "iterable": (Lazy, Lazy.model_construct(items=[1, 2])),
    "optional key": (Keyed, Keyed(links={None: "http://localhost/"})),
    "default of another type": (OddDefault, OddDefault()),
    "any": (Any, {"b": [1, 1.5, None], "a": Point(1.5)}),
    "model in any": (Any, Model(x=1.5)),
    "excluded in typed dict": (PrivateRow, {"name": "ada", "note": "private"}),
    "excluded in model": (PrivateModel, PRIVATE),
    "excluded in any": (dict[str, Any], {"user": PRIVATE}),
    "excluded in bare list": (list, [PRIVATE]),
    "excluded in extra field": (Extras, Extras(x=1.5, z=PRIVATE)),
    "dict for dataclass": (Point, {"x": 1.5}),
    "dict for model": (Model, {"x": 1.5}),
    "int for float": (float, 1),
    "int for bool": (bool, 1),
    "bool for int": (int, True),
    "bool for float": (float, True),
    "float for int": (int, 2.0),
    "str for int": (int, "a"),
    "decimal for float": (float, Decimal("1.5")),
    "decimal for int": (int, Decimal(2)),
    "decimal for bool": (bool, Decimal(1)),
    "decimal for optional": (float | None, Decimal("1.5")),
    "fraction for float": (float, Fraction(3, 2)),
    "decimal in list": (list[float], [Decimal("1.5")]),
    "decimal in tuple for list": (list[float], (Decimal("1.5"),)),
    "decimal in view for list": (list[float], {"a": Decimal("1.5")}.values()),
    "decimal for constrained": (Annotated[float, pydantic.Field(gt=0)], Decimal("1.5")),
    "decimal in dict": (dict[str, int], {"a": Decimal(2)}),
    "decimal in dataclass": (Point, Point(Decimal("1.5"))),
    "decimal in typed dict": (Row, {"x": Decimal("1.5"), "y": 2}),
    "decimal in dict for dataclass": (Point, {"x": Decimal("1.5")}),
    "decimal in dict for model": (Model, {"x": Decimal("1.5")}),
}


def logged_without(omitted: str) -> Any:
    """Return a context in which leaders leave a note out, as it is missing from some stored logs."""

    def add(notes: list[str], note: str) -> list[str]:
        return notes if note == omitted else with_note(notes, note)

    return mock.patch("rpcfw.raft.services.state_machine.with_note", add)


def machine_after(declared: Any, value: Any, *, is_revised: bool = True) -> ServiceMachine:
    """Return a machine that has stored and returned a value, and then compared its state."""

    @rpcfw.raft.replicated
    @rpcfw.service("Kinds")
    class Kinds:
        values: list[declared]

        async def add(self) -> declared:
            self.values.append(value)
            return value

    machine = ServiceMachine(Kinds)
    with logged_without("" if is_revised else REVISED):
        machine.apply(machine.entry(("add", b"\x80", b"", 0.0, []), seed=0))
    columns = [*machine.attributes.columns("values")]
    machine.apply(machine.control_entry(CompareState("values", 0, 1, True, columns, [])))
    return machine


def checksums_of(kind: str) -> str:
    """Return the checksums of the result and of the state, or "" if the release rejects the type."""
    try:
        return machine_after(*KINDS[kind]).ledger.checksums.hex(" ", 4)
    except rpcfw.InterfaceError:
        return ""


if __name__ == "__main__":
    logging.disable()
    print(json.dumps({kind: checksums_of(kind) for kind in KINDS}, indent=2))
