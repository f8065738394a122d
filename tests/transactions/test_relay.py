"""Messages arrive whole and in order, whatever the sinks, the other topics and the other instances do."""

import asyncio
import collections
import contextlib
import dataclasses
import json
import random
import types
from collections.abc import AsyncIterator

import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions import _instance, _relay
from rpcfw.transactions._outbox import change_messages
from rpcfw.transactions.redis import redis_stream
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.seed import SEED
from tests.transactions.shop import App, eventually
from tests.transactions.test_command import command

pytestmark = pytest.mark.scenarios

NUMBERS = tx.Topic("numbers", int)


def application(url, topic=NUMBERS, *sinks, lease_s=1000):
    app = tx.Transactions("shop", SqlAlchemyStore(url), lease_s=lease_s)
    for sink in sinks:
        app.route(topic, sink)
    return app


@contextlib.asynccontextmanager
async def sender(url):
    """Yield an application that is not started, so it has no relay that could record an error."""
    await (store := SqlAlchemyStore(url)).open()
    try:
        yield tx.Transactions("shop", store)
    finally:
        await store.close()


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


@pytest.mark.parametrize("backlogs", ["a", "ab"])
async def test_a_backlog_does_not_delay_another_topic(url, monkeypatch, backlogs):
    monkeypatch.setattr(_relay, "_BATCH", 5)
    received, mail = [], tx.Topic("mail", int)
    app, busy = application(url), [tx.Topic(name, int) for name in backlogs]
    for topic in (*busy, mail):
        app.route(topic, received.append)
    async with app:
        async with app.begin() as db:
            for number in range(61):
                await app.send(db, busy[number % len(busy)] if number < 60 else mail, number)
        await app.wait_idle(60)
    assert received.index(60) < 20


async def test_a_message_over_64_kib_arrives_whole_and_in_order(url):
    topic, received = tx.Topic("invoices", bytes), []
    messages = [random.Random(SEED).randbytes(size) for size in (1, 70_000, 2, 200_000)]
    async with application(url, topic, received.append) as app:
        await send(app, *messages, topic=topic)
        await app.wait_idle(60)
    assert received == messages


