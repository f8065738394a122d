"""Run one of the shop's servers as a process of the demo.

    python -m examples.transactions.demo.server stock DATABASE stock=tcp://... ... [--control tcp://... --record FILE]

With the last two options, the server records its events and kills itself at the one set by `CrashControl.die_at`.
"""

import argparse
import asyncio
import contextlib
import sys
from pathlib import Path

import uvloop

import rpcfw
from examples.transactions.database import Tables, seed
from examples.transactions.demo.recorder import LOOKS, Kind, ProcessRecorder, SeenDatabase
from examples.transactions.shop import coordinators
from examples.transactions.shop.servers import open_database, serving
from rpcfw.crash_points import HOST
from rpcfw.storage import FileStorage

PIECES, CENTS = 10**6, 10**8
"""The initial stock of each product and the initial balance of each account."""
STRANGERS = 32
"""Number of additional products and customers, used for load without contention."""


@rpcfw.service("demo.CrashControl")
class CrashControl:
    """A service that makes a recorded server kill itself at a chosen event."""

    def __init__(self, recorder: ProcessRecorder) -> None:
        self._recorder = recorder

    async def die_at(self, kind: Kind, what: str, nth: int) -> None:
        """Kill the process at the `nth` matching event."""
        self._recorder.die_at(kind, what, nth)


async def serve(options: argparse.Namespace) -> None:
    """Serve until stdin closes, which happens when the demo exits."""
    name, record = options.name, options.record
    urls = dict(server.split("=", 1) for server in options.urls)
    who, _, number = name.partition("-")
    connect = rpcfw.connect
    recorder: ProcessRecorder | None = None
    async with contextlib.AsyncExitStack() as stack:
        if record is not None:
            recorder = ProcessRecorder(who, stack.enter_context(record.open("ab", buffering=0)))
            HOST.set(recorder)
            connect = recorder.connect({url: other for other, url in urls.items()})
            await stack.enter_async_context(rpcfw.serve(CrashControl(recorder), listen=options.control))
        if number:
            url, storage = urls[who].split(",")[int(number) - 1], FileStorage(options.database)
            await stack.enter_async_context(coordinators.serving(url, urls, storage, connect=connect))
        else:
            database = await open_database(name, options.database, pieces=PIECES, cents=CENTS)
            stack.push_async_callback(database.close)
            if name in {"stock", "accounts"}:
                query = f"SELECT 1 FROM {name} LIMIT 1 OFFSET {STRANGERS - 1}"
                await seed(database, query, lambda tables: _add_strangers(name, tables))
            if recorder is not None and name in LOOKS and "://" not in options.database:
                # SQLite only: on a server, these queries would take locks.
                database = SeenDatabase(database, recorder, LOOKS[name])
                await database.transact(lambda _: None)

            def observers(other: str) -> list[rpcfw.Observer]:
                return [] if recorder is None else recorder.observers(urls[other], other)

            await stack.enter_async_context(
                serving(name, urls, database, connect=connect, observers=observers)
            )
        if recorder is not None:
            recorder.note("started")
        print("ready", flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


def _add_strangers(name: str, tables: Tables) -> None:
    for number in range(STRANGERS):
        if name == "stock":
            tables.add("stock", sku=f"sku-{number}", available=PIECES, frozen=0, price_cents=100)
        if name == "accounts":
            tables.add("accounts", owner=f"user-{number}", available=CENTS, frozen=0)


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(prog="python -m examples.transactions.demo.server")
    parser.add_argument("name")
    parser.add_argument("database", help="database URL or file path")
    parser.add_argument("urls", nargs="+", metavar="NAME=URL")
    parser.add_argument("--control", default="", help="where to serve CrashControl")
    parser.add_argument("--record", type=Path, help="file to record events in")
    options = parser.parse_args()
    try:
        uvloop.run(serve(options))
    except (OSError, ValueError, rpcfw.RpcError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
