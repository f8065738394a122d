"""`check_determinism` accepts a replicated service, and rejects one that uses `uuid4`."""

import asyncio
import uuid

import rpcfw
import rpcfw.raft


@rpcfw.raft.replicated
@rpcfw.service
class Tickets:
    codes: list[int]

    async def draw(self) -> None:
        self.codes.append(rpcfw.raft.random().getrandbits(32))

    async def draw_badly(self) -> None:
        self.codes.append(uuid.uuid4().int >> 96)


async def deterministic(tickets: Tickets) -> None:
    await tickets.draw()


async def nondeterministic(tickets: Tickets) -> None:
    await tickets.draw_badly()


async def main() -> None:
    await rpcfw.raft.check_determinism(Tickets, deterministic, hash_seeds=())
    try:
        await rpcfw.raft.check_determinism(Tickets, nondeterministic, hash_seeds=())
    except rpcfw.raft.Diverged:
        return
    raise AssertionError("the divergence was not detected")


if __name__ == "__main__":
    asyncio.run(main())
