"""Messages arrive whole and in order, whatever the sinks, the other topics and the other instances do."""

import asyncio
import collections
import dataclasses
import json
import random
import types
from collections.abc import AsyncIterator

import msgspec
import pydantic
import pytest
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions import _instance, _relay
from rpcfw.transactions.redis import redis_stream
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.seed import SEED
from tests.transactions.shop import eventually
from tests.transactions.test_command import command

NUMBERS = tx.Topic("numbers", int)


def application(url, topic=NUMBERS, *sinks, lease_s=1000):
    app = tx.Transactions("shop", SqlAlchemyStore(url), lease_s=lease_s)
    for sink in sinks:
        app.route(topic, sink)
    return app


async def send(app, *messages, topic=NUMBERS, key="key"):
    async with app.begin() as db:
        return [await app.send(db, topic, each, key=key) for each in messages]


async def error_of(app):
    async def read():
        async with app.begin() as db:
            return await db.scalar(text("SELECT MAX(error) FROM rpcfw_outbox"))

    return await eventually(read)


async def test_random_failures_keep_the_order_of_each_key_across_topics_and_sinks(url, monkeypatch):
    monkeypatch.setattr(_relay, "_BATCH", 5)
    monkeypatch.setattr(_relay, "_pause_s", lambda row: 0.01)
    rng, topics = random.Random(SEED), [tx.Topic(name, int) for name in "abc"]
    sent, *received = (collections.defaultdict(list) for _ in range(3))

    def sink_for(seen):
        async def sink(number):
            await asyncio.sleep(rng.choice([0, 0, 0.01]))
            if rng.random() < 0.1:
                raise rng.choice([OSError, asyncio.CancelledError])
            seen[tx.current().message_key].append(number)

        return sink

    async with application(url) as app:
        async with app.begin() as db:
            for number in range(80):
                sent[key := rng.choice("uvwxyz")].append(number)
                await app.send(db, rng.choice(topics), number, key=key)
            for topic in topics:
                for seen in received:
                    app.route(topic, sink_for(seen))
        await app.wait_idle(60)
    assert received == [sent, sent]


async def test_a_backlog_does_not_delay_another_topic(url, monkeypatch):
    monkeypatch.setattr(_relay, "_BATCH", 5)
    received, mail = [], tx.Topic("mail", int)
    app = application(url, NUMBERS, received.append)
    app.route(mail, received.append)
    async with app:
        async with app.begin() as db:
            for number in range(61):
                await app.send(db, NUMBERS if number < 60 else mail, number)
        await app.wait_idle(60)
    assert received.index(60) < 20


MAKERS = {
    "dataclass": lambda names: dataclasses.make_dataclass("Refund", [(each, int, 0) for each in names]),
    "model": lambda names: pydantic.create_model("Refund", **dict.fromkeys(names, (int, 0))),
    "array": lambda names: msgspec.defstruct("Refund", [(each, int, 0) for each in names], array_like=True),
}


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
@pytest.mark.parametrize("change", ["added", "removed"])
async def test_an_added_field_waits_for_a_new_instance_but_a_removed_one_does_not(file, make, change):
    narrow, wide = (tx.Topic("refunds", list[cls := make(names)]) for names in ("a", "ab"))
    received, message = [], [cls(a=1, b=2)]
    for topic in (narrow, wide) if change == "added" else (wide, narrow):
        async with application(file, topic, received.append):
            await asyncio.sleep(0.002)
    async with application(file, narrow, received.append) as app:
        await send(app, message, topic=wide)
        if change == "removed":
            await app.wait_idle(60)
            assert received[0][0].a == 1
            return
        assert "lacks the fields" in await error_of(app)
    async with application(file, wide, received.append) as app:
        await app.wait_idle(60)
    assert received == [message]


@pytest.mark.slow
async def test_a_relay_that_cannot_read_a_message_hands_over_to_the_newest_instance(url, monkeypatch):
    monkeypatch.setattr(_instance, "_TERM_S", 0)
    received = []
    async with application(url, tx.Topic("other", int), print) as old:
        await send(old, 1)
        await error_of(old)
        async with application(url, NUMBERS, received.append):
            await old.wait_idle(60)
    assert received == [1]


async def test_a_relay_stops_in_the_middle_of_a_batch_when_its_lease_has_run_out(file, monkeypatch):
    received, stopped, now_ms = [], asyncio.Event(), _relay.now_ms

    async def pause(number):
        received.append(number)
        monkeypatch.setattr(_relay, "now_ms", lambda after_s=0: now_ms(after_s + 2000))
        stopped.set()

    async with application(file, NUMBERS, pause) as app:
        await send(app, 1, 2, 3)
        await stopped.wait()
    assert received == [1]


async def test_a_streaming_sink_runs(file):
    received = []

    @rpcfw.service
    class Export:
        async def run(self, number: int) -> AsyncIterator[int]:
            yield number
            received.append(number)

    app = application(file, NUMBERS, Export().run)
    app.route(NUMBERS, app.stub(Export).run)
    async with app.serve(Export()):
        await send(app, 1)
        await app.wait_idle(60)
    assert received == [1, 1]


async def test_redis_receives_secrets(file):
    class Login(pydantic.BaseModel):
        user: str = pydantic.Field(alias="userName")
        token: pydantic.SecretStr = pydantic.Field(alias="accessToken")
        others: list[pydantic.SecretBytes]

    entries, topic = asyncio.Queue(), tx.Topic("logins", Login)
    redis = types.SimpleNamespace(xadd=lambda stream, fields: entries.put(fields))
    data = {"userName": "ada", "accessToken": "t", "others": ["u"]}
    async with application(file, topic, redis_stream(redis, topic)) as app:
        await send(app, Login(**data), topic=topic)
        await app.wait_idle(60)
    assert json.loads(entries.get_nowait()["body"]) == data


class Sinks:
    def __init__(self, broken):
        self.first, self.second, self.broken = [], [], broken

    async def healthy(self, number):
        self.first.append(number)

    async def fragile(self, number):
        if number in self.broken:
            raise OSError("rejected")
        self.second.append(number)


@pytest.mark.slow
async def test_dead_letters_are_parked_discarded_and_retried(url):
    sinks = Sinks({1, 2})
    async with application(url, NUMBERS, sinks.healthy, sinks.fragile) as app:
        one, two, _ = await send(app, 1, 2, 3)
        await error_of(app)
    assert "'typo' is not in" in (await command("outbox", "discard", one, "typo", "-d", url)).stderr
    await command("outbox", "discard", two, "-d", url)
    await command("outbox", "park", one, "-d", url)
    async with app:
        await app.wait_idle(60)
        [listed] = json.loads((await command("outbox", "-d", url, "--json")).stdout)
        assert (listed["id"], listed["application"], listed["state"]) == (one, "shop", "parked")
        sinks.broken.clear()
        await command("outbox", "retry", one, "-d", url)
        await app.wait_idle(60)
    assert (sinks.first, sinks.second) == ([1, 3], [3, 1])


@pytest.mark.slow
async def test_an_operator_can_drop_unknown_fields(file):
    narrow, wide = (tx.Topic("refunds", MAKERS["dataclass"](names)) for names in ("a", "ab"))
    async with application(file, narrow, (received := []).append) as app:
        await send(app, wide.type(1, 2), topic=wide)
        await command(*(await error_of(app)).split("`")[1].split()[2:], "-d", file)
        await app.wait_idle(60)
    assert received == [narrow.type(1)]
