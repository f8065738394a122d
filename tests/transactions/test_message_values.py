"""A sink receives the message that was sent, or `send` rejects it."""

import dataclasses
import uuid
from collections.abc import Iterable

import pytest
from pydantic import BaseModel, create_model
from sqlalchemy import text

from rpcfw import transactions as tx
from rpcfw._core.codec import plan_of
from tests.transactions.test_relay import application, error_of, send, sender
from tests.values.test_request_rules import CLOSED, Cleanup, Event, OpenCleanup


class Deposit(BaseModel):
    cents: int


class Withdrawal(BaseModel):
    cents: int


class Entry(BaseModel):
    change: Deposit | Withdrawal


class Batch(BaseModel):
    changes: Iterable[Deposit | Withdrawal]


@dataclasses.dataclass
class Lookup:
    key: str | uuid.UUID


WITHDRAWAL = Entry(change=Withdrawal(cents=5))


async def delivered(url, declared, *messages):
    received, topic = [], tx.Topic("changes", declared)
    async with application(url, topic, received.append) as app:
        await send(app, *messages, topic=topic)
        await app.wait_idle(30)
    return received


async def test_the_member_of_an_untagged_union_is_kept(file):
    messages = [[WITHDRAWAL], [Entry(change=Deposit(cents=5))], [Entry(change=Deposit(cents=1)), WITHDRAWAL]]
    assert await delivered(file, list[Entry], *messages) == messages


async def test_two_members_do_not_swap(file):
    class Transfer(BaseModel):
        source: Deposit | Withdrawal
        target: Withdrawal | Deposit

    message = Transfer(source=Withdrawal(cents=5), target=Deposit(cents=5))
    assert await delivered(file, Transfer, message) == [message]


async def test_text_and_uuids_keep_their_classes(file):
    key = uuid.UUID(int=7)
    messages = [Lookup(key), Lookup(str(key)), Lookup("$member")]
    assert await delivered(file, Lookup, *messages) == messages


async def test_an_iterable_of_members_keeps_its_items(file):
    changes = [Deposit(cents=1), Withdrawal(cents=2)]
    (batch,) = await delivered(file, Batch, Batch(changes=iter(changes)))
    assert list(batch.changes) == changes


async def test_a_set_of_named_members_is_delivered(file):
    fields = {"Paid": "cents", "Refunded": "cents", "Noted": "line"}
    classes = {
        name: create_model(name, __config__={"frozen": True}, **{key: int}) for name, key in fields.items()
    }
    paid, refunded, noted = classes.values()
    messages = [
        frozenset(cls(**{fields[name]: number + step}) for name, cls in classes.items() for step in (0, 100))
        for number in range(20)
    ]
    assert await delivered(file, frozenset[paid | refunded | noted], *messages) == messages


async def test_a_member_is_only_named_if_it_would_change(file):
    deposit = Entry(change=Deposit(cents=5))
    async with sender(file) as app:
        await send(app, deposit, WITHDRAWAL, topic=tx.Topic("changes", Entry))
        async with app.begin() as db:
            bodies = list(await db.scalars(text("SELECT body FROM rpcfw_outbox ORDER BY number")))
    assert bodies == [plan_of(Entry, names_members=False).encode(deposit), plan_of(Entry).encode(WITHDRAWAL)]


async def test_a_new_field_of_a_named_member_is_not_dropped(file):
    newer = create_model("Withdrawal", cents=int, fee=(int, 0))
    entry = create_model("Entry", change=create_model("Deposit", cents=int, fee=(int, 0)) | newer)
    received = []
    async with application(file, tx.Topic("changes", Entry), received.append) as app:
        await send(app, WITHDRAWAL, topic=tx.Topic("changes", Entry))
        await app.wait_idle(30)
        await send(app, entry(change=newer(cents=5, fee=1)), topic=tx.Topic("changes", entry))
        assert "Withdrawal.fee" in await error_of(app)
    assert received == [WITHDRAWAL]


async def test_a_closed_class_rejects_an_unknown_key(file):
    async with sender(file) as app:
        for declared, message in CLOSED:
            with pytest.raises(ValueError, match=r"(?s)does not match the topic.*dryrun"):
                await send(app, message, topic=tx.Topic("jobs", declared))


@pytest.mark.parametrize(
    ("declared", "message", "expected"),
    [
        (Cleanup, {"table": "a"}, Cleanup(table="a")),
        (Cleanup, create_model("Row", table=str, owner=str)(table="a", owner="b"), Cleanup(table="a")),
        (OpenCleanup, {"table": "a", "owner": "b"}, OpenCleanup("a")),
        (Event, {"user": {"id": 1}}, Event(uid=1)),
    ],
)
async def test_a_message_that_its_class_accepts_is_converted(file, declared, message, expected):
    assert await delivered(file, declared, message) == [expected]
