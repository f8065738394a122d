"""Run a store server: ``python -m examples.consensus.store.server ADDRESS FOLDER ADDRESS ADDRESS ADDRESS``."""

import argparse
import asyncio
import contextlib
import functools
import signal
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import rpcfw
from examples.consensus.store import secret
from examples.consensus.store.client import Store
from examples.consensus.store.contract import ServerStatus
from examples.consensus.store.lease_clock import LeaseClock
from examples.consensus.store.machine import StoreMachine
from examples.consensus.store.services import KeyValueStore, Leases, Servers
from examples.consensus.store.watchers import Watchers
from rpcfw.raft import Member, Sessions
from rpcfw.storage import FileStorage, Storage

GRACE_S = 2.0
ASK_S = 3.0
JOIN_S = 600.0
"""Timeout for joining a cluster, which includes copying a possibly large log."""
TOKEN_HELP = "file containing the secret shared by all servers and clients"


@contextlib.asynccontextmanager
async def serving(
    address: str,
    servers: Sequence[str],
    storage: Storage,
    listen: str | None = None,
    connect: Callable[..., rpcfw.Client] = rpcfw.connect,
    token: str = "",
) -> AsyncIterator[rpcfw.Server]:
    """Run one of `servers`.

    Args:
        storage: storage used only for this server's log.
        listen: the address to listen on. Defaults to `address`.
        connect: the function that creates clients for the other servers.
        token: a secret shared by all servers and clients. Without it, there is no authentication.
    """
    machine, watchers = StoreMachine(), Watchers()
    machine.on_change = watchers.tell
    if token:
        connect = functools.partial(connect, middleware=secret.of_client(token))
    member = Member(address, Sessions(machine), storage, voters=servers, connect=connect)
    clock = LeaseClock(member, machine, watchers)

    @contextlib.asynccontextmanager
    async def lifespan() -> AsyncIterator[None]:
        async with member, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(clock.run())
            yield
            running.cancel()

    services = KeyValueStore(member, machine, watchers), Leases(member, machine, clock), Servers(member)
    async with rpcfw.serve(
        *(member.service, *services),
        lifespan=lifespan,
        middleware=secret.of_server(token),
        listen=listen or address,
        limits=rpcfw.Limits(min_ping_interval_s=0.2),  # lets clients detect a failed leader quickly
        grace_s=GRACE_S,
    ) as server:
        server.before_drain(member.hand_over)
        yield server


async def join(address: str, servers: Sequence[str], token: str = "") -> None:
    """Add this running server to an existing cluster, unless it is already a member.

    Raises:
        ConnectionError: none of the other servers is reachable.
    """
    async with Store.connect(",".join(servers), timeout_s=ASK_S, token=token) as store:
        told = [status for status in (await store.status()).values() if isinstance(status, ServerStatus)]
    if any(address in status.voters for status in told):
        return
    running = [status for status in told if status.voters]
    if not running:
        raise ConnectionError("none of the other servers is reachable: --join requires a running cluster")
    others = ",".join(status.address for status in running)
    async with Store.connect(others, timeout_s=JOIN_S, token=token) as store:
        await store.add_server(address)


async def run(address: str, servers: Sequence[str], folder: Path, token: str, joins: bool = False) -> None:
    """Serve until SIGINT or SIGTERM."""
    ending = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ending.set)
    async with serving(address, [] if joins else servers, FileStorage(folder), token=token) as server:
        waiting = {asyncio.create_task(ending.wait()), asyncio.create_task(server.wait_closed())}
        try:
            if joins:
                joining = asyncio.create_task(join(address, servers, token))
                waiting.add(joining)
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                if not joining.done():
                    return
                waiting.remove(joining)
                joining.result()
            # Unbuffered, `print` writes `end` separately, which mixes the lines of servers that share a terminal.
            print(f"{address} serves; its log is in {folder}\n", end="", flush=True)
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waiting:
                task.cancel()


def parse(arguments: Sequence[str] | None = None) -> tuple[str, list[str], Path, str, bool]:
    """Parse the command line into the arguments of `run`. Exit if it is invalid."""
    parser = argparse.ArgumentParser(
        prog="python -m examples.consensus.store.server",
        description="Run one server of a replicated key-value store. Start all servers with the same addresses.",
    )
    parser.add_argument("server", help="address or name of this server")
    parser.add_argument("folder", type=Path, help="log directory; each server needs its own")
    parser.add_argument(
        "servers",
        nargs="+",
        metavar="[NAME=]ADDRESS",
        help="all servers, including this one, such as tcp://10.0.0.1:7001",
    )
    parser.add_argument(
        "--join",
        action="store_true",
        help="add this server to a running cluster",
    )
    parser.add_argument(
        "--token-file", type=Path, metavar="FILE", help=f"{TOKEN_HELP} (default: ${secret.VARIABLE})"
    )
    options = parser.parse_args(arguments)
    addresses: dict[str, str] = {}
    for text in options.servers:
        name, equals, address = text.partition("=")
        if not equals or "://" in name:
            name = address = text
        try:
            endpoint = rpcfw.Endpoint.parse(address)
        except ValueError as error:
            parser.exit(2, f"{error}\n")
        if not endpoint.port:
            parser.exit(2, f"{address!r} needs a fixed port: use {endpoint.scheme}://HOST:7001\n")
        if name in addresses or address in addresses.values():
            parser.exit(2, f"{text!r} is listed twice: each server needs its own name and address\n")
        addresses[name] = address
    own = addresses[options.server] if options.server in addresses else str(options.server)
    if own not in addresses.values():
        parser.exit(2, f"{own!r} is not one of the servers {', '.join(addresses)}\n")
    try:
        token = secret.read(options.token_file)
    except (OSError, UnicodeDecodeError) as error:
        parser.exit(2, f"--token-file: {error}\n")
    if options.join and len(addresses) == 1:
        parser.exit(2, "--join: also list the servers that are already running\n")
    return own, [*addresses.values()], options.folder, token, options.join


def main() -> None:
    """Parse the command line and run the server."""
    address, servers, folder, token, joins = parse()
    reason: BaseException | None = None
    try:
        asyncio.run(run(address, servers, folder, token, joins))
    except* (OSError, RuntimeError, ValueError, rpcfw.RpcError) as errors:
        reason = errors
    while isinstance(reason, BaseExceptionGroup):
        reason = reason.exceptions[0]
    if isinstance(reason, OSError) and reason.filename:
        sys.exit(f"{address}: {reason.filename}: {reason.strerror}")
    if reason is not None:
        sys.exit(f"{address}: {reason}")


if __name__ == "__main__":
    main()
