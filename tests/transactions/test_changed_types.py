"""A follow-up, a duplicate or a message waits if a changed class would alter or drop one of its stored values."""

import collections
import dataclasses
import enum
import json
import re
import uuid
from typing import NamedTuple, NotRequired

import msgspec
import pydantic
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from typing_extensions import TypedDict

import rpcfw
from rpcfw import transactions as tx
from rpcfw.transactions import _instance, _relay
from rpcfw.transactions._held import held_steps
from rpcfw.transactions._log import request
from rpcfw.transactions._outbox import _body_of, change_messages
from rpcfw.transactions._store import new_id
from rpcfw.transactions.coordinator.machine import Resume
from tests.core.test_stored_types import narrowed_field, narrowed_union
from tests.transactions.shop import SESSION, App, eventually
from tests.transactions.test_command import command
from tests.transactions.test_relay import application, error_of, send, sender

pytestmark = pytest.mark.scenarios


class Old(pydantic.BaseModel):
    count: int = 1


class Renamed(pydantic.BaseModel):
    units: int = 1


class Both(Old, Renamed): ...


class Carried(Renamed):
    __former_fields__ = ("count",)

    @pydantic.model_validator(mode="before")
    @classmethod
    def from_old_name(cls, data):
        return {"units": data["count"]} if "count" in data else data


class SameStoredName(msgspec.Struct):
    units: int = msgspec.field(default=1, name="count")


class Aliased(pydantic.BaseModel):
    units: int = pydantic.Field(1, alias="count")


class Required(pydantic.BaseModel):
    units: int


class Transfer(NamedTuple):
    payer: str
    payee: str


class Reordered(NamedTuple):
    payee: str
    payer: str


def model(extra="ignore", **fields):
    return pydantic.create_model("Line", __config__={"extra": extra}, **fields)


def sparse(*fields):
    return msgspec.defstruct("Line", fields, omit_defaults=True)


def wallet(members, start=1):
    return enum.Enum("Wallet", members, start=start)


WALLET, INSERTED = wallet("CASH CARD"), wallet("CASH BONUS CARD")
MOVES = {
    "member": (WALLET.CARD, INSERTED, "Wallet.CARD"),
    "unknown number": (WALLET.CARD, wallet("CARD CASH", start=5), "Wallet.CASH"),
    "field": (Transfer("ada", "bob"), Reordered, "Reordered.payer"),
}
"""A stored value, its class after a deploy, and a part of the error."""
WAYS_OUT = [
    (Renamed, Both(count=5)),
    (Renamed, Carried(units=5)),
    (Aliased, SameStoredName(units=5)),
    (Required, Carried(units=5)),
]
"""A class that would drop `Old.count`, and the value that a repaired one receives."""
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
    "other type": (sparse(("count", int, 1)), sparse(("units", str, ""))),
    "array": (
        msgspec.defstruct("Line", [("note", int, 0), ("count", int, 1)], array_like=True),
        msgspec.defstruct("Line", [("note", int, 0)], array_like=True),
    ),
    "extra": (model("allow", count=(int, 1)), model("allow", units=(int, 1))),
}


class WithDefaults(Old):
    currency: str = "EUR"
    tags: list[str] = pydantic.Field(default_factory=list)
    limits: Renamed = pydantic.Field(default_factory=Renamed)


class WithId(Old):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


def follow_advice(error, monkeypatch):
    """Set the environment variable that an error names."""
    monkeypatch.setenv(*re.search(r"(RPCFW_FORMER_FIELDS)=([\w.,]*\w)", error).groups())


# ------------------------------------------------------------------------------------------------------- steps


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


async def leave_unfinished(url, folder, line, cls=None, id="order"):
    """Store a step whose compensation has yet to run."""
    cls = cls or type(line)
    async with App(url, folder, stock(cls, cls, fail)) as app, app.aborted(id=id):
        await app.stub.take(line, line)


async def compensation_error(url, folder, Line, Result):
    """Return the error with which the compensation gets stuck."""
    received = []
    async with App(url, folder, stock(Line, Result, received.append), retry_s=0.01) as app:
        error = (await app.wait("order")).error
    assert received == []
    return error


async def resume(url):
    async with sender(url) as app:
        if (status := await app.status("order")).is_stuck:
            await request(app._store, status, Resume())


