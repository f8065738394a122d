"""SQLAlchemy's commit events, in a step and around `send`."""

import contextlib
import contextvars

import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.transactions.shop import App, Declined, Order, add
from tests.transactions.test_foreign_sessions import sync_engine

SOLD = tx.Topic("sold", int)


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    cents: Mapped[int] = mapped_column(primary_key=True)


def committed_cents(url):
    with sync_engine(url).connect() as connection:
        return connection.scalar(text("SELECT sum(cents) FROM account"))


async def commits(db):
    db.add(Account(cents=5))
    await db.commit()


async def begins_twice(db):
    await db.commit()
    for cents in (2, 3):
        async with db.begin():
            db.add(Account(cents=cents))


async def commits_and_closes(db):
    async with db:
        await commits(db)
        await db.execute(text("SELECT 1"))


async def commits_and_cleans_up(db):
    await commits(db)
    await db.rollback()


async def catches_an_error_in_an_empty_block(db):
    await commits(db)
    with contextlib.suppress(KeyError):
        async with db.begin():
            raise KeyError


async def queries_when_a_transaction_ends(db):
    await commits(db)
    event.listen(
        db.sync_session, "after_transaction_end", lambda each, _: each.scalar(text("SELECT 1")), once=True
    )


async def does_not_commit(db):
    await add(db, 5)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    "body",
    [
        commits,
        begins_twice,
        commits_and_closes,
        commits_and_cleans_up,
        catches_an_error_in_an_empty_block,
        queries_when_a_transaction_ends,
        does_not_commit,
    ],
)
async def test_listeners_of_a_step_only_fire_after_the_real_commit(url, tmp_path, body, fails):
    seen = []

    async def step(db):
        event.listen(db.sync_session, "after_commit", lambda _: seen.append(committed_cents(url)))
        await body(db)
        if fails:
            raise Declined

    async with App(url, tmp_path) as app:
        app.service.hooks["pay"] = step
        with pytest.raises(Declined) if fails else contextlib.nullcontext():
            async with app.saga():
                await app.stub.pay(Order(cents=30))
        assert ({*seen}, committed_cents(url)) == ((set(), 100) if fails else ({75}, 75))


async def test_a_listener_of_a_session_class_reads_what_the_step_has_stored(file, tmp_path):
    seen = []

    class Announcing(Session):
        pass

    @event.listens_for(Announcing, "after_commit")
    def announce(session):
        if account := session.info.get("account"):
            seen.append((account.cents, committed_cents(file)))

    @event.listens_for(Announcing, "after_transaction_end")
    def forget(session, transaction):
        if transaction.parent is None:
            session.info.clear()

    async def step(db):
        db.info["account"] = Account(cents=5)
        db.add(db.info["account"])
        await db.commit()

    engine = SqlAlchemyStore(file).engine
    async with App(async_sessionmaker(engine, sync_session_class=Announcing), tmp_path) as app, app.saga():
        app.service.hooks["pay"] = step
        await app.stub.pay(Order(cents=30))
    await engine.dispose()
    assert seen == [(5, 75)]


async def pay(app, step):
    app.service.hooks["pay"] = step
    async with app.saga():
        await app.stub.pay(Order(cents=30))


@pytest.mark.parametrize("place", ["info", "attribute", "growing list"])
async def test_each_commit_passes_its_new_objects_to_its_listeners(file, tmp_path, place):
    indexed, begun = [], []

    def notes_of(session):
        return vars(session) if place == "attribute" else session.info

    def remember(session):
        if place == "growing list":
            session.info.setdefault("added", []).extend(session.new)
        else:
            notes_of(session)["added"] = [*session.new]

    def index(session):
        indexed.extend(each.cents for each in notes_of(session).pop("added", ()))

    async def step(db):
        await db.commit()
        event.listen(db.sync_session, "before_commit", remember)
        event.listen(db.sync_session, "after_commit", index)
        event.listen(db.sync_session, "after_begin", lambda *_: begun.append(True))
        for cents in (2, 3):
            db.add(Account(cents=cents))
            await db.commit()
        assert (indexed, len(begun)) == ([], 2)

    async with App(file, tmp_path) as app:
        await pay(app, step)
    assert indexed == [2, 3]


