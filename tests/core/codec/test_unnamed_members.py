"""The data of an untagged union without a member's name, as in stored state and in calls from a generic stub."""

import decimal
import uuid

import pydantic
import pytest
import sqlmodel

from rpcfw._core.codec import encode_value, plan_of


class Plain(pydantic.BaseModel):
    count: int


class Strict(pydantic.BaseModel, strict=True):
    key: uuid.UUID
    spare: uuid.UUID = uuid.UUID(int=2)


class UnnamedRow(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(default=None, primary_key=True)
    total: decimal.Decimal


class Holder(pydantic.BaseModel):
    value: Plain | Strict


@pytest.mark.parametrize("value", [Plain(count=1), Strict(key=uuid.UUID(int=1))])
def test_a_strict_member_is_restored(value: Plain | Strict) -> None:
    plan = plan_of(Holder, names_members=False)
    assert plan.decode(plan.encode(Holder(value=value))) == Holder(value=value)


def test_the_columns_of_a_table_are_validated() -> None:
    row = plan_of(Plain | UnnamedRow).decode(encode_value({"total": "1.50"}))
    assert row.total == decimal.Decimal("1.50")
