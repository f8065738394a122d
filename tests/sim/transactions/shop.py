"""The shop's invariants under simulated crashes, partitions, and late or duplicate calls.

The databases are SQLite files on simulated disks, which lose unsynced data in a crash. `make sim-transactions` runs
many seeds.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import rpcfw
from examples.transactions.contract import Coordinator
from examples.transactions.database import Database
from examples.transactions.shop.audit import UNFINISHED, audit
from examples.transactions.shop.coordinators import serving as coordinating
from examples.transactions.shop.customers import Told, buy, identifies
from examples.transactions.shop.servers import (
    COORDINATED,
    LIBRARY,
    SHOPS,
    TABLES,
    connect_to,
    open_database,
    serving,
)
from examples.transactions.shop.tables import USERS
from rpcfw.testing import Host, SimStorage, Simulation, random_schedule
from rpcfw.testing.sqlite import Connection, connect

FAULTS = ["crash", "pause", "partition", "one_way", "slow", "lossy", "duplicate"]
FAULTS_OF = {"3pc": ["crash", "pause", "slow", "duplicate"]}
"""The same for schemes that are not made for all of them."""
CRASH_POINTS = {
    "coordinator": ["transactions are to be written", "transactions are written", "branch has answered"],
    "orders": ["calls are made", "branch is to work", "branch has worked"],
    "stock": ["branch is to work", "branch has worked"],
    "accounts": ["branch is to work", "branch has worked"],
}
"""Places in the code of each server where it may end."""
_BY_MESSAGES = {
    "coordinator": ["message is delivered"],
    "orders": ["message is to be handled", "message is handled", "messages are published"],
    "stock": ["message is to be handled", "message is handled", "messages are published"],
    "accounts": ["message is to be handled", "message is handled", "messages are published"],
}
_BY_HALF_MESSAGES = {
    "orders": [
        "half a message is sent",
        "half a message is to be settled",
        "message is to be handled",
        "message is handled",
    ]
}
_VOTING = ["branch is to vote or end", "branch has voted or ended"]
_WITH_VOTES = {
    name: points if name == "coordinator" else points + _VOTING for name, points in CRASH_POINTS.items()
}
_STEP = ["step is to commit", "step has committed"]
_BY_LIBRARY = {
    "orders": [
        *CRASH_POINTS["coordinator"],
        "transaction is to commit",
        "step has committed",
        "follow-up has run",
    ],
    "stock": _STEP,
    "accounts": _STEP,
}
CRASH_POINTS_OF = {
    "saga": _BY_LIBRARY,
    "tcc": _BY_LIBRARY | {name: [*_STEP, "follow-up has run"] for name in ("stock", "accounts")},
    "outbox": {name: [*_STEP, "message is delivered"] for name in ("orders", "stock", "accounts")},
    "messages": _BY_MESSAGES,
    "half": _BY_MESSAGES | _BY_HALF_MESSAGES,
    "2pc": _WITH_VOTES,
    "3pc": _WITH_VOTES,
    "lcn": _WITH_VOTES,
    "at": {
        name: points if name == "coordinator" else [*points, "rows are locked"]
        for name, points in CRASH_POINTS.items()
    },
    "xa": {
        name: points if name == "coordinator" else [*points, "branch is to end", "branch has ended"]
        for name, points in CRASH_POINTS.items()
    },
}
"""The same for shops whose code has others."""
SELDOM = ["participants have answered", "sqlite write shop.db-wal", "sqlite sync shop.db-wal"]
"""Places that a server passes only after another one has failed, or that a real one cannot end at."""
UNDECIDED = "SELECT number FROM orders WHERE is_confirmed = 0"
URLS = {name: f"tcp://{name}:7000" for name in TABLES}
LISTEN = "tcp://0.0.0.0:7000"
PIECES, CENTS = 30, 10_000


class World:
    """The four servers with their databases.

    Args:
        simulation: where they run.
        late: the chance that a call to a participant arrives long after it was made, or again.
        coordinators: names of hosts that have the coordinator's log together, in place of the one server.
        has_library: whether to serve the shops that use the library. Its polling slows down the simulation.

    Attributes:
        told: what customers were told.
        hosts: all servers.
    """

    def __init__(
        self,
        simulation: Simulation,
        late: float = 0.0,
        coordinators: Sequence[str] = (),
        *,
        has_library: bool = False,
    ) -> None:
        self._has_library = has_library
        self.told = Told()
        self._simulation = simulation
        self._late = late
        self._last_late_at = 0.0
        self._connections: list[Connection] = []  # apsw complains on stderr of those that a crash drops
        several = {"coordinator": ",".join(map(_url, coordinators))} if coordinators else {}
        self._urls = URLS | several
        self.hosts = [*(name for name in TABLES if name not in several), *coordinators]
        for name in self.hosts:
            simulation.host(name, self._coordinate if name in coordinators else self._serve)

    async def database(self, name: str) -> Database:
        """A further connection to the database of a server, on the disk of its host."""
        disk = self._simulation.host(name).disk

        def opened(path: str | Path) -> Any:
            self._connections.append(connect(disk, str(path)))
            return self._connections[-1]

        return await open_database(name, "shop.db", pieces=PIECES, cents=CENTS, connect=opened)

    async def _serve(self, host: Host) -> None:
        database = await self.database(host.name)
        late = [] if host.name == "coordinator" else [self._hear_late]
        async with serving(
            host.name, self._urls, database, LISTEN, late, has_library=self._has_library
        ) as server:
            await server.wait_closed()

    async def _coordinate(self, host: Host) -> None:
        async with coordinating(_url(host.name), self._urls, SimStorage(host.disk), LISTEN) as server:
            await server.wait_closed()

    def coordinator(self) -> rpcfw.Client:
        """A client of the coordinator, whichever it is."""
        return connect_to(self._urls["coordinator"])

    def _hear_late(self, handler: rpcfw.Handler) -> rpcfw.Handler:
        """Duplicate calls or delay them past their callers' timeouts, ignoring their deadlines."""
        rng = self._simulation.rng
        tasks = set()

        async def later(call: rpcfw.Call) -> None:
            after_s = rng.uniform(0.0, 15.0)
            self._last_late_at = max(self._last_late_at, self._simulation.elapsed_s + after_s)
            await asyncio.sleep(after_s)
            with contextlib.suppress(Exception):
                await handler(call)

        async def hear(call: rpcfw.Call) -> Any:
            if call.method.name in {"place_order", "outcome"} or rng.random() >= self._late:
                return await handler(call)
            task = asyncio.create_task(later(call))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
            if rng.random() < 0.5:
                return await handler(call)
            raise rpcfw.RpcError(rpcfw.Code.DEADLINE_EXCEEDED, "it has not arrived")

        return hear

    def rows(self, name: str, query: str) -> list[tuple[Any, ...]]:
        """Return rows from a database."""
        with contextlib.closing(connect(self._simulation.host(name).disk, "shop.db")) as database:
            return database.execute(query).fetchall()

    async def shopping(self, shop: Any, orders: int) -> None:
        """Place orders for one customer at a time and record every outcome."""
        rng = self._simulation.rng
        async with rpcfw.connect(URLS["orders"], middleware=[identifies(shop)]) as client:
            for _ in range(orders):
                await asyncio.sleep(rng.expovariate(2.0))
                await buy(client.stub(shop.Orders), rng, self.told)

    async def settle(self) -> None:
        """Wait until the coordinator has nothing left to do, no call is under way, and it adds up, if it ever does."""
        undecided = f"{UNDECIDED} UNION SELECT id FROM {UNFINISHED}"
        async with self.coordinator() as client, rpcfw.connect(URLS["orders"]) as orders:
            for _ in range(600):
                left = await client.stub(Coordinator).unfinished() or self.rows("orders", undecided)
                if not left:
                    break
                await asyncio.sleep(1.0)
            assert not left, f"nobody finishes these: {left}"
            await self.told.ask(client, orders)
        await asyncio.sleep(max(0.0, self._last_late_at - self._simulation.elapsed_s) + 1.0)
        for _ in range(30):
            if not audit(self.rows, PIECES, CENTS):
                break
            await asyncio.sleep(1.0)  # participants may query the outcome of late calls

    def check(self) -> None:
        """Check the invariants at the end of a run."""
        wrong = audit(self.rows, PIECES, CENTS)
        assert not wrong, wrong
        wrong = self.told.wrong({number for (number,) in self.rows("orders", "SELECT number FROM orders")})
        assert not wrong, wrong


