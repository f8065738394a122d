"""The scenes for one scheme: normal orders, and orders that lose a server or a reply at the worst moment.

The crash points are derived from the recording of a successful order.
"""

import asyncio
import contextlib
import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable

import rpcfw
from examples.consensus.demo.relay import Relay
from examples.processes import ServerFailed
from examples.transactions.context import identified
from examples.transactions.demo.processes import ShopProcesses
from examples.transactions.demo.recorder import Kind, RecordedEvent
from examples.transactions.demo.rival import Rival
from examples.transactions.shop.customers import order
from examples.transactions.shop.servers import LIBRARY, SHOPS, connect_to

OUTAGE_S = 6.0
"""How long the coordinator stays down if that blocks other transactions. Its restart takes additional time."""
BLOCKED_S = 1.0
"""A wait longer than this while the coordinator is down indicates a lock."""
PATIENCE_S = 3.0
"""The customer's timeout when a reply is lost. It is also the order's deadline, so it must allow for a busy machine."""
LIMIT_S = 60.0
"""A scene that takes longer than this is considered hung."""
ORDERS = 3
"""Number of sequential orders used to measure the cost of one order."""
Order = tuple[str, str, int]
ORDER: Order = ("ada", "tea", 2)
SCENES = ("success", "sold out", "no money", "participant killed", "coordinator killed", "reply lost")
"""The order matters, because later scenes use the recordings of earlier ones."""
SOLD_OUT: Order = ("ada", "cake", 1)
NO_MONEY: Order = ("eve", "tea", 2)


@dataclasses.dataclass(slots=True)
class Scene:
    """The result of one order.

    Attributes:
        told: the result reported to the customer, followed by the final outcome if it was unknown at first.
        told_s: how long the customer waited.
        over_s: how long it took for all servers to finish.
        events: the recorded events.
    """

    told: str
    told_s: float
    over_s: float
    events: list[RecordedEvent]


