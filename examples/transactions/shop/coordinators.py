"""Run one of several coordinators for the shop. The coordinators replicate their log with Raft.

    python -m examples.transactions.shop.coordinators URL FOLDER coordinator=URL,URL,URL orders=URL stock=URL ...

To share a database instead, pass its URL in place of the folder. These processes replace the ``coordinator`` server,
but do not provide the broker that reliable messages need.
"""

import argparse
import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncIterator, Callable, Mapping

import rpcfw
from examples.transactions import lease, log
from examples.transactions.coordinator import KEEP_S, Coordinator
from examples.transactions.database import Database, database_at
from examples.transactions.lease import Lease
from examples.transactions.log import DatabaseLog, Log
from examples.transactions.replica import Election, Leadership, Replica
from examples.transactions.replicated_log import LogMachine, ReplicatedLog
from examples.transactions.shop.servers import PARTICIPANTS, SCHEMES, branches_of, connect_to
from rpcfw.raft import Member
from rpcfw.storage import FileStorage, Storage

IN_MEMORY_S = 3600.0
"""How long the replicated log keeps finished transactions in memory."""
TABLES = (*log.TABLES, lease.TABLE)
"""The tables of a shared database."""
LIMITS = rpcfw.Limits(min_ping_interval_s=0.2)
"""Clients ping frequently to detect a failed leader."""


@contextlib.asynccontextmanager
async def serving(
    url: str,
    urls: Mapping[str, str],
    storage: Storage | None,
    listen: str = "",
    connect: Callable[..., rpcfw.Client] = rpcfw.connect,
    database: Database | None = None,
) -> AsyncIterator[rpcfw.Server]:
    """Run one of the coordinators.

    Args:
        url: this coordinator's URL.
        urls: all server URLs by name. The coordinators' URLs are separated by commas.
        storage: storage for this coordinator's copy of the log, or None to use `database`.
        listen: the address to listen on. Defaults to `url`.
        connect: the function that creates clients.
        database: a database shared by all coordinators. It must contain `TABLES`.
    """
    async with contextlib.AsyncExitStack() as stack:
        clients = {
            name: await stack.enter_async_context(connect_to(urls[name], connect=connect))
            for name in PARTICIPANTS
        }
        branches = branches_of(clients)

        def replica(election: Election, new_log: Callable[[], Log], keep_s: float) -> Replica:
            return Replica(election, lambda: Coordinator(new_log(), branches, list(SCHEMES), keep_s=keep_s))

        if storage is None:
            assert database is not None
            held = Lease(database, url)
            served = replica(held, lambda: DatabaseLog(database), KEEP_S)
            server = rpcfw.serve(served, lifespan=_both(held, served), listen=listen or url, limits=LIMITS)
        else:
            machine = LogMachine()
            voters = urls["coordinator"].split(",")
            member = Member(url, machine, storage, voters=voters, connect=connect)
            served = replica(Leadership(member), lambda: ReplicatedLog(member, machine), IN_MEMORY_S)
            services = served, member.service
            server = rpcfw.serve(
                *services, lifespan=_both(member, served), listen=listen or url, limits=LIMITS
            )
            server.before_drain(member.hand_over)
        yield await stack.enter_async_context(server)


def _both(
    first: contextlib.AbstractAsyncContextManager[object], second: Replica
) -> Callable[[], contextlib.AbstractAsyncContextManager[None]]:
    @contextlib.asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        async with first, second:
            yield

    return lifespan


async def run(url: str, urls: Mapping[str, str], place: str) -> None:
    """Serve until SIGINT or SIGTERM."""
    ending = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ending.set)
    async with contextlib.AsyncExitStack() as stack:
        storage = database = None
        if "://" in place:
            database = database_at(place, TABLES)
            stack.push_async_callback(database.close)
        else:
            storage = FileStorage(place)
        server = await stack.enter_async_context(serving(url, urls, storage, database=database))
        print(f"coordinator serves at {url}", flush=True)
        waiting = {asyncio.create_task(ending.wait()), asyncio.create_task(server.wait_closed())}
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        for task in waiting:
            task.cancel()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(prog="python -m examples.transactions.shop.coordinators")
    parser.add_argument("url", help="URL of this coordinator")
    parser.add_argument(
        "place",
        help="directory for this coordinator's copy of the log, or the URL of a shared database "
        "(postgresql://USER@HOST/NAME or mysql://USER@HOST/NAME)",
    )
    parser.add_argument(
        "urls",
        nargs="+",
        metavar="NAME=URL",
        help="all servers; coordinator=URL,URL,URL lists all coordinators",
    )
    options = parser.parse_args()
    urls = dict(server.partition("=")[::2] for server in options.urls)
    if {*urls} != {"coordinator", *PARTICIPANTS}:
        parser.error(
            "give URLs for each of coordinator, orders, stock, accounts, as in stock=tcp://127.0.0.1:7002"
        )
    if options.url not in urls["coordinator"].split(","):
        parser.error(f"{options.url} is not one of the coordinators {urls['coordinator']}")
    try:
        asyncio.run(run(options.url, urls, options.place))
    except (OSError, ValueError, rpcfw.RpcError) as error:
        sys.exit(f"{options.url}: {error}")


if __name__ == "__main__":
    main()