def _url(host: str) -> str:
    return f"tcp://{host}:7000"


async def play(
    simulation: Simulation, shop: Any, coordinators: Sequence[str] = (), *, orders: int = 10
) -> Told:
    """Run three customers while hosts fail, check the invariants and return the reported outcomes."""
    name = next(name for name, known in SHOPS.items() if known is shop)
    world = World(simulation, 0.1, coordinators, has_library=name in LIBRARY)
    kinds = FAULTS_OF.get(name, FAULTS)
    if name in LIBRARY:
        hosts, served = [*CRASH_POINTS_OF[name]], [CRASH_POINTS_OF[name], CRASH_POINTS_OF["tcc"]]
    else:
        hosts = world.hosts
        served = [CRASH_POINTS, *(each for key, each in CRASH_POINTS_OF.items() if key not in LIBRARY)]
    faults = random_schedule(simulation.rng, hosts, 2.0 * orders, kinds=kinds, mean_gap_s=2.0)
    points = sorted({point for names in served for points in names.values() for point in points})
    nemesis = simulation.inject(faults.at_points(simulation.rng, points + SELDOM))
    async with asyncio.TaskGroup() as customers:
        for _ in USERS:
            customers.create_task(world.shopping(shop, orders))
    await nemesis
    await world.settle()
    world.check()
    return world.told


async def scenario(simulation: Simulation) -> None:
    """Run the scheme selected by $SCHEME or the seed, sometimes with three coordinators."""
    schemes = os.environ["SCHEME"].split(",") if os.environ.get("SCHEME") else [*SHOPS]
    turn, index = divmod(simulation.seed, len(schemes))
    scheme, shop = schemes[index], SHOPS[schemes[index]]
    has_several = turn % 50 == 19 and scheme in COORDINATED
    try:  # many short runs find more in the same time than a few long ones
        await play(simulation, shop, ["c1", "c2", "c3"] if has_several else [], orders=3)
    except AssertionError as error:
        raise AssertionError(f"{scheme}: {error}") from error