class Scenes:
    """The scenes of one scheme, by name. Created by `playing`.

    Attributes:
        syncs: disk syncs per order, or None if they cannot be counted.
        blocked_s: how long an order's products stayed locked while the coordinator was down.
    """

    def __init__(
        self, shop: ShopProcesses, scheme: str, relay: Relay, clients: tuple[rpcfw.Client, ...]
    ) -> None:
        self.scenes: dict[str, Scene] = {}
        self.syncs: int | None = None
        self.blocked_s = 0.0
        self._shop = shop
        self._scheme = scheme
        self._relay = relay
        self._orders, self._coordinator, self._stock = clients

    @property
    def has_locks(self) -> bool | None:
        """Whether an order blocks other transactions, or None if coordinator failover is too fast to measure it."""
        return None if self._shop.broker is None else self.blocked_s > BLOCKED_S

    async def play(self, name: str) -> Scene:
        """Play one of `SCENES`."""
        plays: dict[str, Callable[[], Awaitable[Scene]]] = {
            "success": self._buy,
            "sold out": lambda: self._place(SOLD_OUT),
            "no money": lambda: self._place(NO_MONEY),
            "participant killed": self._lose_participant,
            "coordinator killed": self._lose_coordinator,
            "reply lost": self._lose_reply,
        }
        self._shop.events()
        try:
            async with asyncio.timeout(LIMIT_S):
                scene = self.scenes[name] = await plays[name]()
        except TimeoutError:
            left = await self._shop.coordinator.unfinished()
            raise ServerFailed(
                f"{self._scheme}, {name}: not finished after {LIMIT_S:g} s; unfinished: {left}"
            ) from None
        return scene

    async def _place(
        self,
        wanted: Order,
        timeout_s: float = LIMIT_S,
        then: Callable[[], Awaitable[None]] | None = None,
        besides: str = "",
    ) -> Scene:
        """Place an order and wait until all servers have finished.

        Args:
            wanted: the customer, product and quantity.
            timeout_s: the customer's timeout.
            then: a function that injects a failure while the order is in progress.
            besides: the gid of another transaction that does not have to finish.
        """
        now = asyncio.get_running_loop().time
        stub = rpcfw.with_options(self._orders.stub(SHOPS[self._scheme].Orders), timeout_s=timeout_s)

        async def ordered() -> tuple[str, float]:
            return await order(stub, self._shop.told, *wanted), now() - began

        began = now()
        ordering = asyncio.create_task(ordered())
        if then is not None:
            await then()
        told, told_s = await ordering
        if told == "unknown":
            self._relay.heal()
            bought = len(self._shop.told.bought)
            await self._shop.told.ask(self._coordinator, self._orders)
            self._shop.told.unknown.clear()
            told += ", then bought" if len(self._shop.told.bought) > bought else ", then aborted"
        await self._shop.settled(besides)
        over_s = now() - began
        await asyncio.sleep(0.02)  # let the last replies be recorded
        return Scene(told, told_s, over_s, self._shop.events())

    async def _buy(self) -> Scene:
        scenes, costs = [], []
        for _ in range(ORDERS):
            before = self._shop.syncs()
            scenes.append(await self._place(ORDER))
            after = self._shop.syncs()
            costs.append(None if before is None or after is None else after - before)
        # Use the median, because one order may include a checkpoint.
        self.syncs = sorted(costs, key=lambda cost: cost or 0)[ORDERS // 2]
        said = [event.text for event in scenes[-1].events if (event.who, event.kind) == ("customer", "reply")]
        if scenes[-1].told != "bought":
            raise ServerFailed(
                f"{self._scheme}: an order returned {scenes[-1].told!r} although no failure was injected: {said}"
            )
        return scenes[-1]

    async def _lose_participant(self) -> Scene:
        """Kill the stock service after its last action, before it can reply."""
        points = self._whats("success", "stock", "point")
        await self._shop.die_at("stock", "point", points[-1], Counter(points)[points[-1]])

        async def start_again() -> None:
            await self._shop.start(await self._shop.ended("stock"))

        return await self._place(ORDER, then=start_again)

    async def _lose_coordinator(self) -> Scene:
        """Kill the coordinator after it decides, before it notifies the first participant."""
        who = "orders" if self._scheme in LIBRARY else "coordinator"  # the library runs inside the service
        wanted, said = ORDER, self._whats("success", who, "call")
        if not said:  # in this scheme the coordinator only sends messages if an order fails
            wanted, said = NO_MONEY, self._whats("no money", who, "call")
        rival = Rival(self._shop, self._scheme, self._stock, ORDER[1])
        await rival.begin()
        await self._shop.die_at(who, "call", said[-1])

        async def start_again() -> None:
            name = await self._shop.ended(who)
            taking = asyncio.create_task(rival.take())
            await asyncio.wait({taking}, timeout=OUTAGE_S)
            await self._shop.start(name)
            self.blocked_s = await taking

        scene = await self._place(wanted, then=start_again, besides=rival.gid)
        scene.events = [event for event in scene.events if event.gid != rival.gid]
        await rival.give_back()
        if who == "orders":  # reconnect, so that the next scene loses a reply instead of the handshake
            await self._orders.stub(SHOPS[self._scheme].Orders).outcome(rival.gid)
        return scene

    def _whats(self, scene: str, who: str, kind: Kind) -> list[str]:
        return [event.what for event in self.scenes[scene].events if (event.who, event.kind) == (who, kind)]

    async def _lose_reply(self) -> Scene:
        self._relay.lose_reply()
        return await self._place(ORDER, PATIENCE_S)


@contextlib.asynccontextmanager
async def playing(shop: ShopProcesses, scheme: str) -> AsyncIterator[Scenes]:
    """Yield the scenes of a scheme. The shop must be running with recording enabled."""
    async with contextlib.AsyncExitStack() as stack:
        relay = await stack.enter_async_context(Relay(int(shop.urls["orders"].rpartition(":")[2])))
        urls = {"orders": f"tcp://127.0.0.1:{relay.port}", "coordinator": shop.urls["coordinator"]}
        connect = shop.recorder.connect({url: name for name, url in urls.items()})
        orders, coordinator = [
            await stack.enter_async_context(connect_to(url, [identified(scheme)], connect))
            for url in urls.values()
        ]
        stock = await stack.enter_async_context(connect_to(shop.urls["stock"]))
        yield Scenes(shop, scheme, relay, (orders, coordinator, stock))
