"""`rpcfw check` sees the changes that keep the wire format: enum members, validation rules, guards and tools."""

import dataclasses
import datetime as dt
import enum
import inspect
import ipaddress
import json
import re
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal

import annotated_types as at
import pydantic as p
import pytest
from google.protobuf import descriptor_pb2, message_factory
from msgspec import Meta, defstruct
from pydantic import Field
from pydantic.fields import FieldInfo
from pydantic_core import core_schema

import rpcfw
from rpcfw._core.interface import service_schema
from rpcfw._core.interface.contract import contract_schema
from rpcfw._core.interface.implementation.combined import implemented_class_spec
from rpcfw._core.interface.rules import CONFIG_KINDS, RULE_NAMES
from rpcfw.mcp import tool
from rpcfw_codegen import check


def service(declared=int, *decorators):
    async def take(self, value: declared) -> None:
        pass

    for decorate in decorators:
        take = decorate(take)
    return rpcfw.service("Stock")(type("Stock", (), {"take": take}))


def schema(declared=int, *decorators):
    return contract_schema(rpcfw.spec_of(service(declared, *decorators)))


def model(declared, **config):
    return p.create_model("Box", item=(declared, ...), __config__=config)


def record(declared, *fields):
    return dataclasses.make_dataclass("Row", [("item", declared), *fields])


@pytest.fixture
def report(tmp_path):
    def compare(old, new):
        (tmp_path / "old.json").write_text(json.dumps(old))
        (tmp_path / "new.json").write_text(json.dumps(new))
        return check("old.json", "new.json", directory=tmp_path)

    return compare


@pytest.fixture
def verdict(report):
    """A function that returns the highest severity of the changes between two types or schemas, or None."""

    def highest(*versions):
        schemas = [each if isinstance(each, dict) else schema(each) for each in versions]
        return next((each.level for each in report(*schemas).findings), None)

    return highest


PLACES = {
    "alone": lambda cls: cls,
    "optional": lambda cls: list[cls | None],
    "key": lambda cls: dict[cls, int],
    "literal": lambda cls: Literal[cls.PAID, cls.SENT],
    "merged literals": lambda cls: Literal[cls.PAID] | Literal[cls.SENT] | None,
    "untagged": lambda cls: Literal[cls.PAID, cls.SENT] | str | uuid.UUID,
    "model": model,
    "root model": lambda cls: p.RootModel[cls],
    "secret": lambda cls: model(p.Secret[cls]),
    "default": lambda cls: record(int, ("status", cls, cls.PAID)),
}


@pytest.mark.sampled
@pytest.mark.parametrize("base", [enum.IntEnum, enum.IntFlag])
@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
def test_a_member_with_another_value_is_breaking(verdict, base, place):
    old = place(base("Status", "kind PAID SENT"))
    assert verdict(old, place(base("Status", "kind SENT PAID"))) == "BREAKING"
    assert verdict(old, place(base("Status", "kind PAID SENT"))) is None


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (enum.Enum("S", "A B"), enum.Enum("S", "A C B"), "BREAKING"),
        (enum.Enum("S", "A B"), enum.Enum("S", "A B C"), "warning"),
        (enum.Enum("S", "A B"), enum.Enum("S", "A C"), "warning"),
        (enum.Enum("S", "A B"), enum.Enum("T", {"C": 2, "B": 2, "A": 1}), None),
        (enum.StrEnum("S", "A B"), Literal["a", "b"], None),
        (enum.Flag("S", "A B"), enum.Enum("S", "A B"), "BREAKING"),
        (enum.Enum("S", "A B"), enum.Flag("S", "A B"), "warning"),
        (enum.IntFlag("S", "A B"), enum.Flag("S", "A B"), "BREAKING"),
        (enum.Flag("S", {"A": 1, "MASK": 6}), enum.Flag("S", "A"), "BREAKING"),
        (enum.Flag("S", {"A": 1, "B": 2, "ALL": 3}), enum.Flag("S", "A B"), None),
        (
            enum.Flag("S", {"A": 1, "B": 2, "ALL": 3}),
            enum.Flag("S", {"A": 1, "B": 2, "C": 4, "ALL": 7}),
            "warning",
        ),
    ],
)
def test_the_level_of_a_changed_enum(verdict, old, new, expected):
    assert verdict(old, new) == expected


