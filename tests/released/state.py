"""Servers that keep state on disk, and the scenarios that record their files.

`python -m tests.released.state FOLDER` records the files with the imported rpcfw. `test_state.py` restarts from them.
Member addresses are stored in the files, so they are fixed names that are mapped to free loopback ports.
"""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Any

import rpcfw
from examples.consensus.store import commands
from examples.consensus.store.machine import StoreMachine
from examples.ports import free_url
from examples.transactions.context import Transactions
from examples.transactions.contract import Coordinator
from examples.transactions.replicated_log import LogMachine
from examples.transactions.scheme import GID
from examples.transactions.shop import coordinators, servers
from rpcfw.naming import NamingRegistry, replicated
from rpcfw.raft import Member, MemberOptions, Sessions, salvage
from rpcfw.storage import FileStorage

VOTERS = [f"tcp://member-{number}.invalid:7000" for number in (1, 2, 3)]
SOLE_VOTER = VOTERS[0]
REGISTRATION = rpcfw.Registration(
    "shop.Orders",
    rpcfw.Endpoint.parse("tcp://orders.invalid:7001?weight=50&zone=a"),
    version="2.1",
    instance="0123456789abcdef",
    started_at=1_700_000_000.5,
)
TRANSACTIONS = {
    "tcc-open": "reserve",
    "saga-open": "take",
    "at-open": "take",
    "tcc-decided": "reserve",
    "2pc-decided": "take",
    "xa-decided": "take",
}
"""Unfinished transactions and their stock methods. Each takes 2 of 10 items of a product named after it."""


def free_urls(names: Iterable[str]) -> dict[str, str]:
    """Return a free loopback address for each name."""
    return {name: free_url() for name in names}


async def until(condition: Callable[[], object]) -> None:
    """Wait until the condition is true."""
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.01)


class Words:
    """A state machine that appends each command to a list."""

    def __init__(self) -> None:
        self.words: list[bytes] = []

    def apply(self, command: bytes) -> int:
        self.words.append(command)
        return len(self.words)

    def save(self) -> bytes:
        return b" ".join(self.words)

    def load(self, state: bytes) -> None:
        self.words = state.split()


@contextlib.asynccontextmanager
async def raft_cluster(folder: Path, **options: int) -> AsyncIterator[tuple[Member, list[Words]]]:
    """Run three members with `Sessions`, and yield the leader and the state machines."""
    urls, machines, members = free_urls(VOTERS), [Words() for _ in VOTERS], []

    def connect(address: str, **arguments: Any) -> rpcfw.Client:
        return rpcfw.connect(urls[address], **arguments)

    async with contextlib.AsyncExitStack() as stack:
        for number, (address, machine) in enumerate(zip(VOTERS, machines, strict=True), 1):
            storage = FileStorage(folder / f"member-{number}")
            member = Member(
                address,
                Sessions(machine),
                storage,
                voters=VOTERS,
                connect=connect,
                options=MemberOptions(**options),
            )
            await stack.enter_async_context(
                rpcfw.serve(member.service, lifespan=member, listen=urls[address])
            )
            members.append(member)
        await until(lambda: any(member.status.role == "leader" for member in members))
        yield next(member for member in members if member.status.role == "leader"), machines


@contextlib.asynccontextmanager
async def registry(folder: Path) -> AsyncIterator[tuple[rpcfw.Server, str]]:
    """Run a replicated registry with one member, and yield its server and URL."""
    async with replicated.serve(
        "tcp://127.0.0.1:0", peers=[SOLE_VOTER], advertise=SOLE_VOTER, data=folder, lease_s=60, grace_s=0.1
    ) as server:
        yield server, server.endpoint.address.replace("tcp://", "rpcfw://")


@contextlib.asynccontextmanager
async def shop(
    folder: Path, *, is_replicated: bool, middleware: Iterable[rpcfw.Middleware] = ()
) -> AsyncIterator[dict[str, str]]:
    """Run the coordinator and the stock server of the example shop, and yield the addresses.

    The other two participants take part in no recorded transaction, so they run a placeholder service.
    """
    urls = free_urls(servers.TABLES)
    async with contextlib.AsyncExitStack() as stack:
        for name in ("orders", "accounts"):
            await stack.enter_async_context(rpcfw.serve(Idle(), listen=urls[name]))
        for name in ("coordinator", "stock"):
            if name == "coordinator" and is_replicated:
                storage, named = FileStorage(folder / name), {**urls, name: SOLE_VOTER}
                await stack.enter_async_context(coordinators.serving(SOLE_VOTER, named, storage, urls[name]))
                continue
            database = await servers.open_database(name, folder / f"{name}.db")
            stack.push_async_callback(database.close)
            await stack.enter_async_context(servers.serving(name, urls, database, middleware=[*middleware]))
        yield urls


@rpcfw.service("released.Idle")
class Idle:
    """Occupies the address of an unused participant."""

    async def ping(self) -> None: ...


