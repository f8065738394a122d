"""Runs a server: ``python -m examples.replication.active_active.server NAME DIRECTORY a=tcp://... b=tcp://...``."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path

import rpcfw
from examples.background import background, run
from examples.replication.active_active.contract import ChangesService
from examples.replication.active_active.disk import ChangeStore
from examples.replication.active_active.node import Node
from examples.replication.peers import ANSWER_S, LIMITS, connect
from rpcfw.storage import FileStorage, Storage


@contextlib.asynccontextmanager
async def serving(
    name: str,
    servers: Mapping[str, str],
    storage: Storage,
    time_of_day: Callable[[], float] = time.time,
    listen: str | None = None,
) -> AsyncIterator[Node]:
    """Run one of the servers. A fatal error, such as one of its disk, ends the block.

    Args:
        name: which.
        servers: the addresses of all, this one too.
        storage: for its changes.
        time_of_day: in seconds since 1970.
        listen: where to listen, if that is not its address.
    """
    disk = await ChangeStore.open(storage)
    node = Node(name, disk, time_of_day)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(disk[0].close)
        others = [
            (await stack.enter_async_context(connect(address))).stub(ChangesService)
            for other, address in servers.items()
            if other != name
        ]
        start = await stack.enter_async_context(background())
        async with rpcfw.serve(node, listen=listen or servers[name], limits=LIMITS, grace_s=ANSWER_S):
            for other in others:
                start(node.follow(other))
            yield node


async def serve(name: str, directory: Path, servers: Mapping[str, str]) -> None:
    """Serve until the process ends."""
    async with FileStorage(directory) as storage, serving(name, servers, storage):
        print(f"{name} serves at {servers[name]}", flush=True)
        await asyncio.Event().wait()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.replication.active_active.server", description=__doc__
    )
    parser.add_argument("name", help="which of the servers this is")
    parser.add_argument("directory", type=Path, help="for its files; each server has its own")
    parser.add_argument("servers", nargs="+", metavar="NAME=URL", help="all servers, this one too")
    options = parser.parse_args()
    servers = dict(server.partition("=")[::2] for server in options.servers)
    if options.name not in servers:
        parser.error(f"{options.name!r} is none of the servers {', '.join(servers)}")
    run(options.name, serve(options.name, options.directory, servers))


if __name__ == "__main__":
    main()