def test_swapping_the_tags_of_two_classes_is_breaking(verdict):
    def tagged(name, tag):
        return p.create_model(name, kind=(Literal[tag], tag))

    old = tagged("Cat", "a") | tagged("Dog", "b")
    assert verdict(old, tagged("Cat", "b") | tagged("Dog", "a")) == "BREAKING"
    assert verdict(old, tagged("Kitten", "a") | tagged("Dog", "b")) is None


def test_changing_a_default_that_is_not_sent_is_breaking(verdict):
    old, new = (defstruct("Row", [("count", int, default)], omit_defaults=True) for default in (1, 2))
    assert verdict(old, new) == "BREAKING"


@pytest.mark.parametrize(
    ("declared", "default"), [(str | int, 7), (int | None, 0), (Literal[1, 2], 1), (Any, 1)]
)
def test_grpc_does_not_send_the_new_default_of_a_model(verdict, declared, default):
    old, new = schema(model(declared)), schema(p.create_model("Box", item=(declared, default)))
    assert verdict(old, new) == "warning"
    assert verdict(old | {"numbered": True}, new | {"numbered": True}) == "BREAKING"


def added(declared, note, value):
    return declared, Annotated[declared, note], value


def sku(length):
    hook = classmethod(lambda *_: core_schema.str_schema(max_length=length))
    return type("Sku", (str,), {"__get_pydantic_core_schema__": hook})


TIGHTENED = [
    added(Decimal, Field(max_digits=2), Decimal(123)),
    added(Annotated[Decimal, Field(decimal_places=2)], Field(decimal_places=1), Decimal("1.25")),
    added(float | None, Field(allow_inf_nan=False), float("inf")),
    added(str, at.Predicate(str.islower), "A"),
    added(str, at.Gt("b"), "a"),
    added(Any, at.MaxLen(1), "ab"),
    added(Literal[1, 2] | None, at.Le(1), 2),
    added(Annotated[int, at.Gt(0)], at.Ge(5), 1),
    added(p.AnyUrl, p.UrlConstraints(allowed_schemes=["https"]), p.AnyUrl("ftp://a")),
    added(p.AnyUrl, p.UrlConstraints(host_required=True), p.AnyUrl("file:///a")),
    (p.AnyUrl, p.HttpUrl, p.AnyUrl("ftp://a")),
    (str, p.AnyUrl, "a"),
    (str, p.EmailStr, "a"),
    (uuid.UUID, p.UUID4, uuid.UUID(int=1)),
    (dt.date, p.FutureDate, dt.date(2000, 1, 1)),
    (dt.datetime, p.PastDatetime, dt.datetime(3000, 1, 1, tzinfo=dt.UTC)),
    (dict[str, int], dict[at.LowerCase[str], int], {"A": 1}),
    (sku(2), sku(1), "ab"),
    added(str, p.StringConstraints(ascii_only=True), "é"),
    added(dt.timedelta, at.MultipleOf(dt.timedelta(hours=1)), dt.timedelta(minutes=1)),
]


async def assert_newly_rejected(old, new, value):
    caller = service(old)
    async with rpcfw.serve(caller()) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(caller).take(value)
    async with rpcfw.serve(service(new)()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError):
            await client.stub(caller).take(value)


@pytest.mark.sampled
@pytest.mark.parametrize(("old", "new", "value"), TIGHTENED)
async def test_a_rule_that_rejects_an_old_value_is_breaking(verdict, old, new, value):
    box = model(old)
    await assert_newly_rejected(box, model(new), box(item=value))
    assert verdict(box, model(new)) == verdict(old, new) == "BREAKING"
    assert verdict(new, old) == "warning"
    assert verdict(model(new), model(new)) is None


