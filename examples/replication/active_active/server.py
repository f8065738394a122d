"""Run a server: ``python -m examples.replication.active_active.server NAME DIRECTORY a=tcp://... b=tcp://...``."""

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
    """Run one of the servers. A fatal error, such as a disk failure, aborts the block.

    Args:
        name: this server's name.
        servers: the addresses of all servers by name, including this one.
        storage: storage for this server's changes.
        time_of_day: a function that returns the Unix timestamp.
        listen: the address to listen on. Defaults to the server's address.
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
    parser.add_argument("name", help="name of this server")
    parser.add_argument("directory", type=Path, help="data directory; each server needs its own")
    parser.add_argument("servers", nargs="+", metavar="NAME=URL", help="all servers, including this one")
    options = parser.parse_args()
    servers = dict(server.partition("=")[::2] for server in options.servers)
    if options.name not in servers:
        parser.error(f"{options.name!r} is not one of the servers {', '.join(servers)}")
    run(options.name, serve(options.name, options.directory, servers))


if __name__ == "__main__":
    main()
