"""Rare combinations of untagged unions, tables and pydantic dataclasses that generated examples have found."""

import dataclasses
import datetime
import enum
import itertools
import uuid
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest
import sqlmodel
from pydantic import AfterValidator, Base64Bytes, BaseModel, BeforeValidator, Field, WrapValidator
from typing_extensions import TypedDict

from rpcfw._core.codec import plan_of

passing = WrapValidator(lambda value, handler: handler(value))


def sent(declared, value, **options):
    plan = plan_of(declared, **options)
    return plan.decode(plan.encode(value))


def holder(declared, default=...):
    return pydantic.create_model("Holder", value=(declared, default))


class Size(enum.Enum):
    SMALL = "small"


class Cat(BaseModel):
    size: Size


class Dog(BaseModel):
    name: str
    serial: int = Field(default_factory=itertools.count().__next__)


class Attachment(TypedDict):
    data: Base64Bytes


@pydantic.dataclasses.dataclass(config={"strict": True})
class Price:
    amount: Decimal


class Upload(sqlmodel.SQLModel, table=True):
    __tablename__ = "named_members_upload"
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    amount: Decimal = Decimal(0)
    note: Annotated[str | None, AfterValidator(lambda note: note or "none")] = None
    data: Base64Bytes = sqlmodel.Field(default=b"hi", sa_type=sqlmodel.LargeBinary)
    price: Price | None = sqlmodel.Field(default=None, sa_type=sqlmodel.JSON)


def test_the_validator_of_an_item_runs_once():
    assert sent(list[Annotated[int, AfterValidator(lambda number: number * 2)]] | list[str], [1]) == [2]


def test_encoded_bytes_in_a_member_are_decoded_once():
    value = holder(Attachment | Dog)(value={"data": b"YUdrPQ=="})
    assert sent(type(value), value).value == {"data": b"aGk="}


def test_the_default_of_a_union_is_not_validated():
    cls = holder(Annotated[str | uuid.UUID, AfterValidator(pytest.fail)], uuid.UUID(int=7))
    assert sent(cls, cls()) == cls()


def test_an_unset_field_of_a_member_stays_unset_under_a_validator_of_the_input():
    outer = dataclasses.make_dataclass("Outer", [("pet", Cat | Dog)])
    arrived = sent(Annotated[outer, BeforeValidator(lambda data: data)], outer(Dog(name="Rex")))
    assert arrived.pet.model_fields_set == {"name"}


def test_an_unset_field_of_an_unnamed_member_stays_unset():
    value = holder(Cat | Dog)(value=Dog(name="Rex"))
    assert sent(type(value), value, names_members=False).value.model_fields_set == {"name"}


def test_an_unnamed_member_may_be_strict():
    value = holder(Price | dict[str, bool])(value=Price(Decimal("1.50")))
    assert sent(type(value), value, names_members=False) == value


def test_a_strict_dataclass_is_accepted_under_a_wrap_validator():
    value = holder(Annotated[Price, passing])(value=Price(Decimal("1.50")))
    assert sent(type(value), value) == value


def test_the_enum_field_of_a_row_selects_the_member_of_a_list():
    row = dataclasses.make_dataclass("Row", [("size", Size)])(Size.SMALL)
    assert sent(list[Dog] | list[Cat], [row]) == [Cat(size=Size.SMALL)]


def test_the_annotations_of_a_stand_in_need_not_be_resolvable():
    row = dataclasses.make_dataclass("Row", [("size", "OnlyForTypeCheckers")])(Size.SMALL)
    assert sent(Cat, row) == Cat(size=Size.SMALL)


def test_a_stand_in_for_a_table_may_lack_optional_columns():
    price = dataclasses.make_dataclass("OtherPrice", [("amount", Decimal)])(Decimal(2))
    row = dataclasses.make_dataclass("Row", [("price", type(price))])(price)
    assert sent(Upload, row).price == Price(Decimal(2))


def test_none_in_a_nullable_column_is_validated():
    assert sent(Upload, Upload(note=None)).note == "none"


def test_a_number_in_a_column_keeps_its_digits_under_a_validator_of_the_input():
    assert str(plan_of(Annotated[Upload, passing]).json_decoder()(b'{"amount":2.0}').amount) == "2.0"


def test_a_strict_model_with_a_table_reads_json_as_pydantic_does():
    fields = {"end": datetime.time, "data": bytes, "upload": (Upload | None, None)}
    decode = plan_of(pydantic.create_model("Shift", __config__={"strict": True}, **fields)).json_decoder()
    shift = decode(b'{"end":"23:59:59.9999999","data":"aGk="}')
    assert (shift.end, shift.data) == (datetime.time.max, b"aGk=")


def test_aliases_select_the_member_of_a_union_of_pydantic_dataclasses():
    @pydantic.dataclasses.dataclass
    class Discount:
        percent_off: Annotated[int, Field(alias="percentOff")]

    assert plan_of(Price | Discount).json_decoder()(b'{"percentOff":5}') == Discount(percentOff=5)
