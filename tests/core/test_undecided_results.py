"""A result that the quick tests cannot judge is left to the decoder, which accepts it if it is valid."""

from typing import Annotated

import pydantic
import pytest
import sqlmodel

from rpcfw._core.result_checks import checks_of


class Reference(pydantic.BaseModel):
    id: int | str = pydantic.Field(union_mode="left_to_right")


class Account(pydantic.BaseModel, regex_engine="python-re"):
    name: str = pydantic.Field(pattern=r"^(?!admin)\w+$")


class Team(pydantic.BaseModel, regex_engine="python-re"):
    names: list[Annotated[str, pydantic.Field(pattern=r"^(?!admin)\w+$")]]


class Postcode(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True, max_length=5)


@pytest.mark.parametrize(
    "value", [Reference(id=7), Account(name="ann"), Team(names=["ann"]), Postcode(id=7)], ids=type
)
def test_an_option_that_only_works_inside_its_model_does_not_fail_a_valid_result(value):
    assert checks_of(list[type(value)]).problem_of([value]) is None


@pytest.mark.parametrize(
    ("value", "field"),
    [
        (Reference.model_construct(id=None), "id"),
        (Account.model_construct(name="admin"), "name"),
    ],
)
def test_an_invalid_result_with_such_an_option_is_still_found(value, field):
    assert field in str(checks_of(type(value)).problem_of(value))