async def compensated(url, folder, cls):
    """Return the arguments and results that the compensations receive, after resuming a stuck saga."""
    received = []
    await resume(url)
    async with App(url, folder, stock(cls, cls, received.append)) as app:
        await app.transactions.wait_idle(60)
    return received


@pytest.mark.slow_cases
@pytest.mark.parametrize("place", ["argument", "result"])
@pytest.mark.parametrize(("value", "moved", "name"), MOVES.values(), ids=MOVES)
async def test_a_compensation_waits_for_the_version_with_its_numbers(
    file, tmp_path, value, moved, name, place
):
    await leave_unfinished(file, tmp_path, value)
    types = (moved, type(value)) if place == "argument" else (type(value), moved)
    error = await compensation_error(file, tmp_path, *types)
    assert name in error
    assert "run the version that stored this step until its transaction has finished" in error
    assert await compensated(file, tmp_path, type(value)) == [(value, value)]


async def test_a_compensation_gets_a_renamed_member_of_a_longer_enum(url, tmp_path):
    longer = wallet("CASH CREDIT_CARD BONUS")
    await leave_unfinished(url, tmp_path, WALLET.CARD)
    assert await compensated(url, tmp_path, longer) == [(longer.CREDIT_CARD, longer.CREDIT_CARD)]


@pytest.mark.slow_cases
@pytest.mark.parametrize("place", ["argument", "result"])
@pytest.mark.parametrize(("cls", "expected"), WAYS_OUT)
async def test_a_compensation_waits_until_it_can_get_the_stored_value(file, tmp_path, cls, expected, place):
    await leave_unfinished(file, tmp_path, Old(count=5))
    types = (cls, Old) if place == "argument" else (Old, cls)
    error = await compensation_error(file, tmp_path, *types)
    assert f"RPCFW_FORMER_FIELDS={cls.__name__}.count" in error
    assert "__former_fields__" in error
    assert await compensated(file, tmp_path, type(expected)) == [(expected, expected)]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("old", "new"), REMOVALS.values(), ids=REMOVALS)
async def test_a_compensation_waits_until_the_operator_drops_a_field(file, tmp_path, monkeypatch, old, new):
    await leave_unfinished(file, tmp_path, old(count=5), old)
    follow_advice(await compensation_error(file, tmp_path, new, new), monkeypatch)
    kept = {"count": 5} if new is REMOVALS["extra"][1] else {}
    assert await compensated(file, tmp_path, new) == [(new(**kept), new(**kept))]


async def test_only_the_saga_that_used_a_new_field_waits_after_a_rollback(file, tmp_path):
    used = {
        "order": WithDefaults(tags=["gift"]),
        "nested": WithDefaults(limits=Renamed(units=2)),
        "generated": WithId(),
    }
    for id, line in {**used, "unused": WithDefaults(count=5)}.items():
        await leave_unfinished(file, tmp_path, line, id=id)
    async with App(file, tmp_path, stock(Old, Old, (received := []).append), retry_s=0.01) as app:
        assert (await app.wait("unused")).is_finished
        for id, field in zip(used, ("tags", "limits", "id"), strict=True):
            assert f"Old.{field}" in (await app.wait(id)).error
    assert received == [(Old(count=5), Old(count=5))]


async def test_a_compensation_ignores_a_change_in_an_argument_that_it_does_not_take(file, tmp_path):
    @rpcfw.service("Stock")
    class Stock:
        @tx.step(external=True)
        async def take(self, line: Old, unused: Renamed) -> Renamed: ...

        @tx.compensate(take)
        async def put_back(self, line: Old) -> None:
            received.append(line)

    received = []
    await leave_unfinished(file, tmp_path, Old(count=5))
    async with App(file, tmp_path, Stock()) as app:
        await app.wait("order")
    assert received == [Old(count=5)]


def with_limit(default):
    return dataclasses.make_dataclass("Line", [("count", int), ("limit", int, default)])


