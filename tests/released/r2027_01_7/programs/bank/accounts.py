from typing import Annotated

import msgspec
import rpcfw
from examples.transactions import fence, guard
from examples.transactions.context import Transactions
from examples.transactions.contract import Aborted, OutcomeUnknown
from examples.transactions.database import Tables
from examples.transactions.participant import BranchDatabase
from examples.transactions.schemes.tcc import tcc

TABLES = (
    guard.TABLE,
    fence.TABLE,
    """CREATE TABLE IF NOT EXISTS accounts (
        owner VARCHAR(100) PRIMARY KEY, cents BIGINT CHECK (cents >= 0), held BIGINT CHECK (held >= 0)
    )""",
)
Cents = Annotated[int, msgspec.Meta(ge=1, le=10**12)]


class NotPossible(rpcfw.ServiceError):
    """There is no such account, or not so much money in it."""

    owner: str


class Accounts:
    def __init__(self, database: BranchDatabase) -> None:
        self._database = database

    async def _add(self, owner: str, cents: int = 0, held: int = 0) -> None:
        def change(rows: Tables) -> None:
            statement = (
                "UPDATE accounts SET cents = cents + ?, held = held + ? WHERE owner = ? AND cents + ? >= 0"
            )
            if not rows.run(statement, cents, held, owner, cents):
                raise NotPossible(owner)  # in here, so that nothing counts as done

        await self._database.transact(change)

    @tcc(confirm="pay", cancel="release")
    @rpcfw.method(idempotent=True, raises=[NotPossible])
    async def hold(self, owner: str, cents: Cents) -> None:
        await self._add(owner, cents=-cents, held=cents)

    @rpcfw.local
    async def pay(self, owner: str, cents: int) -> None:
        await self._add(owner, held=-cents)

    @rpcfw.local
    async def release(self, owner: str, cents: int) -> None:
        await self._add(owner, cents=cents, held=-cents)

    @tcc(confirm="credit", cancel="forget")
    @rpcfw.method(idempotent=True, raises=[NotPossible])
    async def expect(self, owner: str, cents: Cents) -> None:
        await self._add(owner)  # fails now if there is no such account: after the commit it is too late

    @rpcfw.local
    async def credit(self, owner: str, cents: int) -> None:
        await self._add(owner, cents=cents)

    @rpcfw.local
    async def forget(self, owner: str, cents: int) -> None:
        await self._add(owner)


@rpcfw.service("bank.a.Accounts")
class AccountsA(Accounts): ...


@rpcfw.service("bank.b.Accounts")
class AccountsB(Accounts): ...


@rpcfw.service("bank.Teller")
class Teller:
    def __init__(self, transaction: Transactions, a: AccountsA, b: AccountsB) -> None:
        self._transaction, self._a, self._b = transaction, a, b

    @rpcfw.method(raises=[NotPossible, Aborted, OutcomeUnknown])
    async def transfer(self, source: str, target: str, cents: Cents) -> str:
        async with self._transaction("tcc") as gid:
            await self._a.hold(source, cents)
            await self._b.expect(target, cents)
        return gid