def query(path: Path, statement: str) -> list[Any]:
    """Run one statement on a SQLite file and return its rows."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def copy_files(source: Path, target: Path) -> None:
    """Copy the files of a `FileStorage` folder, without its lock file."""
    target.mkdir(parents=True)
    for path in source.iterdir():
        if path.stat().st_size:
            (target / path.name).write_bytes(path.read_bytes())


async def record_raft(work: Path, target: Path) -> None:
    """Record three members, each with a snapshot and later journal entries."""
    async with raft_cluster(work, compact_after_bytes=1, keep_entries=1) as (leader, machines):
        client = await leader.propose(Sessions.OPEN)
        for number, word in enumerate((b"tea", b"milk"), 1):
            await leader.propose(Sessions.once(client, number, word))
        await until(lambda: all(len(machine.words) == 2 for machine in machines))
        await until(lambda: all([*member.glob("state-*")] for member in work.iterdir()))
        await asyncio.sleep(0.5)  # snapshots are written in the background
    async with raft_cluster(work) as (leader, machines):
        await leader.propose(Sessions.once(client, 3, b"sugar"))
        await leader.propose(Sessions.plain(b"lemon"))
        await until(lambda: all(len(machine.words) == 4 for machine in machines))
    for member in work.iterdir():
        copy_files(member, target / member.name)


async def record_registry(work: Path, target: Path) -> None:
    """Record a registry that holds one registration and one name."""
    async with registry(work) as (_, url):
        client = NamingRegistry.from_url(url)
        async with client.register(REGISTRATION), client.bind("printer", REGISTRATION):
            copy_files(work, target)
        await client.close()


async def record_store(work: Path, target: Path) -> None:
    """Record a store snapshot with a client session, a held lock, a waiter and a leased key."""
    storage, voters = FileStorage(work), [SOLE_VOTER]
    member = Member(SOLE_VOTER, Sessions(StoreMachine()), storage, voters=voters)
    async with member:
        await until(lambda: member.status.role == "leader")
        client = await member.propose(Sessions.OPEN)
        changes = (
            commands.Grant(60.0, "lock"),
            commands.Grant(60.0, "lock"),
            commands.Put("leased", b"1", lease=1, token=1),
            commands.Put("kept", b"2"),
            commands.Append("kept", b"3"),
        )
        for number, change in enumerate(changes, 1):
            await member.propose(Sessions.once(client, number, commands.encode(change)))
        target.mkdir(parents=True)
        (target / "snapshot").write_bytes(await member.backup())


def drop_commits(handler: rpcfw.Handler) -> rpcfw.Handler:
    """Reject the coordinator's commit messages, so that decided transactions stay unfinished."""

    async def filtered(call: rpcfw.Call) -> Any:
        if call.method.path == "transactions.Branches/act" and call.arguments[3] in ("confirm", "commit"):
            raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the participant is unavailable")
        return await handler(call)

    return filtered


async def record_transactions(work: Path, target: Path, *, is_replicated: bool) -> None:
    """Record the coordinator's log and the participant's tables while `TRANSACTIONS` are unfinished."""
    work.mkdir()
    target.mkdir(parents=True)
    async with (
        shop(work, is_replicated=is_replicated, middleware=[drop_commits]) as urls,
        servers.connect_to(urls["coordinator"]) as to_coordinator,
    ):
        coordinator = to_coordinator.stub(Coordinator)
        async with servers.connect_to(urls["stock"], [Transactions(coordinator).enlist]) as to_stock:
            for gid, method in TRANSACTIONS.items():
                # The stock server runs on this loop, and may hold the write lock.
                insert = f"INSERT INTO stock VALUES ('{gid}', 10, 0, 100)"
                await asyncio.to_thread(query, work / "stock.db", insert)
                await coordinator.begin(gid, 3600.0, "ada")
                scheme = gid.partition("-")[0]
                stock = to_stock.stub(servers.SHOPS.get(f"{scheme}-coordinated", servers.SHOPS[scheme]).Stock)
                await getattr(rpcfw.with_options(stock, metadata={GID: gid}), method)(gid, 2)
                if gid.endswith("decided"):
                    assert await coordinator.decide(gid, True) == "committed"
        for path in work.glob("*.db"):
            with contextlib.closing(sqlite3.connect(path)) as connection:
                (target / f"{path.stem}.sql").write_text("\n".join(connection.iterdump()) + "\n")
        if is_replicated:
            copy_files(work / "coordinator", target / "coordinator")
    if is_replicated:
        copy_files(target / "coordinator", work / "copy")
        async with FileStorage(work / "copy") as storage:
            (target / "snapshot").write_bytes(await salvage(storage, LogMachine()))


async def record(target: Path) -> None:
    """Record all scenarios into a release's `stored` folder."""
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        await record_raft(work / "raft", target / "raft")
        await record_registry(work / "registry", target / "registry")
        await record_store(work / "store", target / "store")
        for kind in ("single", "replicated"):
            await record_transactions(
                work / kind, target / "transactions" / kind, is_replicated=kind != "single"
            )


if __name__ == "__main__":
    asyncio.run(record(Path(sys.argv[1])))
