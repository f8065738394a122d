"""Command-line client: ``python -m examples.consensus.store get|put|delete|list|watch|lock|status``."""

import argparse
import asyncio
import base64
import contextlib
import json
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import rpcfw
from examples import piped
from examples.consensus.store import secret
from examples.consensus.store.client import OutcomeUnknown, Store
from examples.consensus.store.contract import ServerStatus
from examples.consensus.store.server import TOKEN_HELP

SERVERS = "STORE_SERVERS"
NOT_DONE, UNKNOWN = 1, 3
"""Exit statuses for a failed operation and for an operation with an unknown outcome."""
_KILL_S = 5.0


def shown(key: str, value: bytes | None, revision: int) -> str:
    """Format a key and value as a line of JSON. Values that are not UTF-8 are Base64-encoded."""
    line: dict[str, Any] = {"key": key, "revision": revision}
    try:
        line["value"] = None if value is None else value.decode()
    except UnicodeDecodeError:
        line["base64"] = base64.b64encode(value or b"").decode()
    return json.dumps(line)


async def get(store: Store, options: argparse.Namespace) -> int:
    """Print the value of a key."""
    entry = await store.entry(options.key, stale=options.stale)
    if entry is None:
        return fail(f"there is no key {options.key!r}")
    if options.json:
        print(shown(entry.key, entry.value, entry.revision))
    else:
        sys.stdout.buffer.write(entry.value + (b"\n" if sys.stdout.isatty() else b""))
    return 0


async def put(store: Store, options: argparse.Namespace) -> int:
    """Set a value."""
    value = sys.stdin.buffer.read() if options.value == "-" else os.fsencode(options.value)
    revision = await store.put(options.key, value)
    if options.json:
        print(json.dumps({"revision": revision}))
    return 0


async def delete(store: Store, options: argparse.Namespace) -> int:
    """Delete a key."""
    return 0 if await store.delete(options.key) else fail(f"there is no key {options.key!r}")


async def entries(store: Store, options: argparse.Namespace) -> int:
    """Print all keys with a prefix."""
    for entry in (await store.entries(options.prefix, stale=options.stale)).entries:
        print(shown(entry.key, entry.value, entry.revision))
    return 0


async def watch(store: Store, options: argparse.Namespace) -> int:
    """Print changes until Ctrl-C."""
    prefix = options.key if options.prefix else None
    async with store.watch(options.key, prefix=prefix, after=options.after) as changes:
        async for change in changes:
            print(shown(change.key, change.value, change.revision), flush=True)
    return 0


async def lock(store: Store, options: argparse.Namespace) -> int:
    """Run a command while holding a lock. Without a command, hold the lock until Ctrl-C."""
    async with store.lock(options.name, options.ttl) as held:
        if not options.command:
            print(f"{options.name} is locked, with the token {held.token}", flush=True)
            await asyncio.Event().wait()
        environ = {**os.environ, "LOCK_TOKEN": str(held.token)}
        process = await asyncio.create_subprocess_exec(*options.command, env=environ)
        try:
            return await process.wait()
        finally:
            if process.returncode is None:  # the lock is lost
                process.terminate()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), _KILL_S)
                if process.returncode is None:
                    process.kill()
                    await process.wait()