async def test_a_compensation_gets_the_default_that_a_result_had(file, tmp_path):
    five, seven = with_limit(5), with_limit(7)

    @rpcfw.service("Stock")
    class Stock:
        @tx.step(external=True)
        async def take(self, line: five, unused: five) -> five:
            return msgspec.convert({"count": 1}, five)

        @tx.compensate(take)
        async def put_back(self) -> None:
            raise OSError

    async with App(file, tmp_path, Stock()) as app, app.aborted(id="order"):
        await app.stub.take(five(1), five(1))
    async with App(file, tmp_path, stock(seven, seven, (received := []).append), retry_s=0.01) as app:
        await app.wait("order")
    assert received == [(seven(1, 5), seven(1, 5))]


def test_a_message_is_stored_with_the_defaults_that_a_caller_omitted():
    five = with_limit(5)
    body = _body_of(five, msgspec.convert({"count": 1}, five))
    assert msgspec.msgpack.decode(body) == {"count": 1, "limit": 5}


FIELD_LISTS = b'Stock/take\n{"line": [["count"]], "unused": [["count"]], "return": [["count"]]}'


@pytest.mark.slow_cases
@pytest.mark.parametrize("method", [FIELD_LISTS, b"Stock/take", None], ids=["field lists", "path", "empty"])
async def test_a_step_without_layouts_keeps_its_fields(file, tmp_path, method):
    await leave_unfinished(file, tmp_path, Old(count=5))
    async with sender(file) as app, app.begin() as db:
        await db.execute(text("UPDATE rpcfw_steps SET method = :method"), {"method": method})
    assert "Renamed.count" in await compensation_error(file, tmp_path, Renamed, Renamed)
    assert await compensated(file, tmp_path, Carried) == [(Carried(units=5), Carried(units=5))]


async def test_the_method_of_a_step_is_its_path_and_a_json_object_without_field_lists(file, tmp_path):
    await leave_unfinished(file, tmp_path, WithDefaults())
    async with sender(file) as app, app.begin() as db:
        path, line = (await db.scalar(text("SELECT method FROM rpcfw_steps"))).decode().split("\n")
    assert (path, [*json.loads(line)]) == ("Stock/take", [":layouts"])


def hotel(Value, receive):
    @rpcfw.service("Hotel")
    class Hotel:
        @tx.reservation(external=True)
        async def hold(self, value: Value) -> Value:
            return value

        @tx.confirm(hold)
        async def book(self, value: Value) -> None:
            receive(value)

        @tx.cancel(hold)
        async def release(self) -> None: ...

        @tx.after_commit()
        async def mail(self, value: Value) -> None:
            receive(value)

    return Hotel()


CHANGES = {
    "number": (WALLET.CARD, INSERTED, "Wallet.CARD"),
    "field": (Old(count=5), Renamed, "Renamed.count"),
}


@pytest.mark.slow_cases
@pytest.mark.parametrize("step", ["hold", "mail"])
@pytest.mark.parametrize(("value", "changed", "name"), CHANGES.values(), ids=CHANGES)
async def test_the_follow_up_of_a_committed_saga_waits(file, tmp_path, value, changed, name, step):
    received = []
    async with App(file, tmp_path, hotel(type(value), fail)) as app, app.saga(id="order"):
        await getattr(app.stub, step)(value)
    async with App(file, tmp_path, hotel(changed, received.append), retry_s=0.01) as app:
        assert name in (await app.wait("order")).error
    await resume(file)
    async with App(file, tmp_path, hotel(type(value), received.append)) as app:
        await app.transactions.wait_idle(60)
    assert received == [value]


async def hold(url, folder, value, metadata):
    """Call a step with given IDs, as a retry does."""
    service = hotel(type(value), fail)
    async with App(url, folder, service) as app, rpcfw.connect(app.address) as client:
        stub = rpcfw.with_options(client.stub(type(service)), metadata=metadata)
        return await stub.hold(value)


@pytest.mark.parametrize(
    ("value", "again", "name"),
    [(WALLET.CARD, INSERTED.CARD, "Wallet.CARD"), (Old(count=5), Renamed(units=5), "Renamed.count")],
    ids=["number", "field"],
)
async def test_a_repeated_step_does_not_get_a_changed_result(file, tmp_path, caplog, value, again, name):
    ids = {"saga-id": "order", "saga-step": f"reservation {new_id()}"}
    await hold(file, tmp_path, value, ids)
    with pytest.raises(rpcfw.RpcError):
        await hold(file, tmp_path, again, ids)
    assert name in caplog.text
    assert await hold(file, tmp_path, value, ids) == value


