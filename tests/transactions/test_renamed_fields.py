"""A follow-up or a message waits instead of receiving the default of a renamed field."""

import asyncio

import msgspec
import pydantic
import pytest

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
    assert "declare the old name again" in error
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


async def leave_waiting(file, cls):
    """Store a message with the old name, start a version with `cls`, and return the message's error."""
    async with application(file, tx.Topic("sold", Old), print):
        await asyncio.sleep(0.002)  # types and messages have timestamps in milliseconds
    async with sender(file) as web:
        await send(web, Old(count=5), topic=tx.Topic("sold", Old))
    async with application(file, tx.Topic("sold", cls), fail) as app:
        error = await error_of(app)
    assert "lacks the fields ['count']" in error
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
