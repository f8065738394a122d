"""A Raft member with `Sessions`, backups, and a custom driver on `rpcfw.raft.core` and `rpcfw.raft.journal`."""

import asyncio
import random

import rpcfw
from rpcfw.storage import FileStorage
from rpcfw.raft import Member, MemberOptions, Sessions, restore, salvage
from rpcfw.raft.core import Node, Options, Role, Stored
from rpcfw.raft.journal import Journal

ADDRESS = "tcp://member.invalid:7000"
"""Only a name: a cluster with one member opens no connections."""


class Letters:
    def __init__(self) -> None:
        self.text = b""

    def apply(self, command: bytes) -> int:
        self.text += command
        return len(self.text)

    def save(self) -> bytes:
        return self.text

    def load(self, state: bytes) -> None:
        self.text = state


async def run_member(folder: str) -> bytes:
    letters, options = Letters(), MemberOptions(protocol=Options(election_ticks=15), keep_entries=10)
    member = Member(ADDRESS, Sessions(letters), FileStorage(folder), voters=[ADDRESS], options=options)
    async with rpcfw.serve(member.service, lifespan=member):
        while member.status.role != "leader":
            await asyncio.sleep(0.01)
        client = await member.propose(Sessions.OPEN)
        for _ in range(2):
            assert await member.propose(Sessions.once(client, 1, b"tea")) == 3 * client
        await member.read()
        assert letters.text == b"tea" * client
        return await member.backup()


async def run_driver() -> None:
    async with FileStorage("driver") as storage:
        journal, stored = await Journal.open(storage, Stored.first("n1"))
        node, applied = Node("n1", stored, random.Random(1), Options()), []

        async def step() -> None:
            while (ready := node.ready()) is not None:
                await journal.write(ready)
                node.advance(ready)
                applied.extend(ready.committed)

        while node.role is not Role.LEADER:
            node.tick()
            await step()
        node.propose(b"tea")
        await step()
        await journal.close()
        assert applied[-1].data == b"tea"
        journal, stored = await Journal.open(storage)
        await journal.close()
        assert stored.entries[-1] == applied[-1]


async def main() -> None:
    state = await run_member("first")
    async with FileStorage("first") as storage:
        assert await salvage(storage, Sessions(Letters())) == state
    async with FileStorage("second") as storage:
        await restore(storage, state, [ADDRESS])
    await run_member("second")
    await run_driver()


if __name__ == "__main__":
    asyncio.run(main())
