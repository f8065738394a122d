"""The base classes of the shop's services, for the library and for the example coordinator."""

import contextlib
from collections.abc import AsyncIterator
from typing import Self

import rpcfw
from examples.transactions.context import Transactions, wanted_gid
from examples.transactions.contract import Aborted, OutcomeUnknown
from examples.transactions.database import Database
from examples.transactions.machine import Outcome
from examples.transactions.shop.contract import Key, Shop
from rpcfw import transactions as tx


class Service:
    """A service that has only a database."""

    def __init__(self, database: Database) -> None:
        self._database = database


class LibraryOrders[Stock, Accounts](Shop):
    """An order service that uses `rpcfw.transactions`. It takes a stub for itself and for each other service."""

    def __init__(self, transactions: tx.Transactions, orders: Self, stock: Stock, accounts: Accounts) -> None:
        self._transactions, self._orders, self._stock, self._accounts = transactions, orders, stock, accounts

    @contextlib.asynccontextmanager
    async def _order(self, scheme: str) -> AsyncIterator[str]:
        """Run a transaction whose ID is the order number, and raise the errors of the shop's contract."""
        number = wanted_gid(scheme)
        try:
            async with self._transactions.saga(id=number, timeout_s=5.0):
                yield number
        except tx.Aborted as error:
            raise Aborted(number, error.cause) from error
        except (tx.AlreadyStarted, tx.OutcomeUnknown) as error:
            raise OutcomeUnknown(number) from error

    @rpcfw.idempotent
    async def outcome(self, number: Key) -> Outcome:
        """Wait for the outcome of an order. If it has not been placed yet, it is aborted."""
        with contextlib.suppress(tx.Aborted, tx.AlreadyStarted):
            async with self._transactions.saga(id=number):
                raise tx.Aborted(number, "it was aborted before it arrived")
        return (await self._transactions.wait(number)).outcome


class TransactionalOrders[Stock, Accounts](Shop):
    """An order service that starts transactions and also takes part in them.

    Args:
        database: the service's database.
        transaction: the object that starts transactions.
        orders: a stub for this service.
        stock: a stub for the stock service.
        accounts: a stub for the account service.
    """

    def __init__(
        self, database: Database, transaction: Transactions, orders: Self, stock: Stock, accounts: Accounts
    ) -> None:
        self._database = database
        self._transaction = transaction
        self._orders = orders
        self._stock = stock
        self._accounts = accounts
