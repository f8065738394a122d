"""The constrained types and business errors that the shop uses in all schemes."""

from typing import Annotated, Protocol

import msgspec

import rpcfw
from examples.transactions.contract import Aborted, OutcomeUnknown

Key = Annotated[str, msgspec.Meta(min_length=1, max_length=100)]
Quantity = Annotated[int, msgspec.Meta(ge=1, le=1000)]
Cents = Annotated[int, msgspec.Meta(ge=0, le=10**12)]


class SoldOut(rpcfw.ServiceError):
    """The product is out of stock or does not exist."""

    sku: str
    quantity: int


class NotEnoughMoney(rpcfw.ServiceError):
    """The account has insufficient funds or does not exist."""

    user: str
    cents: int


class Shop(Protocol):
    """The interface that customers call, in any scheme."""

    async def place_order(self, user: Key, sku: Key, quantity: Quantity) -> str:
        """Place an order and return its number.

        Raises:
            SoldOut, NotEnoughMoney, Aborted: the order failed and had no effect.
            OutcomeUnknown: it is not yet known whether the order succeeded.
        """
        ...


FAILURES = [SoldOut, NotEnoughMoney, Aborted, OutcomeUnknown]
