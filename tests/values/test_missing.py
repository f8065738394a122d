"""pydantic's `MISSING` marks a field that a model leaves out. Other uses of sentinels are rejected at startup."""

import dataclasses
import uuid
from typing import Annotated, Any, Literal

import pydantic
import pytest
from pydantic import MISSING, BaseModel, Field, create_model
from typing_extensions import Sentinel

import rpcfw
from tests.values.echoes import echo_of, echoes

NOT_GIVEN = Sentinel("NOT_GIVEN")  # the built-in `sentinel` on Python 3.15

type Omittable[T] = T | MISSING


class Address(BaseModel):
    city: str | MISSING = MISSING


class Company(BaseModel):
    city: str = ""


class Patch(BaseModel):
    name: str | MISSING = MISSING
    phone: str | MISSING | None = MISSING
    age: int | MISSING = Field(MISSING, ge=0)
    tags: Omittable[list[str]] = MISSING
    address: Address | MISSING = MISSING
    owner: Address | Company | MISSING = MISSING
    key: str | uuid.UUID | MISSING = MISSING
    site: pydantic.HttpUrl | MISSING = MISSING
    note: Annotated[str, pydantic.PlainSerializer(str.lower)] | MISSING = MISSING
    billing: Address | MISSING = Field(MISSING, exclude=True)


@dataclasses.dataclass
class Batch:
    patches: dict[str, list[Patch]]


PATCHES = [
    Patch(),
    Patch(phone=None),
    Patch(name="", phone="", age=0, tags=[], address=Address()),
    Patch(name="Ann", address=Address(city=""), site="https://example.com/", note="a"),
]


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Patch, Patch(phone=None)),
        (list[Patch], PATCHES),
        (Batch, Batch({"a": PATCHES})),
    ],
)
async def test_missing_differs_from_none_and_from_empty_values(declared, value):
    for route, received in (await echoes(declared, value)).items():
        assert received == value, route


async def test_a_field_can_be_set_to_missing():
    value = Patch(**dict.fromkeys(Patch.model_fields, MISSING))
    for route, received in (await echoes(Patch, value)).items():
        assert received.model_dump() == {}, route


async def test_a_missing_field_stays_unset():
    for route, received in (await echoes(Patch, Patch(phone=None))).items():
        assert received.model_fields_set == {"phone"}, route


async def test_the_other_members_of_the_union_keep_their_classes():
    value = Patch(owner=Company(), key=uuid.UUID(int=1))
    for route, received in (await echoes(Patch, value)).items():
        assert received == value or route.startswith("JSON"), route  # JSON does not name members


async def test_a_dict_can_leave_fields_out():
    for route, received in (await echoes(Patch, {"address": {}, "age": 3})).items():
        assert received == Patch(address=Address(), age=3), route


async def test_the_constraints_of_the_field_apply():
    with pytest.raises(ValueError, match="age"):
        await echoes(Patch, {"age": -1})


@pytest.mark.parametrize(
    "declared",
    [
        int | MISSING,
        int | NOT_GIVEN,
        Literal[NOT_GIVEN],
        dataclasses.make_dataclass("Patch", [("age", int | NOT_GIVEN, NOT_GIVEN)]),
        dataclasses.make_dataclass("Patch", [("age", int | MISSING, MISSING)]),
        pydantic.dataclasses.dataclass(
            dataclasses.make_dataclass("Patch", [("age", int | MISSING, MISSING)])
        ),
        create_model("Required", age=int | MISSING),
        create_model("OtherDefault", age=(int | MISSING, 5)),
        create_model("Item", ages=(list[int | MISSING], MISSING)),
        pydantic.RootModel[Annotated[int | MISSING, Field(default=MISSING)]],
    ],
)
def test_a_sentinel_is_rejected_if_the_receiver_could_not_restore_it(declared):
    with pytest.raises(rpcfw.InterfaceError, match=r"(MISSING|NOT_GIVEN) cannot be.* \| MISSING = MISSING"):
        echo_of(declared)


@pytest.mark.parametrize("annotation", [int, Any])
async def test_missing_can_be_the_default_of_a_type_that_does_not_name_it(annotation):
    model = create_model("Patch", age=(annotation, MISSING))
    for route, received in (await echoes(model, model())).items():
        assert received.age is MISSING, route
