"""An untagged union is a `oneof` with a field for each member, and its built-in data names that member."""

import datetime
import enum
import uuid
from typing import Annotated, Literal, Optional

import pydantic
import pytest
from typing_extensions import TypeAliasType, TypeVar

from rpcfw._core.codec.common.marks import PREFIX
from rpcfw._protocols.protobuf.lock import Lock
from tests.protocols.protobuf.peers import Peer

ID = str(uuid.UUID(int=5))
NOW = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)


def holder(declared, default=..., lock=None):
    return Peer(pydantic.create_model("Holder", value=(declared, default)), lock)


def named(name, value):
    return {"$member": name, "$value": value}


class Kind(enum.StrEnum):
    CARD = "card"


class Text(pydantic.BaseModel):
    text: str


class Image(pydantic.BaseModel):
    url: str
    width: int = 1


class Key(pydantic.RootModel[str | uuid.UUID]):
    pass


Content = pydantic.create_model("Content", __module__="one", text=str)
OtherContent = pydantic.create_model("Content", __module__="other", text=int)
Content2 = pydantic.create_model("Content2", text=bool)
Tree = TypeAliasType("Tree", "str | uuid.UUID | list[Tree]")
Nothing = TypeVar("Nothing", default=None)


@pytest.mark.parametrize(
    ("declared", "fields", "values"),
    [
        (str | uuid.UUID, ["str", "uuid"], [named("str", ID), named("uuid", ID), named("str", "")]),
        (uuid.UUID | str | None, ["uuid", "str"], [named("str", ID), named("uuid", ID), None]),
        (list[str] | list[int], ["list_str", "list_int"], [named("list[str]", []), named("list[int]", [])]),
        (datetime.datetime | str, ["datetime", "str"], [named("datetime", NOW), named("str", "now")]),
        (Text | Image, ["text", "image"], [named("Text", {"text": ""}), named("Image", {"url": "a"})]),
        (
            Text | dict[str, object],
            ["text", "dict_str_any"],
            [named("Text", {"text": "a"}), named("dict[str,any]", {"text": "a"})],
        ),
        (
            Literal["a", None] | uuid.UUID | Literal[Kind.CARD, 1],
            ["uuid", "literal"],
            [named("literal", "a"), named("literal", "card"), named("literal", 1), None],
        ),
        (Key | int, ["key", "int"], [named("Key", named("uuid", ID)), named("int", 0)]),
        (Key | None, ["str", "uuid"], [named("uuid", ID), None]),
        (Tree, ["str", "uuid", "list_union"], [named("list[union]", [named("uuid", ID), named("str", ID)])]),
    ],
    ids=str,
)
def test_each_member_has_a_field_that_is_named_after_it(declared, fields, values):
    peer = holder(declared)
    assert [*peer.numbers()] == [f"{name}_value" for name in fields]
    for value in values:
        assert peer.echo({"value": value}) == {"value": value}


def test_classes_with_the_same_name_have_different_fields():
    peer = holder(Content | OtherContent | Content2, lock=Lock(None, update=True))
    assert [*peer.numbers()] == ["content_value", "content_2_value", "content2_value_2"]
    for name, text in [("Content", "a"), ("Content#2", 1), ("Content2", True)]:
        assert peer.echo({"value": named(name, {"text": text})}) == {"value": named(name, {"text": text})}


def test_members_with_the_same_name_are_selected_by_their_values():
    peer = holder(Annotated[bytes, 1] | pydantic.Base64Bytes | str)
    for value, field in [(b"abc", "bytes_value"), ("YWJj", "bytes_value_2")]:
        message = peer.new.FromString(peer.send({"value": named("bytes", value)}))
        assert message.value.WhichOneof("kind") == field


@pytest.mark.parametrize(
    ("declared", "value", "name"),
    [
        (uuid.UUID | str, ID, "str"),
        (uuid.UUID | datetime.date, "2026-01-02", "date"),
        (datetime.date | uuid.UUID, ID, "uuid"),
        (str | uuid.UUID | Literal["a"], "a", "literal"),
        (list[str] | list[int], [1], "list[int]"),
        (list[float] | list[int], [1], "list[int]"),
        (dict[str, int] | dict[str, str], {"a": "b"}, "dict[str,str]"),
        (Text | Image, {"url": "a"}, "Image"),
        (Text | dict[str, int], {"text": 1}, "dict[str,int]"),
        (dict[str, str] | Text, {"text": "a"}, "Text"),
    ],
    ids=str,
)
def test_data_without_a_name_goes_to_the_best_match(declared, value, name):
    assert holder(declared).echo({"value": value}) == {"value": named(name, value)}


def test_an_unknown_name_is_rejected():
    with pytest.raises(ValueError, match="value: 'date' is not a member of the union"):
        holder(str | uuid.UUID).send({"value": named("date", "2026-01-02")})


def test_members_keep_their_numbers_if_others_are_added_or_moved():
    lock = Lock(None, update=True)
    old = holder(list[str] | list[int] | Literal["a"] | Literal["b"], lock=lock)
    new = holder(Literal["b"] | list[bool] | list[int] | Literal["a"] | list[str], lock=lock)
    assert new.numbers() == old.numbers() | {"list_bool_value": 4}
    for value in (named("list[int]", [1]), named("literal", "b")):
        assert new.receive(old.send({"value": value})) == {"value": value}
    with pytest.raises(ValueError, match="not a member of the union"):
        old.receive(new.send({"value": named("list[bool]", [True])}))


def test_collections_hold_named_values_and_none():
    values = {"a": named("uuid", ID), "b": None}
    assert holder(dict[str, str | uuid.UUID | None]).echo({"value": values}) == {"value": values}
    items = [*values.values()]
    assert holder(list[str | uuid.UUID | None]).echo({"value": items}) == {"value": items}


def test_an_unset_field_stays_unset():
    unset = PREFIX + "value"
    assert holder(str | uuid.UUID | None, None).echo({unset: None}) == {}
    assert holder(str | uuid.UUID | None, None).echo({"value": None}) == {"value": None}
    peer = holder(list[str] | list[int] | None, [1])
    assert peer.echo({unset: named("list[int]", [1])}) == {}
    assert peer.echo({unset: named("list[str]", [])}) == {unset: named("list[str]", [])}
    assert peer.echo({"value": None}) == {"value": None}


def test_an_extra_field_keeps_the_name_of_its_member():
    peer = Peer(pydantic.create_model("Open", __config__={"extra": "allow"}, text=str))
    data = {"text": "a", "key": named("uuid", ID)}
    assert peer.echo(data) == data


@pytest.mark.parametrize(
    ("declared", "value"),
    [(object | None, [1]), (TypeVar("T"), {"a": 1}), (Optional[Nothing], None), (Literal[Kind.CARD], "card")],  # noqa: UP045  # as in a generic model
    ids=str,
)
def test_other_types_of_third_party_models(declared, value):
    assert holder(declared).echo({"value": value}) == {"value": value}


def test_only_pydantic_calls_the_factories_of_its_dataclasses():
    @pydantic.dataclasses.dataclass
    class Payment:
        key: str | uuid.UUID
        label: str = pydantic.Field(default_factory=lambda data: str(data["key"]))

    peer = Peer(Payment)
    for data in ({"key": named("uuid", ID)}, {"key": named("str", ID), "label": ""}):
        assert peer.echo(data) == data
