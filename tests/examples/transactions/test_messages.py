"""Messages are sent if their local transaction is committed, and have their effect once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

import rpcfw
from examples.transactions.context import ID
from examples.transactions.contract import Aborted, OutcomeUnknown
from examples.transactions.database import SqliteDatabase, Tables
from examples.transactions.messages import broker, mailbox
from examples.transactions.messages.broker import Broker
from examples.transactions.messages.contract import Envelope
from examples.transactions.messages.mailbox import Mailbox, send
from examples.transactions.shop import half_messages, messages
from examples.transactions.shop.tables import write_order
from rpcfw.testing import Simulation, simulate
from tests.sim.transactions.shop import URLS, World


class Greeting(msgspec.Struct, frozen=True):
    """What is sent here."""

    text: str


class Pair:
    """A broker, and two services that greet each other."""

    def __init__(self, folder: Path) -> None:
        self.databases = {
            "broker": SqliteDatabase(folder / "broker.db", broker.TABLES),
            "a": SqliteDatabase(folder / "a.db", mailbox.TABLES),
            "b": SqliteDatabase(folder / "b.db", mailbox.TABLES),
        }
        mailboxes: dict[str, Mailbox] = {}
        self.broker = Broker(self.databases["broker"], mailboxes, {"Greeting": ["b"]})
        mailboxes.update({name: Mailbox(name, self.databases[name], self.broker) for name in "ab"})
        self.a, self.b = mailboxes.values()
        self.heard: asyncio.Queue[Greeting] = asyncio.Queue()
        self.handled: list[str] = []
        self.b.receive(
            Greeting, lambda _, greeting: self.handled.append(greeting.text), self.heard.put_nowait
        )

    async def quiet(self) -> None:
        """Wait until the broker has nothing to do."""
        while tasks := self.broker._tasks:
            await asyncio.gather(*tasks)


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    """The two, running."""
    pair = Pair(tmp_path)
    async with pair.broker, pair.a, pair.b:
        yield pair
    for database in pair.databases.values():
        await database.close()


def fail(_: Tables) -> None:
    """A local transaction that comes to nothing."""
    raise ValueError("on purpose")


def greet_and_fail(tables: Tables) -> None:
    """Send a message, then fail."""
    send(tables, Greeting("never"))
    fail(tables)


async def test_a_message_is_sent_with_its_local_transaction_or_not_at_all(pair: Pair) -> None:
    with pytest.raises(ValueError, match="on purpose"):
        await pair.a.transact(greet_and_fail)
    with pytest.raises(ValueError, match="on purpose"):
        await pair.a.transact_with(Greeting("never"), fail)
    await pair.a.transact(lambda tables: send(tables, Greeting("by the outbox")))
    assert await pair.heard.get() == Greeting("by the outbox")
    await pair.a.transact_with(Greeting("by halves"), lambda _: None)
    assert await pair.heard.get() == Greeting("by halves")


def test_a_message_that_a_dead_worker_has_left_is_sent_by_another_one() -> None:
    async def place(simulation: Simulation) -> None:
        world = World(simulation)
        await asyncio.sleep(1.0)  # all outboxes are empty
        order = messages.Order("messages-1", "ada", "tea", 2)

        def write(tables: Tables) -> None:
            write_order(tables, order.number, order.user, order.sku, order.quantity, 0)
            send(tables, messages.OrderPlaced(order))

        await (await world.database("orders")).transact(write)
        await world.settle()
        assert world.rows("orders", "SELECT number, is_confirmed FROM orders") == [("messages-1", 1)]

    simulate(place)


async def test_a_message_that_arrives_again_has_no_further_effect(pair: Pair) -> None:
    message = Envelope("1", "Greeting", '{"text": "hello"}')
    await pair.b.deliver(message)
    await pair.b.deliver(message)
    assert pair.handled == ["hello"]


async def test_the_broker_checks_unconfirmed_half_messages(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def forget(*_: object) -> None: ...

    monkeypatch.setattr(broker, "FIRST_CHECK_S", 0.0)
    monkeypatch.setattr(Mailbox, "_settle", forget)
    await pair.a.transact_with(Greeting("by halves"), lambda _: None)
    assert await pair.heard.get() == Greeting("by halves")
    with pytest.raises(ValueError, match="on purpose"):
        await pair.a.transact_with(Greeting("never"), fail)
    await pair.quiet()
    assert (await pair.broker.undelivered(), pair.handled) == ([], ["by halves"])


async def test_a_transaction_that_comes_after_the_broker_has_asked_is_rejected(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare = pair.broker.prepare

    async def prepare_and_ask(message: Envelope, sender: str) -> None:
        await prepare(message, sender)
        await pair.broker.settle(message.id, await pair.a.check(message.id))

    monkeypatch.setattr(pair.broker, "prepare", prepare_and_ask)
    with pytest.raises(rpcfw.RpcError, match="the transaction took too long"):
        await pair.a.transact_with(Greeting("too late"), fail)
    assert await pair.broker.undelivered() == []


async def test_a_message_that_cannot_be_handled_waits_for_an_operator(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker, "FIRST_PAUSE_S", 0.0)
    message = Envelope("1", "Greeting", '{"text": 5}')
    for end in (pair.broker.resume, pair.broker.abandon):
        await pair.broker.publish([message])
        await pair.quiet()
        [stuck] = await pair.broker.undelivered()
        assert (stuck.id, stuck.service) == ("1", "b")
        assert "Expected `str`, got `int`" in stuck.trouble
        await end("1")
    assert await pair.broker.undelivered() == []


def test_without_the_broker_half_messages_are_rejected_and_an_outbox_waits() -> None:
    async def buy(simulation: Simulation) -> None:
        world = World(simulation)
        async with rpcfw.connect(URLS["orders"]) as client:
            broker_host = simulation.host("coordinator")
            await client.stub(messages.Orders).outcome("messages-1")  # all are there
            broker_host.crash()
            await asyncio.sleep(600)  # connections to the broker are closed meanwhile
            with pytest.raises(Aborted):
                await client.stub(half_messages.Orders).place_order("ada", "tea", 2)
            orders = client.stub(messages.Orders)
            with pytest.raises(OutcomeUnknown) as unknown:
                await orders.place_order("ada", "tea", 2)
            broker_host.restart()
            assert await orders.outcome(unknown.value.gid) == "committed"
            again = rpcfw.with_options(orders, metadata={ID: unknown.value.gid})
            assert await again.place_order("ada", "tea", 2) == unknown.value.gid  # not placed twice
            with pytest.raises(Aborted, match="another order"):
                await again.place_order("ada", "coffee", 2)
        world.told.bought.add(unknown.value.gid)
        await world.settle()
        world.check()

    simulate(buy)
