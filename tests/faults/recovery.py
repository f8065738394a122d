"""How long a coordinator takes that starts with 10,000 unfinished transactions in its log.

    python -m tests.faults.recovery [--transactions 10000]

Each has three branches, which have reserved what they need. Half of them are to be confirmed, and half cancelled. All
servers are processes with databases of SQLite, and start at once, as after a power failure.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import resource
import sqlite3
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from examples.transactions.contract import Coordinator
from examples.transactions.database import Tables
from examples.transactions.guard import Guard
from examples.transactions.log import DatabaseLog
from examples.transactions.machine import Branch, State, tell
from examples.transactions.scheme import CALL
from examples.transactions.shop import servers, tables
from examples.transactions.shop.audit import audit
from tests.faults.processes import Server, running
from tests.faults.transactions import CENTS, PIECES, free_urls

METHODS = {"stock": "tcc.Stock/reserve", "accounts": "tcc.Accounts/reserve", "orders": "tcc.Orders/write"}


def _reserve(name: str, rows: Tables, gids: Sequence[str]) -> None:
    """Write a participant's reservations for all the transactions."""
    for gid in gids:
        if name == "stock":
            arguments: tuple[Any, ...] = "tea", 1
            tables.change_stock(rows, "tea", available=-1, frozen=1)
        elif name == "accounts":
            arguments = "ada", 300
            tables.change_account(rows, "ada", available=-300, frozen=300)
        else:
            arguments = gid, "ada", "tea", 1, 300
            tables.write_order(rows, *arguments)
        Guard(rows, gid, name).once(CALL, lambda _: None, msgspec.json.encode(arguments).decode())


async def prepare(folder: Path, count: int) -> None:
    """Write the databases of all servers as they are when the last call has been answered."""
    gids = [f"tcc-{number}" for number in range(count)]
    for name in METHODS:
        database = await servers.open_database(name, folder / f"{name}.db", pieces=PIECES, cents=CENTS)
        await database.transact(lambda rows, name=name: _reserve(name, rows, gids))  # type: ignore[misc]
        await database.close()
    branches = tuple(Branch(name, method) for name, method in METHODS.items())
    states = [State(gid, 5.0, branches=branches) for gid in gids]
    database = await servers.open_database("coordinator", folder / "coordinator.db")
    log = DatabaseLog(database)
    await log.start()
    half = len(states) // 2
    decided = [tell(state, "confirm", "committed") for state in states[:half]]
    decided += [tell(state, "cancel", "aborted") for state in states[half:]]
    await log.write([(state, None) for state in decided])
    await database.close()


async def measure(count: int) -> int:
    """Print how long it takes until all is over. Returns 1 if something does not add up then."""
    with tempfile.TemporaryDirectory(prefix="rpcfw-recovery-") as place:
        folder, urls = Path(place), free_urls()
        await prepare(folder, count)
        command = ["-m", "tests.faults.transactions", "--serve"]
        all_urls = [f"{name}={url}" for name, url in urls.items()]
        processes = [Server([*command, name, place, *all_urls], "ready") for name in urls]
        began = time.monotonic()
        async with running(processes), servers.connect_to(urls["coordinator"]) as client:
            started = time.monotonic()
            while await client.stub(Coordinator).unfinished():
                await asyncio.sleep(0.1)
            ended = time.monotonic()
        used = resource.getrusage(resource.RUSAGE_CHILDREN)

        def read(name: str, query: str) -> list[tuple[Any, ...]]:
            with contextlib.closing(sqlite3.connect(folder / f"{name}.db")) as database:
                return database.execute(query).fetchall()

        wrong = audit(read, PIECES, CENTS)
        orders = len(read("orders", "SELECT number FROM orders"))
        if orders != count // 2:
            wrong.append(f"{orders} orders are confirmed, and not {count // 2}")
        print(
            f"{count} unfinished transactions: servers up after {started - began:.1f} s, all over after "
            f"{ended - began:.1f} s with {used.ru_utime + used.ru_stime:.1f} s of processor time; "
            f"{'; '.join(wrong) or 'all adds up'}"
        )
        return int(bool(wrong))


def main() -> int:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.recovery")
    parser.add_argument("--transactions", type=int, default=10_000)
    return asyncio.run(measure(parser.parse_args().transactions))


if __name__ == "__main__":
    sys.exit(main())
