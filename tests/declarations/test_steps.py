"""Declarations around the steps of a transaction take effect."""

import asyncio
import sqlite3

import pytest
import sqlalchemy

import rpcfw
from rpcfw import transactions as tx
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens
from rpcfw.middleware import IdempotencyCache, only_for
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
    async def reset(self) -> None: ...


@pytest.fixture
def transactions(tmp_path):
    return tx.Transactions("test", SqlAlchemyStore(f"sqlite:///{tmp_path}/steps.db"))


async def take_and_abort(transactions, stub, stock, **options):
    async with transactions.serve(stock, **options), asyncio.timeout(60):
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
