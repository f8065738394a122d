"""The services of `tests.faults.rollout`. They also run on the old release, so they can only use that release's API."""

import asyncio
import json
import os
from pathlib import Path

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import rpcfw
import rpcfw.raft
from rpcfw import transactions as tx
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore

HANDLING_S = 0.05
"""How long a handler takes, so that restarts find calls in progress."""


def record(file: str, **fields: object) -> None:
    """Append a line to a file in the run's folder. It is a single write, so it survives SIGKILL."""
    line = json.dumps({**fields, "release": os.environ["ROLLOUT_RELEASE"], "pid": os.getpid()})
    with Path(os.environ["ROLLOUT_FOLDER"], file).open("ab", buffering=0) as output:
        output.write(f"{line}\n".encode())


@rpcfw.service("faults.Office")
class Office:
    async def order(self, token: str) -> str:
        record("executions", token=token)
        await asyncio.sleep(HANDLING_S)
        return token

    @rpcfw.method(oneway=True)
    async def notify(self, token: str) -> None:
        await asyncio.sleep(HANDLING_S)  # first, so that a cancelled handler counts as a loss
        record("executions", token=token)


@rpcfw.raft.replicated
@rpcfw.service("faults.Ledger")
class Ledger:
    """Its state is its record of executions, because each member runs a command, and again after a restart."""

    tokens: list[str]

    async def append(self, token: str) -> int:
        self.tokens.append(token)
        return len(self.tokens) - 1

    @rpcfw.raft.reads
    async def read(self) -> list[str]:
        return [*self.tokens]


class Declined(rpcfw.ServiceError):
    token: str


async def _book(db: AsyncSession, token: str, effect: str, cents: int) -> None:
    record("steps", token=token)
    row = {"token": token, "effect": effect, "cents": cents}
    await db.execute(text("INSERT INTO effects VALUES (:token, :effect, :cents)"), row)


@rpcfw.service("faults.Bank")
class Bank:
    @tx.step()
    async def withdraw(self, token: str, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await _book(db, token, "withdraw", -cents)

    @tx.compensate(withdraw)
    async def refund(self, token: str, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await _book(db, token, "refund", cents)

    @tx.step()
    @rpcfw.method(raises=[Declined])
    async def deposit(self, token: str, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await _book(db, token, "deposit", cents)
        if cents % 4 == 0:
            raise Declined(token)

    @tx.compensate(deposit)
    async def take_back(self, token: str, cents: int, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await _book(db, token, "take_back", -cents)

    @tx.after_commit()
    async def confirm(self, token: str, db: AsyncSession = rpcfw.Depends(tx.session)) -> None:
        await _book(db, token, "confirm", 0)


@rpcfw.service("faults.Transfers")
class Transfers:
    def __init__(self, transactions: tx.Transactions) -> None:
        self._transactions = transactions
        self._bank = transactions.stub(Bank, os.environ["ROLLOUT_REGISTRY"])

    @rpcfw.method(raises=[Declined, tx.Aborted, tx.OutcomeUnknown])
    async def transfer(self, token: str, cents: int) -> None:
        record("executions", token=token)
        async with self._transactions.saga(id=token):
            await self._bank.withdraw(token, cents)
            await asyncio.sleep(HANDLING_S)
            await self._bank.deposit(token, cents)
            await self._bank.confirm(token)


def _transactions(name: str) -> tx.Transactions:
    return tx.Transactions(name, SqlAlchemyStore(f"sqlite:///{os.environ['ROLLOUT_FOLDER']}/{name}.db"))


def participant() -> rpcfw.Server:
    return _transactions("bank").serve(Bank())


def coordinator() -> rpcfw.Server:
    transactions = _transactions("transfers")
    return transactions.serve(Transfers(transactions))
