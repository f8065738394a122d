"""Run a server or the failover service as a separate process.

``python -m examples.replication.master_slave.server ADDRESS DIRECTORY FAILOVER SERVER...``

To run the failover service, pass its address as both ADDRESS and FAILOVER.
"""

import argparse
import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from pathlib import Path

import rpcfw
from examples.background import background, run
from examples.replication.master_slave.contract import BinaryLogService, FailoverService
from examples.replication.master_slave.disk import LogStore
from examples.replication.master_slave.failover_service import Arbiter
from examples.replication.master_slave.options import Options
from examples.replication.master_slave.replica import Replica
from examples.replication.peers import ANSWER_S, LIMITS, connect
from rpcfw.storage import FileStorage, Storage


@contextlib.asynccontextmanager
async def serving(
    address: str,
    servers: Collection[str],
    failover: str,
    storage: Storage,
    options: Options,
    listen: str | None = None,
) -> AsyncIterator[Replica]:
    """Run one of the servers. A fatal error, such as a disk failure, aborts the block.

    Args:
        address: this server's address.
        servers: the addresses of all servers, including this one.
        failover: the address of the failover service.
        storage: storage for this server's log.
        options: this server's replication options.
        listen: the address to listen on. Defaults to `address`.
    """
    disk = await LogStore.open(storage)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(disk[0].close)
        others = {
            other: (await stack.enter_async_context(connect(other))).stub(BinaryLogService)
            for other in servers
            if other != address
        }
        arbiter = (await stack.enter_async_context(connect(failover))).stub(FailoverService)
        start = await stack.enter_async_context(background())
        replica = Replica(address, disk, others, arbiter, options, start)
        async with rpcfw.serve(replica, listen=listen or address, limits=LIMITS, grace_s=ANSWER_S):
            for task in (replica.apply(), replica.beat()):
                start(task)
            yield replica


async def serve(address: str, directory: Path, failover: str, servers: Collection[str], copies: int) -> None:
    """Serve until the process ends."""
    async with contextlib.AsyncExitStack() as stack:
        storage = await stack.enter_async_context(FileStorage(directory))
        if address == failover:
            arbiter = await Arbiter.open(storage, servers, copies)
            await stack.enter_async_context(rpcfw.serve(arbiter, listen=address, limits=LIMITS))
        else:
            await stack.enter_async_context(serving(address, servers, failover, storage, Options(copies)))
        print(f"serving at {address}", flush=True)
        await asyncio.Event().wait()


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.replication.master_slave.server", description=__doc__
    )
    parser.add_argument("address", help="address of this server, such as tcp://127.0.0.1:7001")
    parser.add_argument("directory", type=Path, help="data directory; each server needs its own")
    parser.add_argument("failover", help="address of the failover service")
    parser.add_argument("servers", nargs="+", metavar="server", help="addresses of all servers")
    parser.add_argument(
        "--copies",
        type=int,
        default=1,
        help="number of slaves that must store a write; 0 for asynchronous replication",
    )
    options = parser.parse_args()
    if options.address not in (options.failover, *options.servers):
        parser.error(f"{options.address} is neither the failover service nor one of the servers")
    serving = serve(options.address, options.directory, options.failover, options.servers, options.copies)
    run(options.address, serving)


if __name__ == "__main__":
    main()
