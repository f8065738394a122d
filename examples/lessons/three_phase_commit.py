"""Three-phase commit (3PC), and the network partition that defeats it.

Two-phase commit blocks while its coordinator is down. 3PC adds a pre-commit phase between the vote and the commit,
so that the participants can finish without the coordinator. It assumes that a silent participant has crashed. In a
partition, that is false, and the two sides can decide differently.

Copy the file to any folder and run `python three_phase_commit.py`.
"""

import asyncio
from typing import Literal

import rpcfw

State = Literal["ready", "pre-committed", "committed", "aborted"]


@rpcfw.service
class Bank:
    """A participant that always votes yes. A real one also locks its data, and writes its state to disk."""

    peer: Bank

    def __init__(self, name: str) -> None:
        self.name = name
        self.states: dict[str, State] = {}

    async def can_commit(self, transaction: str) -> bool:
        """Vote, in phase one."""
        self._enter(transaction, "ready")
        return True

    async def pre_commit(self, transaction: str) -> None:
        """Learn that all participants voted yes, in phase two."""
        self._enter(transaction, "pre-committed")

    async def do_commit(self, transaction: str) -> None:
        """Commit, in phase three."""
        self._enter(transaction, "committed")

    async def state(self, transaction: str) -> State:
        return self.states[transaction]

    async def time_out(self, transaction: str) -> None:
        """Decide without the coordinator. A real participant runs this from a timer."""
        known = {self.states[transaction]}
        try:
            peer_state = await self.peer.state(transaction)
            print(f"  {self.name} times out, and learns that its peer is {peer_state}")
            known.add(peer_state)
            if known == {"ready", "pre-committed"}:
                # Complete phase two first, so that the peer also commits if this bank crashes next.
                await self.peer.pre_commit(transaction)
        except rpcfw.RpcError:
            print(f"  {self.name} times out, cannot reach its peer, and assumes that it has crashed")

        # The coordinator only commits after all are pre-committed. So if every reachable bank is only ready,
        # abort. This is safe only if the others have really crashed.
        if "aborted" in known or known == {"ready"}:
            self._enter(transaction, "aborted")
        else:
            self._enter(transaction, "committed")

    def _enter(self, transaction: str, state: State) -> None:
        self.states[transaction] = state
        print(f"  {self.name} is {state}")


class Network:
    """Client middleware that simulates a partition by failing every call."""

    is_partitioned = False

    def __call__(self, send: rpcfw.Handler) -> rpcfw.Handler:
        async def handler(call: rpcfw.Call) -> object:
            if self.is_partitioned:
                raise rpcfw.RpcError(rpcfw.Code.UNAVAILABLE, "the network is partitioned")
            return await send(call)

        return handler


async def collect_votes(banks: list[Bank], transaction: str) -> None:
    votes = [await bank.can_commit(transaction) for bank in banks]
    assert all(votes)


async def crash_coordinator(banks: list[Bank], transaction: str) -> list[State]:
    """Let each bank time out, and return their decisions."""
    print("  the coordinator crashes")
    for bank in banks:
        await bank.time_out(transaction)
    return [await bank.state(transaction) for bank in banks]


async def coordinate(banks: list[Bank], network: Network) -> None:
    print("Without failures, the coordinator runs three phases: vote, pre-commit and commit.")
    await collect_votes(banks, "t1")
    for bank in banks:
        await bank.pre_commit("t1")
    for bank in banks:
        await bank.do_commit("t1")
    assert [await bank.state("t1") for bank in banks] == ["committed", "committed"]

    print("\nA crash after the vote would block two-phase commit. Here, both banks abort.")
    await collect_votes(banks, "t2")
    decisions = await crash_coordinator(banks, "t2")
    assert decisions == ["aborted", "aborted"]

    print("\nIf one pre-commit arrives before the crash, both banks commit.")
    await collect_votes(banks, "t3")
    await banks[0].pre_commit("t3")
    decisions = await crash_coordinator(banks, "t3")
    assert decisions == ["committed", "committed"]

    print("\nThe same happens again, but now the network between the banks is partitioned.")
    await collect_votes(banks, "t4")
    await banks[0].pre_commit("t4")
    network.is_partitioned = True
    decisions = await crash_coordinator(banks, "t4")
    assert decisions == ["committed", "aborted"]

    print("\nThe banks disagree, so 3PC has failed. Paxos and Raft prevent this by requiring a majority.")


async def main() -> None:
    east = Bank("east")
    west = Bank("west")
    network = Network()
    async with (
        rpcfw.serve(east) as east_server,
        rpcfw.serve(west) as west_server,
        rpcfw.connect(east_server.endpoint) as to_east,
        rpcfw.connect(west_server.endpoint) as to_west,
        rpcfw.connect(west_server.endpoint, middleware=[network]) as east_to_west,
        rpcfw.connect(east_server.endpoint, middleware=[network]) as west_to_east,
    ):
        east.peer = east_to_west.stub(Bank)
        west.peer = west_to_east.stub(Bank)
        await coordinate([to_east.stub(Bank), to_west.stub(Bank)], network)


if __name__ == "__main__":
    asyncio.run(main())
