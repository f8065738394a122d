"""Declarations around the steps of a transaction take effect."""

import asyncio
import contextlib
import itertools
import sqlite3

import pytest
import sqlalchemy

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens
from rpcfw.middleware import IdempotencyCache, only_for
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore


@rpcfw.service
class Stock:
    def __init__(self, failures=0):
        self.failures, self.done = {"take": failures, "give_back": failures}, asyncio.Queue()

    def _attempt(self, name):
        rpcfw.after_reply(self._report, name)
        self.failures[name] -= 1
        if self.failures[name] >= 0:
            busy = sqlite3.OperationalError("database is locked")
            busy.sqlite_errorcode, busy.sqlite_errorname = sqlite3.SQLITE_BUSY, "SQLITE_BUSY"
            raise sqlalchemy.exc.OperationalError("", (), busy)

    async def _report(self, name):
        self.done.put_nowait(name)

    @tx.step()
    async def take(self, db=rpcfw.Depends(tx.session)) -> None:
        self._attempt("take")

    @tx.compensate(take)
    async def give_back(self, db=rpcfw.Depends(tx.session)) -> None:
        self._attempt("give_back")


@rpcfw.service
class Admin:
    @tx.inbox()
    async def reset(self, db=rpcfw.Depends(tx.session)) -> None: ...


@pytest.fixture
def transactions(tmp_path):
    return tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{tmp_path}/steps.db"))


async def take_and_abort(transactions, stub, stock, **options):
    async with transactions.serve(stock, Admin(), **options), asyncio.timeout(60):
        with pytest.raises(KeyError):
            async with transactions.saga():
                await stub.take()
                raise KeyError
        assert [await stock.done.get(), await stock.done.get()] == ["take", "give_back"]
    assert stock.done.empty()


async def test_the_background_work_of_a_rolled_back_attempt_does_not_run(transactions):
    await take_and_abort(transactions, transactions.stub(Stock), Stock(failures=2))


async def test_a_login_that_is_scoped_to_a_service_covers_its_compensations(transactions):
    login = Login(StaticTokens({"t": Principal("shop", {"transactions"})}))
    stub = transactions.stub(Stock, middleware=[BearerToken("t")])
    await take_and_abort(transactions, stub, Stock(), middleware=[only_for(Stock, login), IdempotencyCache()])


async def test_a_login_that_does_not_cover_the_steps_does_not_block_their_compensations(transactions):
    login = only_for(Admin, Login(StaticTokens({"t": Principal("admin")})))
    await take_and_abort(transactions, transactions.stub(Stock), Stock(), middleware=[login])


async def test_each_follow_up_has_the_login_of_its_step(transactions):
    @rpcfw.service
    class Open:
        @tx.step()
        async def hold(self, db=rpcfw.Depends(tx.session)) -> None: ...

        @tx.compensate(hold)
        async def release(self) -> None: ...

    first, second = (Login(StaticTokens({token: Principal("shop", {"transactions"})})) for token in "ab")
    middleware = [only_for(Admin, first), only_for(Stock, second)]
    async with transactions.serve(Stock(), Open(), middleware=middleware) as server:
        for token in ("a", "b"):
            async with rpcfw.connect(server.endpoint, middleware=[BearerToken(token)]) as client:
                for service, step in itertools.product(("Stock", "Open"), ("Stock/take", "Open/hold")):
                    is_denied = token == "a"
                    with (
                        pytest.raises(rpcfw.RpcError, match="UNAUTH")
                        if is_denied
                        else contextlib.nullcontext()
                    ):
                        await client.stub(branches_of(service)).act("1", "0" * 32, step, "undo")


async def test_a_chosen_key_on_a_step_is_reported(transactions, caplog):
    stub = transactions.stub(Stock).with_options(metadata={":key": "order 1"})
    async with transactions.serve(Stock(), middleware=[IdempotencyCache()]), transactions.saga():
        await stub.take()
    assert "use transactions.saga(id=...) instead" in caplog.text


async def test_an_inbox_rejects_an_empty_message_id(transactions):
    @rpcfw.service
    class Ledger:
        @tx.inbox()
        async def book(self, db=rpcfw.Depends(tx.session)) -> None: ...

    async with transactions.serve(Ledger()) as server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError, match="send the metadata 'message-id'"):
            await client.stub(Ledger).with_options(metadata={"message-id": ""}).book()