async def test_a_listener_sends_the_events_of_the_new_objects_of_a_step(url, tmp_path):
    def publish(session):
        for account in session.new:
            app.transactions.send_sync(session, SOLD, account.cents)

    async def step(db):
        event.listen(db.sync_session, "before_commit", publish)
        await commits(db)

    app = App(url, tmp_path)
    app.transactions.route(SOLD, (received := []).append)
    async with app:
        await pay(app, step)
        await app.transactions.wait_idle(60)
    assert received == [5]


async def test_a_listener_rejects_the_new_objects_of_a_step(file, tmp_path):
    def validate(session):
        if session.new:
            raise Declined

    async def step(db):
        event.listen(db.sync_session, "before_commit", validate)
        await commits(db)

    async with App(file, tmp_path) as app:
        with pytest.raises(Declined):
            await pay(app, step)
    assert committed_cents(file) == 100


async def test_a_listener_uses_the_session_after_the_real_commit(url, tmp_path):
    def audit(session):
        session.add(Account(cents=session.scalar(text("SELECT sum(cents) FROM account"))))

    async def step(db):
        event.listen(db.sync_session, "after_commit", audit, once=True)
        await commits(db)

    async with App(url, tmp_path) as app:
        await pay(app, step)
    assert committed_cents(url) == 150


async def test_an_error_of_a_listener_does_not_fail_a_step_that_has_committed(file, tmp_path, caplog):
    async def step(db):
        event.listen(db.sync_session, "after_commit", lambda _: 1 / 0)

    async with App(file, tmp_path) as app:
        await pay(app, step)
    assert committed_cents(file) == 70
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("body", [does_not_commit, commits, commits_and_cleans_up])
async def test_the_cleanup_at_the_end_of_a_transaction_follows_its_commit(file, tmp_path, body, fails):
    pending, done = {}, []

    async def step(db):
        sync = db.sync_session
        event.listen(sync, "after_commit", lambda _: done.extend(pending.get(sync.get_transaction(), ())))
        event.listen(sync, "after_transaction_end", lambda _, ended: pending.pop(ended, None))
        await db.connection()
        pending[sync.get_transaction()] = ["work"]
        await body(db)
        if fails:
            raise Declined

    async with App(file, tmp_path) as app:
        with pytest.raises(Declined) if fails else contextlib.nullcontext():
            await pay(app, step)
    assert (done, pending) == ([] if fails else ["work"], {})


async def test_a_commit_keeps_its_listeners_and_its_context(file, tmp_path):
    tenant, seen = contextvars.ContextVar("tenant"), []

    def note(session):
        seen.append((session.scalar(text("SELECT 1")), tenant.get()))

    async def step(db):
        event.listen(db.sync_session, "after_commit", note)
        for name in "ab":
            token = tenant.set(name)
            await db.commit()
            tenant.reset(token)
        event.remove(db.sync_session, "after_commit", note)

    async with App(file, tmp_path) as app:
        await pay(app, step)
    assert seen == [(1, "a"), (1, "b")]


async def test_an_error_of_a_listener_does_not_affect_the_other_commits(url, tmp_path, caplog):
    def audit(session):
        cents = session.info.pop("cents", None)
        if cents == "fails":
            session.execute(text("SELECT missing FROM account"))
        elif cents:
            session.add(Account(cents=cents))

    async def step(db):
        event.listen(db.sync_session, "after_commit", audit)
        for cents in (1, "fails", 2):
            db.info["cents"] = cents
            await db.commit()

    async with App(url, tmp_path) as app:
        await pay(app, step)
    assert committed_cents(url) == 73
    assert "missing" in caplog.text