async def status(store: Store, options: argparse.Namespace) -> int:
    """Print the status of each server."""
    found = sorted((await store.status()).items())
    servers = [told for _, told in found if isinstance(told, ServerStatus)]
    errors = [(address, told) for address, told in found if not isinstance(told, ServerStatus)]
    if options.json:
        known = [{name: getattr(told, name) for name in told.__struct_fields__} for told in servers]
        unknown = [{"address": address, "error": str(error)} for address, error in errors]
        print(json.dumps([*known, *unknown], indent=2))
    else:
        rows = [["SERVER", "ROLE", "TERM", "COMMIT", "APPLIED", "REVISION", "KEYS", "LEASES"]]
        for told in servers:
            numbers = told.term, told.commit, told.applied, told.revision, told.keys, told.leases
            rows.append([told.address, told.role, *map(str, numbers)])
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            print("  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)).rstrip())
        for address, error in errors:
            print(f"{address}  {error}")
    leads = any(told.role == "leader" for told in servers)
    return 0 if leads else fail("there is no leader: an election requires a majority of the servers")


async def servers(store: Store, options: argparse.Namespace) -> int:
    """Print or change the members of the cluster."""
    if options.addresses:
        await store.change_servers(options.addresses)
    told = [status for status in (await store.status()).values() if isinstance(status, ServerStatus)]
    for address in options.addresses or max(told, key=lambda status: status.term).voters if told else []:
        print(address)
    return 0 if told else fail("no server is reachable")


def fail(reason: str) -> int:
    """Print an error message and return the exit status for a failure."""
    print(reason, file=sys.stderr)
    return NOT_DONE


def parser() -> argparse.ArgumentParser:
    """Create the argument parser."""
    every = argparse.ArgumentParser(add_help=False)
    every.add_argument(
        "--servers",
        default=os.environ.get(SERVERS, ""),
        metavar="ADDRESS,ADDRESS,...",
        help=f"server addresses (default: ${SERVERS})",
    )
    every.add_argument(
        "--token-file", type=Path, metavar="FILE", help=f"{TOKEN_HELP} (default: ${secret.VARIABLE})"
    )
    every.add_argument("--json", action="store_true", help="print JSON")
    every.add_argument("--timeout", type=float, default=10.0, metavar="SECONDS", help="timeout for each call")
    read = argparse.ArgumentParser(add_help=False)
    read.add_argument("--stale", action="store_true", help="read from any server; the result may be stale")
    top = argparse.ArgumentParser(
        prog="python -m examples.consensus.store", description="A replicated key-value store."
    )
    commands = top.add_subparsers(required=True, metavar="COMMAND")

    def add(
        run: Callable[[Store, argparse.Namespace], Awaitable[int]], name: str, *more: argparse.ArgumentParser
    ) -> argparse.ArgumentParser:
        command = commands.add_parser(name, parents=[every, *more], help=run.__doc__, description=run.__doc__)
        command.set_defaults(run=run)
        return command

    add(get, "get", read).add_argument("key")
    command = add(put, "put")
    command.add_argument("key")
    command.add_argument("value", help="the value, or - to read it from standard input")
    add(delete, "delete").add_argument("key")
    add(entries, "list", read).add_argument("prefix", nargs="?", default="")
    command = add(watch, "watch")
    command.add_argument("key")
    command.add_argument("--prefix", action="store_true", help="watch all keys with this prefix")
    command.add_argument(
        "--after", type=int, metavar="REVISION", help="start after this revision (default: the current one)"
    )
    command = add(lock, "lock")
    command.add_argument(
        "--ttl",
        type=float,
        default=10.0,
        metavar="SECONDS",
        help="time after which an unresponsive holder loses the lock",
    )
    command.add_argument("name")
    command.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        help="command to run; it receives the fencing token in LOCK_TOKEN",
    )
    add(status, "status")
    add(servers, "servers").add_argument(
        "addresses",
        nargs="*",
        metavar="ADDRESS",
        help="the new members; start new servers with --join first",
    )
    return top


async def run(options: argparse.Namespace) -> int:
    """Connect to the store and run the selected command."""
    token = secret.read(options.token_file)
    async with Store.connect(options.servers, timeout_s=options.timeout, token=token) as store:
        return int(await options.run(store, options))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit status."""
    top = parser()
    options = top.parse_args(arguments)
    if not options.servers:
        top.error(
            f"no servers specified: pass --servers tcp://10.0.0.1:7001,tcp://10.0.0.2:7001,... or set {SERVERS}"
        )
    try:
        return asyncio.run(run(options))
    except KeyboardInterrupt:
        return 130
    except OutcomeUnknown as error:
        print(error, file=sys.stderr)
        return UNKNOWN
    except (rpcfw.RpcError, rpcfw.ServiceError, OSError, ValueError) as error:
        return fail(str(error))


if __name__ == "__main__":
    piped.run(main)
