"""The outbox, its sinks and the inbox."""

import asyncio
import contextlib
import hashlib
import itertools

import msgspec
import pytest
from redis.asyncio import Redis
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions.redis import redis_stream
from tests.registry.servers import Redis as RedisServer
from tests.registry.servers import owned
from tests.transactions.shop import App, Order, eventually

NUMBERS = tx.Topic("numbers", int)


async def send(app, value, key=None, topic=NUMBERS):
    async with app.transactions.begin() as db:
        return await app.transactions.send(db, topic, value, key=key)


async def drained(app, left=0):
    async def check():
        return await app.value("SELECT COUNT(*) FROM rpcfw_outbox") == left

    await eventually(check)


async def test_order_is_kept_for_each_key_while_another_key_fails(url, tmp_path):
    app, received, failures = App(url, tmp_path), [], {3}

    async def sink(value):
        if value == 100 or value in failures:
            failures.discard(value)
            raise OSError("rejected")
        received.append(value)

    app.transactions.route(NUMBERS, sink)
    async with app:
        await send(app, 100, "blocked")
        for value in range(10):
            await send(app, value, "a")
        await send(app, 101, "blocked")
        with contextlib.suppress(KeyError):
            async with app.transactions.begin() as db:
                await app.transactions.send(db, NUMBERS, -1)
                raise KeyError
        await drained(app, left=2)
        assert received == [*range(10)]
        assert await app.value("SELECT MAX(error) FROM rpcfw_outbox") in ("OSError: rejected", "")


@pytest.mark.slow
async def test_hung_sink_does_not_block_other_keys(tmp_path):
    app, received = App(f"sqlite:///{tmp_path}/test.db", tmp_path), asyncio.Queue()
    app.transactions.route(NUMBERS, lambda value: received.put(value) if value else asyncio.Event().wait())
    async with app:
        await send(app, 0, "a")
        await send(app, 1, "a")
        await send(app, 2, "b")
        await drained(app, left=2)
        await send(app, 3, "b")
        assert [await received.get(), await received.get()] == [2, 3]


async def test_unknown_topic_waits_and_the_inbox_applies_it_once(url, tmp_path):
    async with App(url, tmp_path) as app:
        await send(app, 5)
        assert "has no route" in await eventually(lambda: app.value("SELECT error FROM rpcfw_outbox"))
    app, failures = App(url, tmp_path), [OSError()]

    async def fail_once(_):
        if failures:
            raise failures.pop()

    for sink in (app.stub.deposit, fail_once):
        app.transactions.route(NUMBERS, sink)
    async with app:
        await drained(app)
        assert await app.value() == 105


async def test_is_new_commits_with_the_session(url, tmp_path):
    async with App(url, tmp_path) as app:
        found = []
        for fails in (True, False, False):
            with contextlib.suppress(KeyError):
                async with app.transactions.begin() as db:
                    found.append(await app.transactions.is_new(db, "1-0"))
                    if fails:
                        raise KeyError
        assert found == [True, True, False]
        with pytest.raises(ValueError, match="does not match the topic 'numbers'"):
            await send(app, "five")


async def is_new(app, id):
    async with app.transactions.begin() as db:
        return await app.transactions.is_new(db, id, consumer="reports")


async def test_a_message_id_is_the_same_as_text_and_as_bytes(url, tmp_path):
    forms = [bytes.decode, bytes, bytearray, memoryview]
    async with App(url, tmp_path) as app:
        for number, pair in enumerate(itertools.product(forms, forms)):
            assert [await is_new(app, form(f"é-{number}".encode())) for form in pair] == [True, False], pair
        for binary in (b"\xff", b"\xfe", b"\0", b"\0\0"):
            assert [await is_new(app, binary), await is_new(app, binary)] == [True, False], binary


async def test_a_message_id_in_bytes_has_the_key_of_release_0_3(file, tmp_path):
    async with App(file, tmp_path) as app:
        key = hashlib.sha256(msgspec.msgpack.encode((f"{app.transactions.name}/reports", b"1-0"))).hexdigest()
        assert await is_new(app, b"1-0")
        async with app.transactions.begin() as db:
            await db.execute(text("DELETE FROM rpcfw_steps WHERE id <> :key"), {"key": key})
        assert not await is_new(app, b"1-0")


async def test_a_missing_message_id_is_rejected(file, tmp_path):
    async with App(file, tmp_path) as app:
        for id, error in [(None, TypeError), (7, TypeError), ("", ValueError), (b"", ValueError)]:
            with pytest.raises(error, match=f"message_id .*{id!r}"):
                await is_new(app, id)


@pytest.mark.integration
async def test_redis_stream(tmp_path):
    app, topic = App(f"sqlite:///{tmp_path}/test.db", tmp_path), tx.Topic("orders", Order)
    with owned(RedisServer()) as server:
        await server.start()
        async with Redis(host="127.0.0.1", port=server.port, decode_responses=True) as redis:
            app.transactions.route(topic, redis_stream(redis, topic))
            async with app:
                id = await send(app, Order(cents=3), "ada", topic)
                await drained(app)
            [(_, fields)] = await redis.xrange("orders")
    assert fields == {"id": id, "topic": "orders", "key": "ada", "body": '{"cents":3}'}


@pytest.mark.parametrize("has_ids", [False, True])
async def test_second_call_of_an_inbox_method_needs_its_own_id(tmp_path, has_ids):
    app = App(f"sqlite:///{tmp_path}/test.db", tmp_path)

    async def sink(cents):
        for part in "ab":
            metadata = {"message-id": tx.current().id + part} if has_ids else {}
            await rpcfw.with_options(app.stub, metadata=metadata).deposit(cents)

    app.transactions.route(NUMBERS, sink)
    async with app:
        await send(app, 5)
        if has_ids:
            await drained(app)
        else:
            assert "second call" in await eventually(lambda: app.value("SELECT error FROM rpcfw_outbox"))
        assert await app.value() == (110 if has_ids else 105)