def counter(result):
    @rpcfw.service("Counter")
    class Counter:
        @tx.inbox()
        async def note(self, db: AsyncSession = SESSION) -> type(result):
            return result

    return Counter()


async def deliver_once_more(url, folder, result):
    """Send the same message to an inbox method that returns `result`, and return the reply."""
    async with App(url, folder, counter(result)) as app:
        return await rpcfw.with_options(app.stub, metadata={"message-id": "1"}).note()


async def test_a_repeated_message_does_not_get_another_member_as_its_result(file, tmp_path, caplog):
    await deliver_once_more(file, tmp_path, WALLET.CARD)
    with pytest.raises(rpcfw.RpcError):
        await deliver_once_more(file, tmp_path, INSERTED.CARD)
    assert "Wallet.CARD" in caplog.text
    assert "run the version that stored this result" in caplog.text
    assert await deliver_once_more(file, tmp_path, WALLET.CASH) is WALLET.CARD


async def test_a_repeated_message_is_acknowledged_although_its_result_has_lost_a_field(file, tmp_path):
    await deliver_once_more(file, tmp_path, Both(count=5, units=7))
    assert await deliver_once_more(file, tmp_path, Old(count=6)) == Old(count=5)


# ---------------------------------------------------------------------------------------------------- messages


async def leave_waiting(url, message, cls=None, key="key"):
    async with sender(url) as app:
        [id] = await send(app, message, topic=tx.Topic("sold", cls or type(message)), key=key)
    return id


async def delivery_error(url, cls):
    async with application(url, tx.Topic("sold", cls), (received := []).append) as app:
        error = await error_of(app)
    assert received == []
    return error


async def delivered(url, cls):
    async with application(url, tx.Topic("sold", cls), (received := []).append) as app:
        await app.wait_idle(60)
    return received


@pytest.mark.parametrize(("value", "moved", "name"), MOVES.values(), ids=MOVES)
async def test_a_message_waits_for_the_version_with_its_numbers(url, value, moved, name):
    await leave_waiting(url, value)
    error = await delivery_error(url, moved)
    assert name in error
    assert "run the version that stored this message until it is delivered" in error
    assert await delivered(url, type(value)) == [value]


@pytest.mark.slow
async def test_the_messages_of_two_numberings_arrive_in_order_if_both_versions_run(file, monkeypatch):
    monkeypatch.setattr(_instance, "_TERM_S", 0)
    monkeypatch.setattr(_relay, "_pause_s", lambda row: 0.1)
    sent, received = [WALLET.CARD, INSERTED.CARD, WALLET.CASH, INSERTED.BONUS], []
    for message in sent:
        await leave_waiting(file, message)
    async with application(file, tx.Topic("sold", INSERTED), received.append) as app:
        await error_of(app)
        async with application(file, tx.Topic("sold", WALLET), received.append):
            await app.wait_idle(120)
    assert received == sent


async def test_dropping_fields_does_not_deliver_another_member(file):
    id = await leave_waiting(file, WALLET.CARD)
    async with sender(file) as app:
        await change_messages(app._store, "retry", [id], may_drop=True)
    assert "Wallet.CARD" in await delivery_error(file, INSERTED)


@pytest.mark.parametrize("has_layouts", [True, False])
@pytest.mark.parametrize(("cls", "expected"), WAYS_OUT)
async def test_a_message_waits_until_it_can_keep_its_value(file, cls, expected, has_layouts):
    await leave_waiting(file, Old(count=5))
    if not has_layouts:
        async with sender(file) as app, app.begin() as db:
            await db.execute(text("UPDATE rpcfw_outbox SET layouts = NULL"))
    error = await delivery_error(file, cls)
    assert f"RPCFW_FORMER_FIELDS={cls.__name__}.count" in error
    assert "__former_fields__" in error
    assert await delivered(file, type(expected)) == [expected]


@pytest.mark.parametrize(("old", "new"), REMOVALS.values(), ids=REMOVALS)
async def test_a_message_waits_until_the_operator_drops_a_field(file, monkeypatch, old, new):
    await leave_waiting(file, old(count=5), old)
    follow_advice(await delivery_error(file, new), monkeypatch)
    kept = {"count": 5} if new is REMOVALS["extra"][1] else {}
    assert await delivered(file, new) == [new(**kept)]


