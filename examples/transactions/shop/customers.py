"""Simulated customers and the order results they have received."""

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
    """The outcomes of orders, as known to the customers."""

    bought: set[str] = dataclasses.field(default_factory=set)
    failed: int = 0
    unknown: set[str] = dataclasses.field(default_factory=set)

    async def ask(self, coordinator: rpcfw.Client, orders: rpcfw.Client) -> None:
        """Query the outcome of each unknown order. Call this after all faults are repaired."""
        for number in sorted(self.unknown):
            shop = SHOPS[number.rpartition("-")[0]]
            # Only shops without the example coordinator have this method.
            has_outcomes = hasattr(shop.Orders, "outcome")
            asked = orders.stub(shop.Orders) if has_outcomes else coordinator.stub(Coordinator)
            if await asked.outcome(number) == "committed":
                self.bought.add(number)

    def wrong(self, orders: set[str]) -> list[str]:
        """Compare the reported outcomes with the stored orders. All outcomes must be known and final."""
        wrong = [f"order {number} was confirmed, and is lost" for number in self.bought - orders]
        return wrong + [f"order {number} was not confirmed, and is there" for number in orders - self.bought]


def identifies(shop: Any) -> rpcfw.Middleware:
    """Return the client middleware that assigns each order its number in advance."""
    return identified(next(name for name, known in SHOPS.items() if known is shop))


async def buy(shop: Any, rng: random.Random, told: Told) -> None:
    """Place a random order and record the result."""
    await order(shop, told, rng.choice(USERS), rng.choice([*PRICES]), rng.randint(1, 6))


async def order(shop: Any, told: Told, user: str, sku: str, quantity: int) -> str:
    """Place an order, record the result and return a short description of it."""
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
