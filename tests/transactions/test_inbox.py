"""An inbox method that receives a message ID for the second time."""

import dataclasses
import uuid

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.transactions.shop import SESSION, App, add


def with_id(app, id, **metadata):
    return rpcfw.with_options(app.stub, metadata={"message-id": id, **metadata})


async def test_a_used_id_with_other_arguments_is_rejected(url, tmp_path):
    async with App(url, tmp_path) as app:
        for _ in range(2):
            await with_id(app, "1").deposit(5)
        with pytest.raises(rpcfw.RpcError, match=r"'1'.*give each message a unique ID") as caught:
            await with_id(app, "1").deposit(7)
        assert caught.value.code is rpcfw.Code.ALREADY_EXISTS
        await with_id(app, "2").deposit(7)
        assert await app.value() == 112


@dataclasses.dataclass
class Deposit:
    cents: int


@dataclasses.dataclass
class WithDefaults(Deposit):
    note: str = ""
    id: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)


def bank(message_class):
    async def deposit(self, message, db=SESSION):
        await add(db, message.cents)

    deposit.__annotations__ = {"message": message_class, "db": AsyncSession, "return": None}
    return rpcfw.service("Bank")(type("Bank", (), {"deposit": tx.inbox()(deposit)}))


async def test_a_redelivery_is_acknowledged_after_fields_with_defaults_are_added(file, tmp_path):
    for message_class in (Deposit, WithDefaults, WithDefaults):
        async with App(file, tmp_path, bank(message_class)()) as app, rpcfw.connect(app.address) as client:
            stub = rpcfw.with_options(client.stub(bank(Deposit)), metadata={"message-id": "1"})
            await stub.deposit(Deposit(5))
            assert await app.value() == 105


@rpcfw.service("Shop")
class Unmarked:
    async def deposit(self, cents: int) -> None: ...


@pytest.mark.parametrize("is_marked", [True, False])
async def test_the_retry_of_a_relay_may_have_other_arguments(file, tmp_path, is_marked):
    amounts = [7, 5]
    topic = tx.Topic("deposits", int)
    async with App(file, tmp_path) as app:
        sender = tx.Transactions("sender", SqlAlchemyStore(f"{file}.sender"))
        stub = sender.stub(type(app.service) if is_marked else Unmarked, app.address)

        async def sink(_):
            await stub.deposit(amounts[-1])
            if amounts.pop() == 5:
                raise OSError("the reply was lost")

        sender.route(topic, sink)
        async with sender:
            async with sender.begin() as db:
                await sender.send(db, topic, 1)
            await sender.wait_idle(20)
        assert await app.value() == 105