async def test_a_listener_can_tell_a_savepoint_from_a_commit(file, tmp_path):
    nested = []

    async def step(db):
        event.listen(
            db.sync_session, "after_commit", lambda each: nested.append(each.in_nested_transaction())
        )
        async with db.begin_nested():
            db.add(Account(cents=5))

    async with App(file, tmp_path) as app:
        await pay(app, step)
    assert nested == [True, False]


async def test_work_that_before_commit_has_moved_survives_a_rollback_listener(file, tmp_path):
    pending, ready, done = [], [], []

    def move(source, target):
        target.extend(source)
        source.clear()

    async def step(db):
        event.listen(db.sync_session, "before_commit", lambda _: move(pending, ready))
        event.listen(db.sync_session, "after_commit", lambda _: move(ready, done))
        event.listen(db.sync_session, "after_soft_rollback", lambda *_: pending.clear())
        pending.append("kept")
        await db.commit()
        with contextlib.suppress(KeyError):
            async with db.begin_nested():
                pending.append("undone")
                raise KeyError

    async with App(file, tmp_path) as app:
        await pay(app, step)
    assert done == ["kept"]


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_a_rollback_of_changes_after_a_commit_fails_the_step_once_they_are_flushed(
    file, tmp_path, is_flushed
):
    async def step(db):
        await db.commit()
        db.add(Account(cents=5))
        if is_flushed:
            await db.flush()
        await db.rollback()

    async with App(file, tmp_path) as app:
        with pytest.raises(tx.Aborted) if is_flushed else contextlib.nullcontext():
            await pay(app, step)
    assert committed_cents(file) == (100 if is_flushed else 70)


@pytest.mark.parametrize("name", ["before_commit", "after_flush"])
async def test_a_send_that_a_listener_does_not_await_prevents_the_commit(url, tmp_path, name):
    async def change(db):
        event.listen(db.sync_session, name, lambda session, *_: app.transactions.send(session, SOLD, 1))
        db.add(Account(cents=5))

    async with App(url, tmp_path) as app:
        async with AsyncSession(app.store.engine) as db:
            await change(db)
            with pytest.raises(RuntimeError, match=r"never awaited.*use send_sync"):
                await db.commit()
        for _ in range(app.store.engine.pool.checkedin()):  # the next user of the connection commits nothing
            assert await app.value("SELECT sum(cents) FROM account") == 100
        with pytest.raises(RuntimeError, match="never awaited"):
            async with app.transactions.begin() as db:
                await change(db)
        app.service.hooks["pay"] = change
        with pytest.raises(tx.Aborted, match="INTERNAL"):
            async with app.saga():
                await app.stub.pay(Order(cents=30))
        assert committed_cents(url) == 100


async def test_a_listener_of_a_sync_session_must_not_forget_to_await(file, tmp_path):
    async with App(file, tmp_path) as app:
        with pytest.raises(RuntimeError, match="never awaited"), Session(sync_engine(file)) as db:
            event.listen(db, "before_commit", lambda _: app.transactions.send(db, SOLD, 1))
            db.commit()


async def test_a_listener_sends_with_send_sync(url, tmp_path):
    app = App(url, tmp_path)
    app.transactions.route(SOLD, (received := []).append)
    async with app:
        async with AsyncSession(app.store.engine) as db, db.begin():
            event.listen(
                db.sync_session, "before_commit", lambda each: app.transactions.send_sync(each, SOLD, 1)
            )
        await app.transactions.wait_idle(60)
    assert received == [1]


async def test_a_session_can_send_after_a_listener_has_rejected_its_commit(file, tmp_path):
    async with App(file, tmp_path) as app, AsyncSession(app.store.engine) as db:
        event.listen(db.sync_session, "before_commit", lambda _: 1 / 0, once=True)
        with pytest.raises(ZeroDivisionError):
            await db.commit()
        await app.transactions.send(db, SOLD, 1)
        await db.commit()
        assert await app.value("SELECT count(*) FROM rpcfw_outbox") == 1