MAKERS = {
    "dataclass": lambda names: dataclasses.make_dataclass("Refund", [(each, int, 0) for each in names]),
    "model": lambda names: pydantic.create_model("Refund", **dict.fromkeys(names, (int, 0))),
    "array": lambda names: msgspec.defstruct("Refund", [(each, int, 0) for each in names], array_like=True),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
@pytest.mark.parametrize("change", ["added", "removed"])
async def test_a_field_waits_for_an_instance_that_has_it_or_lists_it_as_former(file, make, change):
    narrow, wide = map(make, ("a", "ab"))
    received, message = [], [wide(a=1, b=2)]
    async with application(file, tx.Topic("refunds", list[narrow]), received.append) as app:
        await send(app, message, topic=tx.Topic("refunds", list[wide]))
        assert "Refund.b" in await error_of(app)
    narrow.__former_fields__ = ("b",)
    deployed = wide if change == "added" else narrow
    async with application(file, tx.Topic("refunds", list[deployed]), received.append) as app:
        await app.wait_idle(60)
    assert received == [message if change == "added" else [narrow(a=1)]]


@pytest.mark.parametrize(
    ("before", "after"),
    [(["abc", "a", "ab"], "a"), (["a"], "ac"), (["ab", "a"], "a")],
    ids=["added again", "unrelated deploy", "removed"],
)
async def test_a_field_waits_whatever_versions_ran_before(file, before, after):
    *earlier, sent, relayed = (
        tx.Topic("refunds", MAKERS["dataclass"](each)) for each in (*before, "ab", after)
    )
    for topic in earlier:
        async with application(file, topic, print):
            pass
    async with sender(file) as web:
        await send(web, sent.type(1, 2), topic=sent)
    async with application(file, relayed, print) as app:
        assert "Refund.b" in await error_of(app)


async def test_a_field_can_be_removed_while_another_class_keeps_it(file):
    old, new, sibling = map(MAKERS["dataclass"], ("ab", "a", "ab"))
    new.__former_fields__ = ("b",)
    wide, narrow = (tx.Topic("refunds", tuple[each, sibling]) for each in (old, new))
    async with application(file, narrow, (received := []).append) as app:
        await send(app, (old(1, 2), sibling(3, 4)), topic=wide)
        await app.wait_idle(60)
    assert received == [(new(1), sibling(3, 4))]


async def test_a_new_field_that_distinguishes_the_items_of_a_set_waits(file):
    old, new = (
        dataclasses.make_dataclass("Tag", [(each, int) for each in names], frozen=True)
        for names in ("a", "ab")
    )
    async with application(file, tx.Topic("tags", set[old]), [].append) as app:
        await send(app, {new(1, 1), new(1, 2)}, topic=tx.Topic("tags", set[new]))
        assert "Tag.b" in await error_of(app)


class Cash(msgspec.Struct, tag=True, frozen=True):
    cents: float


class Voucher(msgspec.Struct, tag=True, frozen=True):
    code: int


@pytest.mark.parametrize(
    ("declared", "make"),
    [(frozenset[Cash | Voucher], frozenset), (dict[Cash | Voucher, None], dict.fromkeys)],
)
async def test_unordered_items_and_object_keys_are_not_unknown_fields(file, declared, make):
    received, topic = [], tx.Topic("paid", declared)
    messages = [make([Cash(each), Voucher(each), Cash(each + 500)]) for each in range(60)]
    async with application(file, topic, received.append) as app:
        await send(app, *messages, topic=topic)
        await app.wait_idle(30)
    assert received == messages


def registered(names):
    wire, cls = MAKERS["dataclass"](names), type("Money", (types.SimpleNamespace,), {})
    rpcfw.register_type(
        cls, wire, encode=lambda own: wire(**vars(own)), decode=lambda data: cls(**vars(data))
    )
    return cls


def serialized(names):
    class Labelled(MAKERS["model"](names)):
        @pydantic.model_serializer(mode="wrap")
        def label(self, handler):
            return {**handler(self), "label": "refund"}

    return Labelled


@pytest.mark.parametrize("make", [registered, serialized])
async def test_a_new_field_of_a_type_with_a_custom_encoding_waits(file, make):
    old, new = (tx.Topic("refunds", make(names)) for names in ("a", "ab"))
    async with application(file, old, [].append) as app:
        await send(app, new.type(a=1, b=2), topic=new)
        assert "has no field 'b'" in await error_of(app)


async def test_a_new_field_is_not_mistaken_for_that_of_another_item(file):
    wider = msgspec.defstruct("Cash", [("cents", float), ("code", int)], tag=True)
    both = msgspec.defstruct("Both", [("cents", float), ("code", int)], tag=True)
    old, new = (tx.Topic("paid", tuple[list[cash | both], set[int]]) for cash in (Cash, wider))
    async with application(file, old, [].append) as app:
        await send(app, ([wider(1, 2), both(1, 2)], set()), topic=new)
        assert "Cash.code" in await error_of(app)


async def test_an_error_is_stored_in_any_character_set(url):
    async with application(
        url + "&charset=utf8" * url.startswith("m"), NUMBERS, lambda _: int("\N{FIRE}")
    ) as app:
        await send(app, 1)
        assert r"\U0001f525" in await error_of(app)


async def test_a_new_field_inside_json_text_waits(file):
    narrow, wide = (
        tx.Topic(
            "events", pydantic.create_model("Event", payload=(pydantic.Json[MAKERS["model"](names)], ...))
        )
        for names in ("a", "ab")
    )
    async with application(file, narrow, print) as app:
        await send(app, wide.type(payload='{"a": 1, "b": 2}'), topic=wide)
        assert "Refund.b" in await error_of(app)


async def test_a_key_that_a_serializer_added_to_a_message_without_layouts_must_be_listed(file):
    class Sale(pydantic.BaseModel):
        sku: str

        @pydantic.model_serializer(mode="wrap")
        def tagged(self, handler):
            return {**handler(self), "type": "sale"}

    sale, received = Sale(sku="tea"), []
    async with application(file, tx.Topic("sold", Sale), received.append) as app:
        await send(app, sale.model_dump(), topic=tx.Topic("sold", dict[str, str]))  # as 0.3.0 stores it
        assert "Sale.type" in await error_of(app)
        Sale.__former_fields__ = ("type",)
        await app.wait_idle(60)
    assert received == [sale]


@pytest.mark.slow
@pytest.mark.parametrize("topic", [NUMBERS, tx.Topic("new", int)], ids=["old topic", "new topic"])
async def test_a_slow_sink_during_a_handover_does_not_stop_other_keys(file, monkeypatch, topic):
    monkeypatch.setattr(_relay, "_TIMEOUT_S", 1000)
    received = asyncio.Queue()

    async def sink(number):
        received.put_nowait(number)
        if number == 1:
            await asyncio.Event().wait()

    async with application(file, NUMBERS, sink) as app, asyncio.timeout(60):
        await send(app, 1, key="slow")
        await received.get()
        await send(app, 0, topic=tx.Topic("unrouted", int), key="unreadable")
        await error_of(app)
        async with application(file, topic, sink):
            await app._instance._renew()  # it notices the other instance
            app._instance._relay.term.since = 0
            await app._instance._renew()  # it tries to hand over
            await send(app, 2, topic=topic)
            assert await received.get() == 2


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


async def test_a_second_sink_for_the_same_inbox_is_also_rejected_on_a_retry(file, tmp_path, monkeypatch):
    monkeypatch.setattr(_relay, "_pause_s", lambda row: 0.01)
    app, attempts = App(file, tmp_path), asyncio.Queue()
    app.transactions.route(NUMBERS, lambda cents: app.stub.deposit(-cents))
    app.transactions.route(NUMBERS, lambda cents: attempts.put_nowait(cents) or app.stub.deposit(cents))
    async with app, asyncio.timeout(60):
        await send(app.transactions, 30)
        for _ in range(3):
            await attempts.get()
        assert "message-id" in await error_of(app.transactions)


async def test_an_unnamed_sink_can_call_its_inbox_again_after_a_restart(file, tmp_path):
    def create(last_sink):
        app = App(file, tmp_path)
        app.transactions.route(NUMBERS, lambda cents: app.stub.deposit(-cents))
        app.transactions.route(NUMBERS, last_sink)
        return app

    async with create(lambda cents: cents / 0) as app:
        await send(app.transactions, 30)
        await error_of(app.transactions)
        assert await app.value("SELECT delete_at IS NULL FROM rpcfw_steps WHERE state = 'message'")
    async with create(lambda cents: None) as app:
        await app.transactions.wait_idle(30)
        assert await app.value() == 70


class Login(pydantic.BaseModel):
    user: str = pydantic.Field(alias="userName")
    token: pydantic.SecretStr = pydantic.Field(alias="accessToken")
    others: list[pydantic.SecretBytes]


class Account(pydantic.BaseModel, alias_generator=to_camel):
    user_name: str = ""
    api_key: pydantic.SecretStr
    other_key: pydantic.SecretStr = pydantic.SecretStr("other")
    last_one: str = ""


class Card(pydantic.Secret[str]):
    def _display(self):
        return "****" + self.get_secret_value()[-4:]


class Payment(pydantic.BaseModel):
    card: Card


class Key(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    key: pydantic.SecretBytes


class Wallet(pydantic.BaseModel):
    payment: pydantic.Secret[Payment]


class Role(pydantic.BaseModel, frozen=True):
    name: str


class Invitation(pydantic.BaseModel):
    token: pydantic.SecretStr
    roles: set[Role]


SECRETS = {
    Wallet: {"payment": {"card": "4242424242"}},
    Invitation: {"token": "t", "roles": [{"name": "admin"}]},
    Login: {"userName": "ada", "accessToken": "t", "others": ["u"]},
    Account: {"userName": "ada", "apiKey": "key", "lastOne": "last"},
    Payment: {"card": "4242424242"},
    Key: {"key": "_wCA"},  # these bytes are not UTF-8
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("model", SECRETS)
async def test_redis_receives_secrets(file, model):
    entries, topic = asyncio.Queue(), tx.Topic("secrets", model)
    redis = types.SimpleNamespace(xadd=lambda stream, fields: entries.put(fields))
    async with application(file, topic, redis_stream(redis, topic)) as app:
        await send(app, model.model_validate_json(json.dumps(SECRETS[model])), topic=topic)
        await app.wait_idle(60)
    defaults = {"otherKey": "other"} if model is Account else {}
    assert json.loads(entries.get_nowait()["body"]) == SECRETS[model] | defaults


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


async def test_a_retried_message_does_not_wait_for_the_pause_of_a_later_one(file, monkeypatch):
    monkeypatch.setattr(_relay, "_pause_s", lambda row: 1000)
    sinks = Sinks({2})
    async with sender(file) as web:
        one, _ = await send(web, 1, 2)
        await change_messages(web._store, "park", [one], may_drop=False)
    async with application(file, NUMBERS, sinks.fragile) as app:
        await error_of(app)
        sinks.broken.clear()
        await change_messages(app._store, "retry", [one], may_drop=False)
        await app.wait_idle(60)
    assert sinks.second == [1, 2]


async def test_redis_receives_the_output_of_a_serializer_in_place_of_a_secret(file):
    class Card(pydantic.BaseModel):
        number: pydantic.SecretStr

        @pydantic.field_serializer("number")
        def last_digits(self, number):
            return number.get_secret_value()[-4:]

    entries, topic = asyncio.Queue(), tx.Topic("cards", Card)
    redis = types.SimpleNamespace(xadd=lambda stream, fields: entries.put(fields))
    async with application(file, topic, redis_stream(redis, topic)) as app:
        await send(app, Card(number="12345678"), topic=topic)
        await app.wait_idle(60)
    assert json.loads(entries.get_nowait()["body"]) == {"number": "5678"}


@pytest.mark.parametrize(("age_s", "pause_s"), [(0, 0.1), (20, 5), (3600, 60)])
def test_the_pause_before_a_retry_grows_with_the_age_of_the_message(monkeypatch, age_s, pause_s):
    monkeypatch.setattr(_relay, "now_ms", lambda: age_s * 1000)
    assert _relay._pause_s(types.SimpleNamespace(sent_at=0)) == pause_s


async def test_an_instance_that_does_not_relay_logs_no_error(file, caplog):
    first, second = [], []
    async with application(file, NUMBERS, first.append), application(file, NUMBERS, second.append) as app:
        await send(app, 1)
        await app.wait_idle(60)
    assert (first, second) == ([1], [])
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
