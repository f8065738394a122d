"""Messages survive unknown topics, repeated seeds, failing handlers and outages of the broker's database."""

import asyncio
import contextlib
import random

import msgspec
import pytest

import rpcfw
from examples.transactions.database import CommitUnknown, SqliteDatabase, database_at
from examples.transactions.messages import broker, mailbox, notices
from examples.transactions.messages.mailbox import Mailbox, send
from rpcfw.testing import simulate


class Paid(msgspec.Struct):
    order: int


class FaultyDatabase(SqliteDatabase):
    """A database that can be down, or lose the acknowledgement of its next commit."""

    is_down = loses_acknowledgement = False

    async def transact(self, work):
        if self.is_down:
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the database is down")
        result = await super().transact(work)
        if self.loses_acknowledgement:
            self.loses_acknowledgement = False
            raise CommitUnknown("the database")
        return result


class Services:
    """A broker, and one mailbox that sends `Paid` messages to itself."""

    def __init__(self, database, own_database, subscribers):
        self.database, self.subscribers, self.received = database, subscribers, []
        mailboxes = {}
        self.broker = broker.Broker(database, mailboxes, subscribers)
        self.mailbox = mailboxes["shop"] = Mailbox("shop", own_database, self.broker)
        self.mailbox.receive(Paid, lambda _, paid: self.received.append(paid.order))

    async def send(self, order):
        await self.mailbox.transact(lambda tables: send(tables, Paid(order)))

    async def send_half(self, order):
        await self.mailbox.transact_with(Paid(order), lambda _: None)


@contextlib.asynccontextmanager
async def running(folder=None, subscribers=None):
    database = FaultyDatabase(folder / "broker.db" if folder else ":memory:", broker.TABLES)
    own_database = SqliteDatabase(":memory:", mailbox.TABLES)
    services = Services(database, own_database, {"Paid": ["shop"]} if subscribers is None else subscribers)
    try:
        async with services.broker, services.mailbox:
            yield services
    finally:
        await database.close()
        await own_database.close()


both_ways = pytest.mark.parametrize("sending", [Services.send, Services.send_half])


@both_ways
@pytest.mark.parametrize("repair", ["restart", "resume"])
def test_a_message_with_an_unknown_topic_waits_for_subscribers(tmp_path, caplog, sending, repair):
    async def scenario(_):
        async with running(tmp_path, {}) as services:
            await sending(services, 1)
            await asyncio.sleep(60)
            [stuck] = await services.broker.undelivered()
            assert stuck.trouble == "the broker has no subscribers for Paid"
            assert stuck.trouble in caplog.text
            if repair == "resume":
                services.subscribers["Paid"] = ["shop"]
                await services.broker.resume(stuck.id)
                await asyncio.sleep(1)
        async with running(tmp_path) as restarted:
            await asyncio.sleep(1)
            assert await restarted.broker.undelivered() == []
        assert (services.received, restarted.received) == (([1], []) if repair == "resume" else ([], [1]))

    simulate(scenario)


@both_ways
def test_a_topic_with_an_empty_list_of_subscribers_is_discarded(sending):
    async def scenario(_):
        async with running(subscribers={"Paid": []}) as services:
            await sending(services, 1)
            await asyncio.sleep(1)
            return await services.database.transact(lambda tables: tables.rows("SELECT id FROM messages"))

    assert simulate(scenario) == []


@both_ways
async def test_seeding_the_random_module_loses_no_message(sending):
    state, received = random.getstate(), asyncio.Queue()
    async with running() as services, asyncio.timeout(30):
        services.mailbox.receive(
            Paid, lambda _, paid: services.received.append(paid.order), received.put_nowait
        )
        try:
            for order in range(3):
                random.seed(0)
                await sending(services, order)
                await received.get()
        finally:
            random.setstate(state)
    assert services.received == [0, 1, 2]


@both_ways
def test_message_ids_in_a_simulation_depend_only_on_its_seed(sending):
    async def scenario(_):
        async with running(subscribers={}) as services:
            for order in range(2):
                random.seed(0)
                await sending(services, order)
            await asyncio.sleep(1)
            return {message.id for message in await services.broker.undelivered()}

    ids = simulate(scenario, 1)
    assert len(ids) == 2
    assert ids == simulate(scenario, 1) != simulate(scenario, 2)


def test_a_half_message_is_checked_after_a_database_outage(monkeypatch):
    async def forget(*_): ...

    async def scenario(_):
        async with running() as services:
            await services.send_half(1)
            services.database.is_down = True
            await asyncio.sleep(3600)
            services.database.is_down = False
            await asyncio.sleep(60)
            return services.received, await services.broker.undelivered()

    monkeypatch.setattr(Mailbox, "_settle", forget)
    assert simulate(scenario) == ([1], [])


def test_a_delivery_is_recorded_after_a_database_outage():
    async def scenario(_):
        def handle(_, paid):
            services.received.append(paid.order)
            services.database.is_down = True

        async with running() as services:
            services.mailbox.receive(Paid, handle)
            await services.send(1)
            await asyncio.sleep(60)
            services.database.is_down = False
            await asyncio.sleep(60)
            return services.received, await services.broker.undelivered()

    assert simulate(scenario) == ([1], [])


def test_a_message_is_delivered_if_the_commit_of_the_broker_is_not_acknowledged():
    async def scenario(_):
        async with running() as services:
            services.database.loses_acknowledgement = True
            await services.send(1)
            await asyncio.sleep(60)
            return services.received

    assert simulate(scenario) == [1]


def test_a_failing_handler_is_retried_for_an_hour(caplog):
    def fail(*_):
        raise ConnectionError

    async def scenario(_):
        async with running() as services:
            services.mailbox.receive(Paid, fail)
            await services.send(1)
            for pause_s, trouble in ((3000, ""), (1200, "ConnectionError()")):
                await asyncio.sleep(pause_s)
                assert [message.trouble for message in await services.broker.undelivered()] == [trouble]

    simulate(scenario)
    assert caplog.text.count("shop failed to handle message") == 1


def test_a_notice_is_retried_after_any_error():
    attempts = []

    class Receiver:
        async def notify(self, notice):
            attempts.append(notice.number)
            if len(attempts) == 1:
                raise OSError("the disk is full")

    async def scenario(_):
        database = SqliteDatabase(":memory:", notices.SENDER_TABLES)
        async with notices.Sender(database, Receiver()) as sender:
            await sender.transact("paid", lambda _: None)
            await asyncio.sleep(600)
        await database.close()

    simulate(scenario)
    assert attempts == [1, 1]


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize(("column", "last"), [("BIGINT", 2**31), ("INTEGER", 1)], ids=["new", "existing"])
async def test_notice_numbers_have_64_bits_and_existing_tables_open(server, column, last):
    url, schema = server.new_url(), [*notices.SENDER_TABLES, *notices.RECEIVER_TABLES]
    earlier = [statement.replace("number BIGINT", f"number {column}") for statement in schema]
    async with contextlib.AsyncExitStack() as stack:
        first, database = database_at(url, earlier), database_at(url, schema)
        stack.push_async_callback(first.close)
        stack.push_async_callback(database.close)
        await first.transact(lambda tables: tables.add("notices", number=last, text="paid"))
        numbers = []
        sender = notices.Sender(database, None, schedule_s=[])
        async with sender:
            await sender.transact("shipped", lambda _: None)
        await notices.Receiver(database, sender, lambda _, notice: numbers.append(notice.number)).compare()
    assert numbers == [last, last + 1]
