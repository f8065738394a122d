"""A replicated service, and the scenario that records its members' folders and a backup.

`python -m tests.released.replicated FOLDER` records them with the imported rpcfw. `test_replicated.py` restarts from
them.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import json
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import pydantic

import rpcfw
import rpcfw.raft
from tests.released.state import VOTERS, copy_files, free_urls, until


class Guest(pydantic.BaseModel):
    name: str
    meal: str = "any"


@dataclasses.dataclass
class Ticket:
    guest: Guest
    price: Decimal
    booked_at: datetime.datetime
    code: int


class Taken(rpcfw.ServiceError):
    seat: int


@rpcfw.raft.replicated(shared_keys=True)
@rpcfw.service("shop.Seats")
class Seats:
    """Each ticket has the time and a random number of its command, which a replay of the log must reproduce."""

    tickets: dict[int, Ticket]
    attempts: int

    @rpcfw.method(raises=[Taken])
    async def book(self, seat: int, guest: Guest, price: Decimal = Decimal("3.25")) -> int:
        self.attempts += 1
        if seat in self.tickets:
            raise Taken(seat)
        self.tickets[seat] = Ticket(guest, price, rpcfw.raft.now(), rpcfw.raft.random().getrandbits(32))
        return self.attempts

    @rpcfw.raft.reads
    async def describe(self) -> list[str]:
        return [
            f"{seat}: {one.guest.model_dump(exclude_unset=True)} {one.price} {one.booked_at.isoformat()} {one.code}"
            for seat, one in self.tickets.items()
        ]


@contextlib.asynccontextmanager
async def cluster(
    folder: Path, voters: Sequence[str] = VOTERS, **options: int
) -> AsyncIterator[tuple[Seats, list[str]]]:
    """Run a member for each voter, and yield a stub and the members' URLs."""
    urls = free_urls(voters)

    def connect(address: str, **arguments: Any) -> rpcfw.Client:
        return rpcfw.connect(urls[address], **arguments)

    async with contextlib.AsyncExitStack() as stack:
        for number, address in enumerate(voters, 1):
            server = rpcfw.raft.serve(
                Seats,
                address,
                data=folder / f"member-{number}",
                peers=voters,
                connect=connect,
                options=rpcfw.raft.MemberOptions(**options),
                listen=urls[address],
            )
            await stack.enter_async_context(server)
        client = await stack.enter_async_context(rpcfw.connect(urls[voters[0]], timeout_s=60))
        yield client.stub(Seats), [*urls.values()]


async def book(seats: Seats, key: str, seat: int) -> int | str:
    """Book a seat with an idempotency key. Return the number of the attempt, or "taken"."""
    try:
        return await rpcfw.with_options(seats, metadata={":key": key.encode()}).book(seat, Guest(name=key))
    except Taken:
        return "taken"


async def _leader(urls: Sequence[str]) -> str:
    """Return the leader's URL. The command line cannot follow a redirect to a member's fixed name."""
    async with rpcfw.connect(urls[0]) as client:
        return urls[VOTERS.index((await client.stub(rpcfw.raft.Admin).status()).leader)]


async def record(work: Path, target: Path) -> None:
    """Record three members with a snapshot and later log entries, a backup, and the tickets in both."""
    async with cluster(work, compact_after_bytes=1, keep_entries=1) as (seats, _):
        assert [await book(seats, "ada", 1), await book(seats, "bob", 1)] == [1, "taken"]
        await seats.book(2, Guest(name="eve", meal="vegan"), Decimal("12.5"))
        for _ in range(20):  # these retries grow the log, so that every member takes another snapshot
            await book(seats, "bob", 1)
        await until(lambda: all([*member.glob("state-*")] for member in work.iterdir()))
        await asyncio.sleep(0.5)  # snapshots are written in the background
    target.mkdir(parents=True)
    async with cluster(work) as (seats, urls):
        assert [await book(seats, "ida", 3), await book(seats, "max", 3)] == [4, "taken"]
        (target / "tickets.json").write_text(json.dumps(await seats.describe(), indent=1) + "\n")
        backup = [
            sys.executable,
            "-m",
            "rpcfw",
            "raft",
            "backup",
            target / "backup",
            "-e",
            await _leader(urls),
        ]
        await asyncio.to_thread(subprocess.run, backup, check=True)
        for member in work.iterdir():  # a member that stops replaces its log with a snapshot
            copy_files(member, target / member.name)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(record(Path(name), Path(sys.argv[1], "replicated")))
