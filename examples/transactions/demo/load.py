"""A load generator that measures the throughput and latency of orders."""

import asyncio
import dataclasses
from statistics import quantiles
from time import process_time
from typing import Any

import rpcfw
from examples.transactions.context import identified
from examples.transactions.demo.processes import ShopProcesses
from examples.transactions.demo.server import STRANGERS
from examples.transactions.shop.customers import order
from examples.transactions.shop.servers import QUICK, SHOPS

CUSTOMERS = 8
WARM_UP_S = 0.2


@dataclasses.dataclass(frozen=True, slots=True)
class Pace:
    """The results of a load test.

    Attributes:
        per_s: successful orders per second.
        p50_ms: median latency, or None if fewer than two orders succeeded.
        p99_ms: 99th percentile latency.
        failed: number of failed orders.
        processor_ms: CPU time per order, summed over all servers and the customer, or None if it is unavailable.
    """

    per_s: float
    p50_ms: float | None
    p99_ms: float | None
    failed: int
    processor_ms: float | None


async def measure(running: ShopProcesses, scheme: str, seconds: float, *, is_contended: bool) -> Pace:
    """Place orders for `seconds`. If `is_contended`, all customers use the same account and product."""
    loop = asyncio.get_running_loop()
    took: list[float] = []
    failed = 0

    async def buy(shop: Any, number: int, begins: float, ends: float) -> None:
        nonlocal failed
        user, sku = ("ada", "tea") if is_contended else (f"user-{number}", f"sku-{number}")
        while (began := loop.time()) < ends:
            is_bought = await order(shop, running.told, user, sku, 1) == "bought"
            if begins <= (now := loop.time()) < ends:
                failed += not is_bought
                took.extend([now - began] * is_bought)

    async with (
        rpcfw.connect(running.urls["orders"], middleware=[identified(scheme)], options=QUICK) as client,
        asyncio.TaskGroup() as customers,
    ):
        shop = client.stub(SHOPS[scheme].Orders)
        # The first order can outlast the whole measurement. In AT, it makes each server import the SQL parser.
        await order(shop, running.told, "ada", "tea", 1)
        orders = len(running.told.bought)
        before_s = _processor_s(running)
        begins = loop.time() + WARM_UP_S
        ends = begins + seconds
        for number in range(min(CUSTOMERS, STRANGERS)):
            customers.create_task(buy(shop, number, begins, ends))
    after_s = _processor_s(running)
    orders = len(running.told.bought) - orders
    processor_ms = None
    if before_s is not None and after_s is not None:
        processor_ms = 1000 * (after_s - before_s) / max(1, orders)
    cuts = quantiles(took, n=100) if len(took) > 1 else []
    p50_ms, p99_ms = (1000 * cuts[at] if cuts else None for at in (49, 98))
    return Pace(len(took) / seconds, p50_ms, p99_ms, failed, processor_ms)


def _processor_s(running: ShopProcesses) -> float | None:
    """Return the CPU time of the servers and this process, or None if it is unavailable."""
    servers_s = running.processor_s()
    return None if servers_s is None else servers_s + process_time()
