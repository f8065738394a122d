"""Customers of the shop, and what they were told."""

from __future__ import annotations

import dataclasses
import random
from typing import Any

import rpcfw
from examples.transactions.context import identified
from examples.transactions.contract import Aborted, Coordinator, OutcomeUnknown
from examples.transactions.shop.contract import NotEnoughMoney, SoldOut
from examples.transactions.shop.servers import SHOPS
from examples.transactions.shop.tables import PRICES, USERS


@dataclasses.dataclass
class Told:
    """What became of orders, as far as customers know."""

    bought: set[str] = dataclasses.field(default_factory=set)
    failed: int = 0
    unknown: set[str] = dataclasses.field(default_factory=set)

    async def ask(self, coordinator: rpcfw.Client, orders: rpcfw.Client) -> None:
        """Ask for what was unknown, when nothing is in the way."""
        for number in sorted(self.unknown):
            shop = SHOPS[number.partition("-")[0]]
            has_outcomes = hasattr(shop.Orders, "outcome")  # that is a shop without a coordinator
            asked = orders.stub(shop.Orders) if has_outcomes else coordinator.stub(Coordinator)
            if await asked.outcome(number) == "committed":
                self.bought.add(number)

    def wrong(self, orders: set[str]) -> list[str]:
        """What does not fit the orders that there are, when all is over and nothing is unknown."""
        wrong = [f"order {number} was confirmed, and is lost" for number in self.bought - orders]
        return wrong + [f"order {number} was not confirmed, and is there" for number in orders - self.bought]


def identifies(shop: Any) -> rpcfw.Middleware:
    """What customers of a shop need in their clients to know of each order by its number."""
    return identified(next(name for name, known in SHOPS.items() if known is shop))


async def buy(shop: Any, rng: random.Random, told: Told) -> None:
    """Place an order at random, and note what comes of it."""
    await order(shop, told, rng.choice(USERS), rng.choice([*PRICES]), rng.randint(1, 6))


async def order(shop: Any, told: Told, user: str, sku: str, quantity: int) -> str:
    """Place an order, and note what comes of it. Returns that in words, as the customer knows it."""
    try:
        told.bought.add(await shop.place_order(user, sku, quantity))
    except (SoldOut, NotEnoughMoney, Aborted) as error:
        told.failed += 1
        return {SoldOut: "sold out", NotEnoughMoney: "not enough money"}.get(type(error), "aborted")
    except OutcomeUnknown as error:
        told.unknown.add(error.gid)
        return "unknown"
    except rpcfw.RpcError:  # it was not executed
        told.failed += 1
        return "not begun"
    return "bought"
