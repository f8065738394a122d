"""One member with a list of words: ``python -m tests.raft.word_server FOLDER ADDRESS VOTER...``."""

import asyncio
import sys

import rpcfw
from rpcfw.raft import Member
from rpcfw.storage import FileStorage
from tests.raft.members import Words, WordService


async def main(folder: str, address: str, *voters: str) -> None:
    machine = Words()
    member = Member(address, machine, FileStorage(folder), voters=voters)
    services = member.service, WordService(member, machine)
    async with rpcfw.serve(*services, lifespan=member, listen=address) as server:
        print("serving at", server.endpoint, flush=True)
        await server.wait_closed()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
