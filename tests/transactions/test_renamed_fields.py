"""A follow-up or a message waits instead of receiving the default of a renamed field."""

import asyncio
from typing import NotRequired

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import rpcfw
from rpcfw import transactions as tx
from tests.transactions.shop import App
from tests.transactions.test_command import command
from tests.transactions.test_relay import application, error_of, send, sender

pytestmark = pytest.mark.scenarios


class Old(pydantic.BaseModel):
    count: int = 1


class Renamed(pydantic.BaseModel):
    units: int = 1


class Both(Old, Renamed): ...


class Carried(Renamed):
    @pydantic.model_validator(mode="before")
    @classmethod
    def from_old_name(cls, data):
        return {"units": data["count"]} if "count" in data else data


class SameStoredName(msgspec.Struct):
    units: int = msgspec.field(default=1, name="count")


class Aliased(pydantic.BaseModel):
    units: int = pydantic.Field(1, alias="count")


WAYS_OUT = [Both(count=5), Carried(units=5), SameStoredName(units=5)]


def stock(Line, Result, receive):
    @rpcfw.service("Stock")
    class Stock:
        @tx.step(external=True)
        async def take(self, line: Line, unused: Line) -> Result:
            return line

        @tx.compensate(take)
        async def put_back(self, line: Line, result: Result) -> None:
            receive((line, result))

    return Stock()


def fail(_):
    raise OSError


@pytest.mark.parametrize(
    ("types", "expected"),
    [((Renamed, Old), WAYS_OUT[0]), ((Old, Renamed), WAYS_OUT[1]), ((Aliased, Old), WAYS_OUT[2])],
    ids=["argument", "result", "alias"],
)
async def test_a_compensation_waits_until_it_can_get_the_stored_value(file, tmp_path, types, expected):
    received = []
    async with App(file, tmp_path, stock(Old, Old, fail)) as app, app.aborted(id="order"):
        await app.stub.take(Old(count=5), Old(count=5))
    async with App(file, tmp_path, stock(*types, received.append), retry_s=0.01) as app:
        error = (await app.wait("order")).error
    assert "'count' and without 'units'" in error
    assert "declare the old name again and read the value from it" in error
    await command("resume", "order", "-d", file)
    async with App(file, tmp_path, stock(type(expected), type(expected), received.append)) as app:
        await app.transactions.wait_idle(60)
    assert received == [(expected, expected)]


async def test_a_compensation_ignores_a_rename_in_an_argument_that_it_does_not_take(file, tmp_path):
    @rpcfw.service("Stock")
    class Stock:
        @tx.step(external=True)
        async def take(self, line: Old, unused: Renamed) -> Renamed: ...

        @tx.compensate(take)
        async def put_back(self, line: Old) -> None:
            received.append(line)

    received = []
    async with App(file, tmp_path, stock(Old, Old, fail)) as app, app.aborted(id="order"):
        await app.stub.take(Old(count=5), Old(count=5))
    async with App(file, tmp_path, Stock()) as app:
        await app.wait("order")
    assert received == [Old(count=5)]


def model(extra="ignore", **fields):
    return pydantic.create_model("Line", __config__={"extra": extra}, **fields)


def sparse(*fields):
    return msgspec.defstruct("Line", fields, omit_defaults=True)


UNSET = ("note", int | msgspec.UnsetType, msgspec.UNSET)
EXCLUDED = (int, pydantic.Field(0, exclude=True))
REMOVALS = {
    "NotRequired": (
        TypedDict("Line", {"count": int, "note": NotRequired[int]}),
        TypedDict("Line", {"note": NotRequired[int]}),
    ),
    "UNSET": (msgspec.defstruct("Line", [("count", int), UNSET]), msgspec.defstruct("Line", [UNSET])),
    "omit_defaults": (sparse(("count", int), ("note", int, 0)), sparse(("note", int, 0))),
    "exclude": (model(count=(int, 1), note=EXCLUDED), model(note=EXCLUDED)),
}
SUBTLE_RENAMES = {
    "extra": (model("allow", count=(int, 1)), model("allow", units=(int, 1))),
    "other type": (sparse(("count", int, 1)), sparse(("units", str, ""))),
}


@pytest.mark.parametrize("name", [*REMOVALS, *SUBTLE_RENAMES])
async def test_the_stored_fields_of_a_step_distinguish_a_removal_from_a_rename(file, tmp_path, name):
    (old, new), received = (REMOVALS | SUBTLE_RENAMES)[name], []
    async with App(file, tmp_path, stock(old, old, fail)) as app, app.aborted(id="order"):
        await app.stub.take(old(count=5), old(count=5))
    async with App(file, tmp_path, stock(new, new, received.append), retry_s=0.01) as app:
        error = (await app.wait("order")).error
    assert received == ([(new(), new())] if name in REMOVALS else [])
    assert ("'count' and without 'units'" in error) == (name in SUBTLE_RENAMES)


@pytest.mark.parametrize(("old", "new"), SUBTLE_RENAMES.values(), ids=SUBTLE_RENAMES)
async def test_the_recorded_types_of_a_topic_reveal_a_rename(file, old, new):
    await leave_waiting(file, new, old)


async def leave_waiting(file, cls, old=Old):
    """Store a message with the old name, start a version with `cls`, and return the message's error."""
    async with application(file, tx.Topic("sold", old), print):
        await asyncio.sleep(0.002)  # types and messages have timestamps in milliseconds
    async with sender(file) as web:
        await send(web, old(count=5), topic=tx.Topic("sold", old))
    async with application(file, tx.Topic("sold", cls), fail) as app:
        error = await error_of(app)
    assert "lacks the fields ['count']" in error
    assert "'count' and without 'units'" in error
    assert "`before` validator" in error
    assert "declare the old name again and read the value from it" in error
    return error


@pytest.mark.parametrize(("cls", "expected"), [*zip((Renamed, Renamed, Aliased), WAYS_OUT, strict=True)])
async def test_a_message_waits_until_it_can_keep_its_value(file, cls, expected):
    await leave_waiting(file, cls)
    async with application(file, tx.Topic("sold", type(expected)), (received := []).append) as app:
        await app.wait_idle(60)
    assert received == [expected]


async def test_an_operator_can_deliver_a_message_without_the_old_field(file):
    error = await leave_waiting(file, Renamed)
    await command(*error.split("`")[1].split()[2:], "-d", file)
    async with application(file, tx.Topic("sold", Renamed), (received := []).append) as app:
        await app.wait_idle(60)
    assert received == [Renamed()]
