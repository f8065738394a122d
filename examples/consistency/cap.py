"""CAP: during a network partition, a service can be either consistent or available.

A shopping cart has three copies, and one is partitioned from the others. The consistent variant (CP) rejects calls on
that copy, because it cannot know about the others' writes. The available variant (AP) answers from local data, and the
copies merge after the partition heals.

CP uses majority quorums, as in Attiya, Bar-Noy and Dolev, "Sharing memory robustly in message-passing systems" (1995).
AP uses gossip, as in Demers et al., "Epidemic algorithms for replicated database maintenance" (1987). Products are
never removed from a cart, so copies can be merged in any order.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Sequence
from typing import Protocol

import rpcfw
from examples.consistency.lesson import expect
from rpcfw.testing import Host, Simulation

CP, AP = 7001, 7002
"""The ports of the two variants."""


@rpcfw.service("examples.Cart")
class Cart(Protocol):
    """The user-facing interface of both variants."""

    @rpcfw.idempotent
    async def add(self, product: str) -> None:
        """Add a product to the cart."""

    @rpcfw.idempotent
    async def show(self) -> list[str]:
        """Return the contents of the cart."""
        ...


@rpcfw.service("examples.CartCopy")
class CartCopy:
    """One copy of the cart, and the service that the other copies call."""

    def __init__(self) -> None:
        self.products: list[str] = []
        self.merges = 0

    @rpcfw.method(idempotent=True, timeout_s=0.5)
    async def merge(self, products: list[str]) -> list[str]:
        """Add the missing products and return the merged contents."""
        missing = [product for product in products if product not in self.products]
        self.products += missing
        self.merges += bool(missing)
        return self.products


async def merged(copy: CartCopy, products: list[str]) -> list[str] | None:
    """Merge products into a copy. Return its contents, or None if it does not respond."""
    try:
        return await copy.merge(products)
    except rpcfw.RpcError:
        return None


class ConsistentCart(Cart):
    """A cart that uses majority quorums. Any two majorities overlap, so each call sees all earlier additions."""

    def __init__(self, copy: CartCopy, others: Sequence[CartCopy]) -> None:
        self._copies = [copy, *others]

    async def add(self, product: str) -> None:
        """Add a product. Without a majority, the call fails before any copy stores it."""
        await self._merge([])
        await self._merge([product])

    async def show(self) -> list[str]:
        """Return the contents, after writing them back to a majority so that later reads cannot see less."""
        return await self._merge(await self._merge([]))

    async def _merge(self, products: list[str]) -> list[str]:
        found: list[str] = []
        reached = 0
        asked = [asyncio.create_task(merged(copy, products)) for copy in self._copies]
        for answer in asyncio.as_completed(asked):
            theirs = await answer
            if theirs is not None:
                found += [product for product in theirs if product not in found]
                reached += 1
            if reached > len(self._copies) / 2:
                return found
        raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, f"{reached} of {len(self._copies)} copies")


class AvailableCart(Cart):
    """A cart that answers from its local copy and learns about other copies through gossip."""

    def __init__(self, copy: CartCopy, others: Sequence[CartCopy]) -> None:
        self._copy = copy
        self._others = others

    async def add(self, product: str) -> None:
        """Add a product to the local copy."""
        await self._copy.merge([product])

    async def show(self) -> list[str]:
        """Return the contents of the local copy."""
        return self._copy.products

    async def gossip(self, rng: random.Random, every_s: float) -> None:
        """Periodically merge with a random other copy."""
        while True:
            await asyncio.sleep(every_s * rng.uniform(0.5, 1.5))
            theirs = await merged(rng.choice(self._others), self._copy.products)
            await self._copy.merge(theirs or [])


def start(
    simulation: Simulation, names: Sequence[str], port: int, gossip_s: float | None = None
) -> dict[str, CartCopy]:
    """Start a copy on each host. Use the available variant if `gossip_s` is set, otherwise the consistent one."""
    copies = {name: CartCopy() for name in names}

    async def serve(host: Host) -> None:
        copy = copies[host.name]
        async with contextlib.AsyncExitStack() as stack:
            others = [
                (await stack.enter_async_context(rpcfw.connect(f"tcp://{name}:{port}"))).stub(CartCopy)
                for name in names
                if name != host.name
            ]
            gossiping = None if gossip_s is None else AvailableCart(copy, others)
            cart = gossiping or ConsistentCart(copy, others)
            server = await stack.enter_async_context(rpcfw.serve(copy, cart, listen=f"tcp://0.0.0.0:{port}"))
            if gossiping and gossip_s:
                await gossiping.gossip(simulation.rng, gossip_s)
            await server.wait_closed()

    for name in names:
        simulation.host(name).run(serve)
    return copies


async def answer(call: Awaitable[list[str] | None]) -> str:
    """Format the result of a call."""
    try:
        products = await call
    except rpcfw.RpcError as error:
        return f"refused: {error.message}"
    return "done" if products is None else ", ".join(sorted(products))


async def play(simulation: Simulation) -> None:
    """Send the same calls to both variants before, during and after a partition of copy a."""
    start(simulation, "abc", CP)
    start(simulation, "abc", AP, gossip_s=0.2)
    await asyncio.sleep(1.0)
    print("A shopping cart has the copies a, b and c.\n")
    print(f"{'':14}{'CP':24}AP")
    told = {}
    async with contextlib.AsyncExitStack() as stack:

        async def ask(host: str, product: str = "") -> None:
            answers = []
            for port in (CP, AP):
                client = await stack.enter_async_context(rpcfw.connect(f"tcp://{host}:{port}"))
                cart = client.stub(Cart)
                answers.append(await answer(cart.add(product) if product else cart.show()))
            what = f"{host} adds {product}" if product else f"{host} shows"
            print(f"{what:14}{answers[0]:24}{answers[1]}")
            told[what] = answers

        await ask("a", "tea")
        await asyncio.sleep(1.0)
        print("--- a is cut off")
        simulation.partition("a", ["b", "c"])
        await ask("b", "milk")
        await ask("a", "rice")
        await ask("a")
        await ask("b")
        expect(told["a shows"][0].startswith("refused"), "the consistent form refuses where it is cut off")
        expect(told["a shows"][1] == "rice, tea", "the available form answers, without the milk")
        expect(told["b shows"] == ["milk, tea", "milk, tea"], "both forms go on where the majority is")
        simulation.heal()
        await asyncio.sleep(5.0)
        print("--- 5 s after the partition heals")
        await ask("a")
        await ask("b")
    expect(
        told["a shows"][0] == told["b shows"][0] == "milk, tea", "the consistent form kept what it confirmed"
    )
    expect(told["a shows"][1] == told["b shows"][1] == "milk, rice, tea", "the available form has merged all")
