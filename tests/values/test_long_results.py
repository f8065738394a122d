"""Long lists of subclasses and lists in dicts are written without a copy of each row, and are still filtered."""

import datetime
import json
import math
from typing import Annotated, Any, Generic, TypeVar

import pydantic
import pytest
import sqlalchemy
import sqlmodel
from typing_extensions import TypeAliasType

from rpcfw._core.codec import json_encoder
from rpcfw._core.codec.send.conform import _ModelMaker
from rpcfw._core.result_checks import checks_of

COUNT = 20


class User(pydantic.BaseModel):
    name: str


class Account(User):
    password: str = "hunter2"


AnyUser = TypeVar("AnyUser", bound=User)


class Robot(pydantic.BaseModel):
    serial: int


class Page(pydantic.BaseModel):
    items: list[User]


class Member(sqlmodel.SQLModel, registry=sqlalchemy.orm.registry()):
    name: str


class MemberRow(Member, table=True):
    password: str = sqlmodel.Field("hunter2", primary_key=True)


class MemberView(Member):
    pass


class MemberPage(sqlmodel.SQLModel):
    items: list[MemberView]


NAMES = [{"name": "ann"}] * COUNT
ACCOUNTS = [Account(name="ann")] * COUNT
ROWS = [MemberRow(name="ann")] * COUNT


@pytest.mark.parametrize(
    ("declared", "value", "expected"),
    [
        (list[User], ACCOUNTS, NAMES),
        (list[Member], ROWS, NAMES),
        (Page, {"items": ACCOUNTS, "password": "hunter2"}, {"items": NAMES}),
        (Page, {"items": NAMES}, {"items": NAMES}),
        (MemberPage, {"items": ROWS}, {"items": NAMES}),
    ],
)
def test_rows_are_filtered_without_being_converted_one_by_one(monkeypatch, declared, value, expected):
    monkeypatch.delattr(_ModelMaker, "_copy")
    monkeypatch.delattr(_ModelMaker, "_from_data")
    assert json.loads(json_encoder(declared)(value)) == expected


@pytest.mark.parametrize(
    "item",
    [
        User | None,
        User | Robot,
        AnyUser,
        TypeAliasType("Optional", AnyUser | None, type_params=(AnyUser,)),
        AnyUser | None,
        Annotated[AnyUser, "note"],
        pydantic.SerializeAsAny[User],
        pydantic.SkipValidation[User],
        Annotated[User, pydantic.PlainSerializer(lambda user: user)],
    ],
)
@pytest.mark.parametrize("config", [{}, {"extra": "allow"}, {"polymorphic_serialization": True}])
def test_the_fields_of_a_subclass_are_never_sent(item, config):
    page = pydantic.create_model("Users", __config__=config, items=list[item])
    for value in (page(items=ACCOUNTS), {"items": ACCOUNTS}):
        assert json.loads(json_encoder(page)(value)) == {"items": NAMES}


def test_the_extra_fields_of_a_subclass_are_not_sent():
    class Open(User, extra="allow"):
        pass

    assert json.loads(json_encoder(list[User])([Open(name="ann", password="hunter2")] * COUNT)) == NAMES


@pytest.mark.parametrize("declared", [Page, MemberPage])
@pytest.mark.parametrize("collect", [list, iter])
def test_an_invalid_row_of_a_page_is_reported(declared, collect):
    with pytest.raises(ValueError, match="name"):
        json_encoder(declared)({"items": collect([*NAMES, {"name": None}])})


def test_a_long_untyped_list_has_the_settings_of_its_model():
    class Sample(
        pydantic.BaseModel, ser_json_bytes="hex", ser_json_inf_nan="strings", ser_json_timedelta="float"
    ):
        data: Any

    sample = Sample(data=[b"a", math.inf, datetime.timedelta(1)])
    written = json.loads(json_encoder(Any)({1: {"many": [sample] * COUNT}, "one": sample}))
    assert written["1"] == {"many": [written["one"]] * COUNT}


def test_nan_beside_a_long_list_is_rejected():
    with pytest.raises(ValueError, match="NaN"):
        json_encoder(dict[str, Any])({"items": ACCOUNTS, "mean": math.nan})


@pytest.mark.parametrize(
    ("declared", "value", "is_valid"),
    [
        (list[User], ACCOUNTS, True),
        (dict[str, Any], {"items": ACCOUNTS}, True),
        (Page, {"items": ACCOUNTS}, True),
        (Page, {"items": [Account.model_construct(name=None)]}, False),
        (list[Member], ROWS, False),
        (dict[str, Any], {"items": ROWS}, False),
        (Any, pydantic.RootModel[list[Member]](ROWS), False),
    ],
)
def test_only_rows_and_invalid_values_are_copied_before_a_commit(declared, value, is_valid):
    assert checks_of(declared).is_valid(value) is is_valid


def test_an_earlier_result_does_not_change_the_check_of_a_union():
    invalid = Robot.model_construct(serial=None)
    checks_of(User).is_acceptable(invalid)
    assert not checks_of(Robot | User).is_acceptable(invalid)


def test_a_generic_model_without_arguments_only_sends_the_fields_of_the_bound():
    class Box(pydantic.BaseModel, Generic[AnyUser]):
        item: AnyUser

    assert json.loads(json_encoder(Box)(Box(item=ACCOUNTS[0]))) == {"item": NAMES[0]}


def test_a_detached_row_is_sent_without_the_column_that_its_update_has_expired():
    row = MemberRow(name="ann")
    sqlalchemy.orm.make_transient_to_detached(row)
    with sqlmodel.Session() as session:
        session.add(row)
        session.expire(row, ["name"])
    assert json.loads(json_encoder(dict[str, Any])({"row": row})) == {"row": {"password": "hunter2"}}
