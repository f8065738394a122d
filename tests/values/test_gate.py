"""A result that holds a value of another class than declared is the same in every format."""

import dataclasses
import datetime
import enum
import uuid
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from rpcfw._core.codec import json_encoder, plan_of
from rpcfw._core.codec.common.functions import same
from rpcfw._core.codec.send.conform import scalar_fixer
from rpcfw._core.codec.send.numbers import columns_fixer
from rpcfw._core.tree import node_of
from tests.values.test_database_numbers import in_msgpack, in_protobuf

ID = uuid.UUID(int=1)
Level = enum.IntEnum("Level", ["LOW"])


@dataclasses.dataclass
class Account:
    password: str = "hunter2"


CONVERTED = [
    (float, Decimal("2.5"), 2.5),
    (int, Decimal(3), 3),
    (int, 3.0, 3),
    (bool, 1, True),
    (int, True, 1),
    (int, Level.LOW, 1),
    (Decimal, 1.5, Decimal("1.5")),
    (Decimal, 2, Decimal(2)),
    (str, ID, str(ID)),
    (uuid.UUID, str(ID), ID),
    (datetime.date, "2027-01-09", datetime.date(2027, 1, 9)),
]


def in_json(declared, value):
    return msgspec.json.decode(json_encoder(declared)(value), type=declared, dec_hook=strict_model)


def strict_model(cls, data):
    return cls.model_validate_json(msgspec.json.encode(data), strict=True)


def places(declared):
    """Yield types that contain another, each with a function that creates an unchecked value."""
    yield declared, lambda value: value
    yield list[declared], lambda value: [value]
    yield dict[str, declared], lambda value: {"x": value}
    model = pydantic.create_model("Model", x=declared)
    dataclass = dataclasses.make_dataclass("Dataclass", [("x", declared)])
    struct = msgspec.defstruct("Struct", [("x", declared)])

    class Tuple(NamedTuple):
        x: declared

    for cls, create in [
        (model, model.model_construct),
        (dataclass, dataclass),
        (struct, struct),
        (Tuple, Tuple),
        (TypedDict("Dict", {"x": declared}), dict),
    ]:
        yield cls, lambda value, create=create: create(x=value)
        # Long lists take other paths.
        yield list[cls], lambda value, create=create: [create(x=value)] * 20


@pytest.mark.parametrize(("scalar", "value", "expected"), CONVERTED)
def test_a_scalar_is_converted_in_every_place(scalar, value, expected):
    for declared, create in places(scalar):
        for send in (in_msgpack, in_protobuf, in_json):
            assert repr(send(declared, create(value))) == repr(create(expected)), (send, declared)


@pytest.mark.parametrize("send", [in_msgpack, in_protobuf, in_json])
def test_text_for_a_number_is_only_converted_inside_a_result(send):
    (_, _), *inner = places(int)
    for declared, create in inner:
        assert send(declared, create("7")) == create(7)
    with pytest.raises(ValueError, match="int"):
        send(int, "7")


def test_an_object_in_place_of_a_scalar_is_rejected_in_every_place():
    for declared, create in places(str):
        for send in (in_msgpack, in_protobuf, in_json):
            with pytest.raises(ValueError, match="Account") as raised:
                send(declared, create(Account()))
            assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("send", [in_msgpack, in_protobuf, in_json])
def test_a_subclass_is_converted_and_filtered_without_being_changed(send):
    price = dataclasses.make_dataclass("Price", [("amount", float)])
    internal = dataclasses.make_dataclass("Internal", [("margin", int)], bases=(price,))
    value = internal(Decimal("1.5"), 3)
    assert repr(send(list[price], [value])) == repr([price(1.5)])
    assert type(value.amount) is Decimal


@pytest.mark.parametrize("send", [in_msgpack, in_protobuf, in_json])
def test_an_object_is_not_sent_for_a_dict_of_scalars(send):
    page = dataclasses.make_dataclass("Page", [("labels", dict[str, str])])
    with pytest.raises(ValueError, match="Account"):
        send(page, page(Account()))


def test_the_scalars_of_a_model_are_not_mistaken_for_each_other():
    event = pydantic.create_model("Event", day=datetime.date, level=Level, user=str, counts=dict[str, int])
    fields = {"day": datetime.date(2027, 1, 9), "level": Level.LOW, "user": str(ID), "counts": {"a": 7}}
    encode = plan_of(event).encode
    for change in ({"day": "2027-01-09"}, {"level": 1}, {"user": ID}, {"counts": {"a": "7"}}):
        assert encode(event.model_construct(**fields | change)) == encode(event(**fields))


@pytest.mark.parametrize("declared", [dict, dict[str, Any], dict[Any, Any] | None, list, list[Any]])
@pytest.mark.parametrize("encoder", [json_encoder, lambda declared: plan_of(declared).encode])
def test_an_object_is_not_sent_as_a_whole_result_without_declared_fields(declared, encoder):
    with pytest.raises(ValueError, match="got Account"):
        encoder(declared)(Account())


@pytest.mark.filterwarnings("error")
def test_pydantic_does_not_warn_about_the_collections_of_a_repaired_model():
    model = pydantic.create_model("Model", total=float, sizes=tuple[int, ...])
    value = model.model_construct(total=Decimal("1.5"), sizes=[1])
    assert json_encoder(model)(value) == b'{"total":1.5,"sizes":[1]}'


@pytest.mark.parametrize("send", [in_msgpack, in_protobuf, in_json])
@pytest.mark.parametrize("declared", [pydantic.HttpUrl, pydantic.HttpUrl | None])
def test_text_for_a_whole_url_is_validated(send, declared):
    with pytest.raises(ValueError, match="the value: Input should be a valid URL"):
        send(declared, "not a URL")


@pytest.mark.parametrize("declared", [dict, list[Any]])
def test_a_long_json_list_has_no_object_in_place_of_an_untyped_collection(declared):
    model = pydantic.create_model("Model", x=declared)
    with pytest.raises(ValueError, match="got Account"):
        json_encoder(list[model])([model.model_construct(x=Account())] * 20)


def test_a_number_as_the_default_of_a_decimal_is_only_converted_for_json():
    model = pydantic.create_model("Model", total=(Decimal, 0))
    value = model()
    assert plan_of(model).reducer(same, reveal=False)(value) is value  # a copy of each row would be slow
    assert in_msgpack(model, value) == in_protobuf(model, value) == value
    assert json_encoder(model)(value) == b'{"total":"0"}'


@pytest.mark.parametrize(("scalar", "value", "expected"), CONVERTED)
def test_the_scalars_of_rows_are_converted_by_column(scalar, value, expected):
    class Row(TypedDict):
        x: scalar | None

    fix = columns_fixer(node_of(Row), scalar_fixer)
    assert repr(fix([{"x": value}, {"x": None}, {}])) == repr([{"x": expected}, {"x": None}, {}])
