"""The base class of the order service in all schemes that use a coordinator."""

from __future__ import annotations

from typing import Generic, Self, TypeVar

from examples.transactions.context import Transactions
from examples.transactions.database import Database
from examples.transactions.shop.contract import Shop

Stock = TypeVar("Stock")
Accounts = TypeVar("Accounts")


class TransactionalOrders(Shop, Generic[Stock, Accounts]):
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