async def test_a_model_only_enforces_the_constraints_of_pydantic(verdict):
    old, new = model(Annotated[int, Meta(le=1)]), model(Annotated[int, Field(le=1)])
    with pytest.raises(rpcfw.InterfaceError, match="would have no effect"):
        rpcfw.serve(service(old)())
    assert verdict(old, new) == "BREAKING"


async def test_a_dataclass_in_a_closed_model_is_closed(verdict):
    row = record(int, ("note", str, ""))
    old, new = model(row, extra="forbid"), model(record(int), extra="forbid")
    await assert_newly_rejected(old, new, old(item=row(1, "a")))
    assert verdict(old, new) == "BREAKING"


class Validated(p.BaseModel):
    item: int

    @p.field_validator("item")
    @classmethod
    def positive(cls, item):
        return abs(item)


class Short(p.RootModel[str], str_max_length=3):
    pass


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (int, p.StrictInt, "BREAKING"),
        (
            p.condecimal(max_digits=4, decimal_places=1),
            p.condecimal(max_digits=4, decimal_places=2),
            "BREAKING",
        ),
        (int, Annotated[int, Field(strict=False, description="A count")], None),
        (model(int), model(int, strict=True), "BREAKING"),
        (model(p.StrictInt), model(int, strict=True), None),
        (model(list[str]), model(list[str], str_max_length=3), "BREAKING"),
        (model(str, str_max_length=3), model(str, str_max_length=4), "warning"),
        (model(str, str_max_length=3), model(Annotated[str, Field(max_length=3)], str_max_length=1), None),
        (model(int), model(int, str_max_length=3), None),
        (model(model(str)), model(model(str), str_max_length=3), None),
        (model(record(str)), model(record(str), str_min_length=3), "BREAKING"),
        (model(record(int)), model(record(int), str_min_length=3), None),
        (model(p.SecretStr), model(p.SecretStr, str_min_length=3), "BREAKING"),
        (p.RootModel[str], Short, "BREAKING"),
        (model(float), model(float, allow_inf_nan=False), "BREAKING"),
        (model(Decimal, allow_inf_nan=True), model(Decimal), "BREAKING"),
        (record(Decimal), model(Decimal), "BREAKING"),
        (record(str), model(str), None),
        (model(str), model(str, str_to_lower=True), "warning"),
        (model(str, coerce_numbers_to_str=True), model(str), "BREAKING"),
        (model(bytes), model(bytes, ser_json_bytes="hex"), "BREAKING"),
        (model(bytes), model(bytes, ser_json_bytes="utf8"), None),
        (model(int, extra="allow"), model(int), "BREAKING"),
        (model(int), model(int, extra="forbid"), "warning"),
        (model(ipaddress.IPv4Address), model(ipaddress.IPv6Address), "BREAKING"),
        (model(Path), model(p.FilePath), "BREAKING"),
        (model(p.Secret[int]), model(p.Secret[p.PositiveInt]), "BREAKING"),
        (model(p.Base64Str), model(str), "BREAKING"),
        (model(p.Json[int]), model(int), "BREAKING"),
        (p.AwareDatetime, Annotated[dt.datetime, Meta(tz=True)], None),
        (Annotated[int, Meta(ge=1)], p.PositiveInt, None),
        (Annotated[int, Meta(le=5), at.Le(9)], Annotated[int, Meta(le=4), at.Le(9)], "BREAKING"),
        (p.constr(pattern=re.compile("a", re.IGNORECASE)), p.constr(pattern=re.compile("a")), "BREAKING"),
        (model(p.UUID1 | p.UUID4 | str), model(p.UUID3 | p.UUID4 | str), "BREAKING"),
        (model(p.PositiveInt | Literal[-1]), model(p.PositiveInt | Literal[-2]), "BREAKING"),
        (model(p.PositiveInt | Literal[-1]), model(int), "warning"),
        (int, Annotated[int, p.AfterValidator(abs)], "warning"),
        (model(int), Validated, "warning"),
        (list[int], set[int], "warning"),
        (list[int], Annotated[set[int], Meta(max_length=1)], "BREAKING"),
    ],
)
def test_the_level_of_a_changed_rule(verdict, old, new, expected):
    assert verdict(old, new) == expected


