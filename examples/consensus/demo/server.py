"""A store server for the demo. It connects to the other servers through relays."""

import argparse
import asyncio
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import uvloop

import rpcfw
from examples.consensus.store.server import serving
from rpcfw.storage import FileStorage


async def serve(address: str, folder: Path, servers: Sequence[str], relays: Mapping[str, str]) -> None:
    """Serve until stdin closes. If `servers` is empty, wait for a leader to add this server."""

    def connect(to: str, **options: Any) -> rpcfw.Client:
        return rpcfw.connect(relays.get(to, to), **options)

    async with serving(address, servers, FileStorage(folder), connect=connect):
        print(f"serving at {address}", flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


def main() -> None:
    """Read the command line and serve."""
    parser = argparse.ArgumentParser(prog="python -m examples.consensus.demo.server")
    parser.add_argument("address")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--servers", default="", help="comma-separated initial members of a new cluster")
    parser.add_argument("--relay", action="append", default=[], metavar="ADDRESS=RELAY")
    options = parser.parse_args()
    relays = dict(relay.split("=", 1) for relay in options.relay)
    servers = [server for server in options.servers.split(",") if server]
    uvloop.run(serve(options.address, options.folder, servers, relays))


if __name__ == "__main__":
    main()
