"""`make faults-transactions`: the shop's servers as real processes, each of them killed at each of its crash points.

    python -m tests.faults.transactions [--rounds 3] [--scheme saga]

Customers keep buying. At the end, the databases must agree with each other and with the responses to customers.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import signal
import sqlite3
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import rpcfw
from examples.ports import free_url
from examples.transactions.contract import Coordinator
from examples.transactions.shop import servers
from examples.transactions.shop.audit import audit
from examples.transactions.shop.customers import Told, buy, identifies
from rpcfw.crash_points import HOST
from tests.faults.processes import Died, Server, running
from tests.sim.transactions.shop import CRASH_POINTS, CRASH_POINTS_OF, UNDECIDED

PIECES, CENTS = 1_000_000, 1_000_000_000
CUSTOMERS = 4


class Killer:
    """Stands where a simulated host would, and ends this process at a crash point."""

    def __init__(self, point: str, after: int) -> None:
        self._point = point
        self._left = after

    def reach(self, point: str) -> None:
        """Handle reaching a crash point."""
        self._left -= point == self._point
        if self._left < 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def raised(self, error: BaseException) -> None:
        """Accept a handler's error, which its caller also receives."""


async def serve(name: str, folder: Path, urls: dict[str, str]) -> None:
    """Run one server in this subprocess."""
    database = await servers.open_database(name, folder / f"{name}.db", pieces=PIECES, cents=CENTS)
    async with servers.serving(name, urls, database) as server:
        print("ready", flush=True)
        await server.wait_closed()


def free_urls(names: Iterable[str] = servers.TABLES) -> dict[str, str]:
    """A free port for each server."""
    return {name: free_url() for name in names}


class Run:
    """The servers and their customers, in one scheme."""

    module = "tests.faults.transactions"
    """Has the servers' processes."""

    def __init__(self, name: str, folder: Path, rng: random.Random) -> None:
        self._shop = servers.SHOPS[name]
        self._points = CRASH_POINTS_OF.get(name, CRASH_POINTS)
        self._folder = folder
        self._rng = rng
        self._urls = self._new_urls()
        names = [name for name in self._urls if name != "coordinator"]
        self._servers = {name: self._server(name) for name in [*names, *self._coordinators()]}
        self._is_open = True
        self.told = Told()
        self.kills = 0

    def _new_urls(self) -> dict[str, str]:
        return free_urls()

    def _coordinators(self) -> list[str]:
        """Names of the servers that coordinate."""
        return ["coordinator"]

    def _server(self, name: str, *options: str) -> Server:
        urls = [f"{other}={url}" for other, url in self._urls.items()]
        command = ["-m", self.module, "--serve", name, str(self._folder), *urls, *options]
        return Server(command, "ready")

    async def play(self, rounds: int) -> list[str]:
        """Inject faults while customers place orders. Return the violations found afterwards."""
        async with running([*self._servers.values()]):
            buying = [asyncio.create_task(self._buy()) for _ in range(CUSTOMERS)]
            try:
                await self._disturb(rounds)
            finally:
                self._is_open = False  # cancelling a customer would lose the outcome of the last order
                await asyncio.gather(*buying)
            async with (
                servers.connect_to(self._urls["coordinator"]) as client,
                rpcfw.connect(self._urls["orders"]) as orders,
                asyncio.timeout(60.0),
            ):
                while (
                    await client.stub(Coordinator).unfinished()
                    or self._read("orders", UNDECIDED)
                    or any(" left in " in each for each in audit(self._read, PIECES, CENTS))
                ):
                    await asyncio.sleep(0.1)
                await self.told.ask(client, orders)
            for server in self._servers.values():
                await server.kill()
        wrong = audit(self._read, PIECES, CENTS)
        return wrong + self.told.wrong(
            {number for (number,) in self._read("orders", "SELECT number FROM orders")}
        )

    async def _disturb(self, rounds: int) -> None:
        """Kill each server at each of its crash points."""
        for _ in range(rounds):
            for name, points in self._points.items():
                for point in points:
                    await self._kill(name, point)

    async def _buy(self) -> None:
        identified = [identifies(self._shop)]
        async with rpcfw.connect(
            self._urls["orders"], middleware=identified, timeout_s=5.0, options=servers.QUICK
        ) as client:
            while self._is_open:
                await buy(client.stub(self._shop.Orders), self._rng, self.told)
                await asyncio.sleep(0.01)  # orders fail immediately while a server is down

    async def _kill(self, name: str, point: str) -> None:
        await self._servers[name].kill()
        doomed = self._server(name, "--kill-at", point, "--after", str(self._rng.randrange(20)))
        try:
            # A server resumes unfinished work while it starts, so it can reach the crash point before it is ready.
            with contextlib.suppress(Died):
                await doomed.start()
            if await doomed.wait() != -signal.SIGKILL:
                raise Died(f"{name} ended before it was at {point!r}; it said:\n{doomed.said}")
        finally:
            doomed.destroy()
        self.kills += 2
        await self._servers[name].start()
        await self._go_on()

    async def _go_on(self) -> None:
        """Wait until orders succeed."""
        bought = len(self.told.bought)
        async with asyncio.timeout(60.0):
            while len(self.told.bought) < bought + 5:
                await asyncio.sleep(0.05)

    def _read(self, name: str, query: str) -> list[tuple[Any, ...]]:
        with contextlib.closing(sqlite3.connect(self._folder / f"{name}.db")) as database:
            return database.execute(query).fetchall()


async def play(schemes: list[str], rounds: int, seed: int) -> int:
    """Play each of these schemes. Returns 1 if something is wrong."""
    rng = random.Random(seed)
    failed = 0
    for scheme in schemes:
        with tempfile.TemporaryDirectory(prefix="rpcfw-transactions-") as folder:
            run = Run(scheme, Path(folder), rng)
            began = time.monotonic()
            wrong = await run.play(rounds)
            told = run.told
            print(
                f"{scheme}: {run.kills} kills in {time.monotonic() - began:.0f} s, {len(told.bought)} orders "
                f"bought, {told.failed} failed, {len(told.unknown)} unknown; {'; '.join(wrong) or 'all adds up'}",
                flush=True,
            )
            failed |= bool(wrong)
    return failed


def main() -> int:
    """Read the command line, and play or serve."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.transactions")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scheme", action="append", choices=servers.SHOPS, help="default: all of them")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--serve", nargs="+", help=argparse.SUPPRESS)
    parser.add_argument("--kill-at", help=argparse.SUPPRESS)
    parser.add_argument("--after", type=int, default=0, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.serve:
        return asyncio.run(play(options.scheme or [*servers.SHOPS], options.rounds, options.seed))
    if options.kill_at:
        HOST.set(Killer(options.kill_at, options.after))
    name, folder, *urls = options.serve
    asyncio.run(serve(name, Path(folder), dict(url.split("=") for url in urls)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