@pytest.mark.slow
async def test_the_command_in_the_error_drops_the_fields_that_it_names_from_one_message(file):
    message = WithDefaults(count=5, currency="USD", tags=["gift"])
    await leave_waiting(file, message)
    error = await delivery_error(file, Old)
    assert error.endswith("without Old.currency and Old.tags")
    await leave_waiting(file, message, key="other")
    await command(*re.search("`rpcfw transactions (.*)`", error)[1].split(), "-d", file)
    async with application(file, tx.Topic("sold", Old), (received := []).append) as app:
        await eventually(lambda: only_waiting_key(app, "other"))
    assert received == [Old(count=5)]


async def only_waiting_key(app, key):
    """Return whether all messages have been delivered, except for those with a key, which have failed."""
    async with app.begin() as db:
        rows = await db.execute(text("SELECT message_key, MAX(error) <> '' FROM rpcfw_outbox GROUP BY 1"))
        return rows.all() == [(key, True)]


@pytest.mark.parametrize("used", [WithDefaults(tags=["gift"]), WithId()], ids=["changed", "generated"])
async def test_only_the_key_that_used_a_new_field_waits_after_a_rollback(url, used):
    await leave_waiting(url, used)
    await leave_waiting(url, Old(count=2))
    await leave_waiting(url, WithDefaults(count=3), key="other")
    async with application(url, tx.Topic("sold", Old), (received := []).append) as app:
        await eventually(lambda: only_waiting_key(app, "key"))
    assert received == [Old(count=3)]
    first, second = await delivered(url, type(used))
    assert (first, second.count) == (used, 2)


async def test_a_field_is_not_lost_if_one_route_has_it(file):
    await leave_waiting(file, Both(count=5, units=7))
    app = application(file, tx.Topic("sold", Old), (received := []).append)
    app.route(tx.Topic("sold", Renamed), received.append)
    async with app:
        await app.wait_idle(60)
    assert received == [Old(count=5), Renamed(units=7)]


async def test_the_numbers_of_every_route_count(file):
    await leave_waiting(file, WALLET.CARD)
    app = application(file, tx.Topic("sold", WALLET), (received := []).append)
    app.route(tx.Topic("sold", INSERTED), received.append)
    async with app:
        assert "Wallet.CARD" in await error_of(app)
    assert received == []


async def test_the_rows_of_topic_types_are_kept_and_not_listed(file, tmp_path):
    row = f"""INSERT INTO rpcfw_steps (id, format, transaction_id, state, busy_until, result, metadata, delete_at)
        VALUES ('topic-fields', 1, 'topic', 'type', 1, X'31', X'9191A5636F756E74', {1 << 62})"""
    async with App(file, tmp_path) as app:
        async with app.transactions.begin() as db:
            await db.execute(text(row))
        await app.transactions._instance.log.prune(0)
        assert await held_steps(app.store) == []
        assert await app.value("SELECT id FROM rpcfw_steps") == "topic-fields"


async def test_the_error_for_a_shortened_named_tuple_does_not_offer_to_drop_its_field(file):
    longer, shorter = (collections.namedtuple("Transfer", names) for names in ("payer fee", "payer"))
    await leave_waiting(file, longer("ada", 5))
    error = await delivery_error(file, shorter)
    assert "run a version that has the field" in error
    assert "--drop-unknown-fields" not in error


async def test_a_step_and_a_message_wait_if_a_union_has_become_one_of_its_classes(file, tmp_path):
    old, narrowed = narrowed_union()
    _, gift = old.model_fields["pay"].annotation.__args__
    order = old(pay=gift(cents=5), gifts=[])
    await leave_unfinished(file, tmp_path, order)
    assert "was stored in a union" in await compensation_error(file, tmp_path, narrowed, old)
    await leave_waiting(file, order)
    assert "was stored in a union" in await delivery_error(file, narrowed)


async def test_a_step_and_a_message_wait_if_a_field_has_a_smaller_class(file, tmp_path):
    customer, narrowed = narrowed_field()
    await leave_unfinished(file, tmp_path, customer)
    assert "Address has no field 'vat'" in await compensation_error(file, tmp_path, narrowed, type(customer))
    await leave_waiting(file, customer)
    assert "Address has no field 'vat'" in await delivery_error(file, narrowed)
