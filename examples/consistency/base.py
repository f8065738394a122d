"""BASE: basically available, soft state, eventually consistent. This lesson measures the time to converge.

It runs eight copies of the available cart from `cap`. Basically available means that every call succeeds, possibly with
stale data. Soft state means that copies change without user writes. Eventually consistent means that all copies
converge after the last write, and more frequent gossip makes that faster.
"""

import asyncio
import contextlib

import rpcfw
from examples.consistency.cap import Cart, start
from examples.consistency.lesson import expect
from rpcfw.testing import Simulation

NAMES = "abcdefgh"
PRODUCTS = 16


async def play(simulation: Simulation) -> None:
    """Add products to random copies during a partition, then wait until all copies converge."""
    print(f"{PRODUCTS} products are added at {len(NAMES)} copies of a cart, three of which are cut off.\n")
    print("gossip every  calls answered  changes by gossip  all copies the same after")
    for port, every_s in enumerate((5.0, 1.0, 0.1), start=7001):
        copies = start(simulation, NAMES, port, gossip_s=every_s)
        await asyncio.sleep(1.0)
        simulation.partition("abc", "defgh")
        answered = 0
        async with contextlib.AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(rpcfw.connect(f"tcp://{name}:{port}")) for name in NAMES
            ]
            for number in range(PRODUCTS):
                with contextlib.suppress(rpcfw.RpcError):
                    await simulation.rng.choice(clients).stub(Cart).add(f"product {number}")
                    answered += 1
        simulation.heal()
        healed = simulation.elapsed_s
        while len({frozenset(copy.products) for copy in copies.values()}) > 1:
            await asyncio.sleep(every_s / 50)
            expect(simulation.elapsed_s < healed + 60 * every_s, "all copies become the same")
        merges = sum(copy.merges for copy in copies.values()) - PRODUCTS
        took_s = simulation.elapsed_s - healed
        print(f"{every_s:10.1f} s  {answered:8} of {PRODUCTS}  {merges:17}  {took_s:23.1f} s")
        expect(answered == PRODUCTS, "each call is answered")
        expect(all(len(copy.products) == PRODUCTS for copy in copies.values()), "no product is lost")