def test_every_option_of_the_libraries_is_compared_or_has_no_effect_on_values():
    options = {*FieldInfo.metadata_lookup}
    for cls in (Meta, p.StringConstraints, p.UrlConstraints):
        options |= {*inspect.signature(cls).parameters}
    unrelated = {"title", "description", "examples", "extra", "extra_json_schema", "fail_fast"}
    assert options - {*RULE_NAMES} == unrelated
    settings = {each for each in p.ConfigDict.__annotations__ if re.match("(str|ser|val|url)_", each)}
    assert settings <= CONFIG_KINDS.keys()


@pytest.mark.parametrize(
    ("declared", "own"),
    [(p.condecimal(max_digits=5), p.condecimal(max_digits=4)), (dt.date, p.PastDate), (uuid.UUID, p.UUID4)],
)
def test_the_rules_of_an_implementation_are_compared(verdict, declared, own):
    class Real(service(declared)):
        async def take(self, value: own) -> None:
            pass

    assert verdict(declared, contract_schema(implemented_class_spec(rpcfw.spec_of(Real), Real))) == "BREAKING"


def is_owner() -> bool:
    return True


def is_open() -> bool:
    return True


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([rpcfw.guard(is_owner, is_open)], [rpcfw.guard(is_open)], [("guard removed", "warning")]),
        ([], [rpcfw.guard(is_open)], [("guard added", "warning")]),
        ([rpcfw.guard(is_owner, is_open)], [rpcfw.guard(is_owner), rpcfw.guard(is_open)], []),
        ([tool], [tool(name="get")], [("tool renamed", "BREAKING")]),
        ([tool], [tool(name="take", title="Take")], []),
        ([tool], [], [("tool removed", "BREAKING")]),
        ([], [tool], [("tool added", "safe")]),
    ],
)
def test_guards_and_tools_are_compared(report, old, new, expected):
    findings = report(schema(int, *old), schema(int, *new)).findings
    assert [(each.kind, each.level) for each in findings] == expected


def test_a_tool_does_not_ignore_a_removed_field(verdict):
    old, new = record(int, ("note", str, "")), record(int)
    assert verdict(old, new) == "safe"
    assert verdict(schema(old, tool), schema(new, tool)) == "warning"


def test_a_schema_without_details_causes_a_note_and_no_findings(report):
    declared = model(dict[enum.Enum("S", "A B"), p.condecimal(gt=0, max_digits=3)], strict=True)
    spec = rpcfw.spec_of(service(declared, tool, rpcfw.guard(is_owner)))
    earlier, current = {**service_schema(spec), "full_contract": True}, contract_schema(spec)
    for result in (report(earlier, current), report(current, earlier)):
        assert not result.findings
        assert "enum members" in result.notes[0]
    assert not report(current, current).notes


def message(*, in_oneof="", json_name="a", label="LABEL_OPTIONAL"):
    """Return a ``_pb2`` class with the fields a, b and c."""
    file = descriptor_pb2.FileDescriptorProto(name="row.proto")
    row = file.message_type.add(name="Row", oneof_decl=[{"name": "choice"}] if in_oneof else [])
    for number, name in enumerate("abc", 1):
        row.field.add(
            name=name, number=number, type="TYPE_INT32", oneof_index=0 if name in in_oneof else None
        )
    row.field[0].MergeFrom(descriptor_pb2.FieldDescriptorProto(json_name=json_name, label=label))
    return message_factory.GetMessages([file])["Row"]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({}, {"in_oneof": "ab"}, "BREAKING"),
        ({"in_oneof": "abc"}, {"in_oneof": "ab"}, "BREAKING"),
        ({}, {"in_oneof": "a"}, "warning"),
        ({"in_oneof": "ab"}, {"in_oneof": "ab"}, None),
        ({}, {"json_name": "first"}, "BREAKING"),
        ({}, {"label": "LABEL_REQUIRED"}, "BREAKING"),
    ],
)
def test_the_level_of_a_changed_protobuf_field(verdict, old, new, expected):
    assert verdict(message(**old), message(**new)) == verdict(message(**new), message(**old)) == expected
