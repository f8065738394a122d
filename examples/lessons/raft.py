"""Raft: a service on three servers keeps its state when their leader stops.

The members elect a leader, which puts all writes in order in a log. A write is acknowledged once a majority has
stored it. If the leader stops, the others elect one that has all of those writes. Each election starts a new term.

Here, the leader shuts down and asks a follower to start the election. After a crash, a follower starts it when the
leader's heartbeats have been missing for a random timeout, as `make demo-consensus` shows.

Copy the file to any folder and run `python raft.py`.
"""

import asyncio
import contextlib
import logging
import socket
import tempfile

import rpcfw
from rpcfw.raft import Admin, Status


@rpcfw.raft.replicated
@rpcfw.service
class Seats:
    """Books each seat at most once."""

    taken: dict[int, str]

    async def book(self, seat: int, name: str) -> bool:
        if seat in self.taken:
            return False
        self.taken[seat] = name
        return True

    @rpcfw.raft.reads
    async def owner(self, seat: int) -> str | None:
        return self.taken.get(seat)


def free_address() -> str:
    """Return an unused address. Members must know each other's addresses before they start."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
        # A recently closed connection keeps the system from assigning the port to another program.
        with socket.create_connection((host, port)):
            connection, _ = listener.accept()
            connection.close()
    return f"tcp://{host}:{port}"


async def status_of(address: str) -> Status:
    async with rpcfw.connect(address) as client:
        return await client.stub(Admin).status()


async def wait_for_leader(members: dict[str, str]) -> str:
    """Wait until the members follow one of themselves and have applied the same log. Return the leader's name."""
    while True:
        statuses = {name: await status_of(address) for name, address in members.items()}
        views = {(status.leader, status.applied) for status in statuses.values()}
        for name, status in statuses.items():
            if status.role == "leader" and len(views) == 1:
                print(f"  {name} leads in term {status.term}; up to date: {', '.join(members)}")
                return name
        await asyncio.sleep(0.05)


async def book(seats: Seats, seat: int, name: str) -> bool:
    is_booked = await seats.book(seat, name)
    if is_booked:
        print(f"  {name} books seat {seat}")
    else:
        print(f"  {name} cannot book seat {seat}, because {await seats.owner(seat)} has it")
    return is_booked


async def main(folder: str) -> None:
    members = {name: free_address() for name in ("a", "b", "c")}
    async with asyncio.timeout(60), contextlib.AsyncExitStack() as stack:

        async def start(name: str) -> rpcfw.Server:
            server = rpcfw.raft.serve(Seats, members[name], peers=members.values(), data=f"{folder}/{name}")
            return await stack.enter_async_context(server)

        print("The members a, b and c start, and elect a leader.")
        servers = {name: await start(name) for name in members}
        client = await stack.enter_async_context(rpcfw.connect(*members.values(), timeout_s=30))
        seats = client.stub(Seats)
        is_booked = await book(seats, 7, "Ada")
        assert is_booked
        leader = await wait_for_leader(members)

        print(f"\nLeader {leader} shuts down, and asks for an election. The other two are a majority.")
        await servers[leader].close()
        survivors = {name: address for name, address in members.items() if name != leader}
        await wait_for_leader(survivors)

        print("\nThe same client continues, and Ada's booking has survived.")
        is_booked = await book(seats, 7, "Bob")
        assert not is_booked
        is_booked = await book(seats, 8, "Bob")
        assert is_booked

        print(f"\nMember {leader} restarts from its disk, and receives the writes that it missed.")
        await start(leader)
        await wait_for_leader(members)
        async with rpcfw.connect(members[leader]) as to_restarted:
            owner = await to_restarted.stub(Seats).owner(8)
        print(f"  {leader} replies that {owner} has seat 8")
        assert owner == "Bob"


if __name__ == "__main__":
    # rpcfw would warn about the member that stops on purpose, and about slow elections.
    logging.getLogger("rpcfw").setLevel(logging.ERROR)
    logging.getLogger("rpcfw_raft").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(folder))
