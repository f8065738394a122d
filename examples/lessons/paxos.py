"""Paxos: three acceptors agree on one value, although proposers compete and servers stop.

In phase one, a proposer asks a majority to promise to reject lower ballots. In phase two, it asks them to accept a
value. If the promises report accepted values, the proposer must use the value with the highest ballot. Any two
majorities overlap, so a value that a majority has accepted in the same ballot can never be replaced. Ballots must be
unique, so Ada uses odd numbers and Bob even ones.

Copy the file to any folder and run `python paxos.py`.
"""

import asyncio
import contextlib
from dataclasses import dataclass

import rpcfw

NAMES = ["a", "b", "c"]
MAJORITY = len(NAMES) // 2 + 1


@dataclass
class Proposal:
    """A value with its ballot number. No two proposers use the same number."""

    ballot: int
    value: str


class Rejected(rpcfw.ServiceError):
    """The acceptor has promised a higher ballot."""

    promised: int


@rpcfw.service
class Acceptor:
    """Votes on proposals. A real one writes its state to disk before each reply."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.promised = 0
        self.accepted: Proposal | None = None

    @rpcfw.method(raises=[Rejected])
    async def prepare(self, ballot: int) -> Proposal | None:
        """Promise to reject lower ballots, and return the last accepted proposal."""
        self._promise(ballot)
        print(f"  {self.name} promises ballot {ballot}")
        return self.accepted

    @rpcfw.method(raises=[Rejected])
    async def accept(self, proposal: Proposal) -> None:
        self._promise(proposal.ballot)
        self.accepted = proposal
        print(f"  {self.name} accepts {proposal.value}")

    def _promise(self, ballot: int) -> None:
        if ballot < self.promised:
            print(f"  {self.name} rejects ballot {ballot}, because it has promised ballot {self.promised}")
            raise Rejected(self.promised)
        self.promised = ballot


async def prepare(acceptors: list[Acceptor], ballot: int, value: str) -> Proposal | None:
    """Run phase one. Return the proposal that is safe to make, or None without a majority."""
    promises = []
    for acceptor in acceptors:
        with contextlib.suppress(Rejected, rpcfw.RpcError):
            promises.append(await acceptor.prepare(ballot))
    if len(promises) < MAJORITY:
        print("  no majority")
        return None

    accepted = [proposal for proposal in promises if proposal is not None]
    if accepted:
        latest = max(accepted, key=lambda proposal: proposal.ballot)
        print(f"  {latest.value} was already accepted, so the proposer must adopt it")
        value = latest.value
    return Proposal(ballot, value)


async def accept(acceptors: list[Acceptor], proposal: Proposal) -> str | None:
    """Run phase two. Return the chosen value, or None without a majority."""
    votes = 0
    for acceptor in acceptors:
        with contextlib.suppress(Rejected, rpcfw.RpcError):
            await acceptor.accept(proposal)
            votes += 1
    if votes < MAJORITY:
        print("  no majority")
        return None
    print(f"  {proposal.value} is chosen")
    return proposal.value


async def main() -> None:
    async with contextlib.AsyncExitStack() as stack:
        servers = {}
        acceptors = []
        for name in NAMES:
            servers[name] = await stack.enter_async_context(rpcfw.serve(Acceptor(name)))
            client = await stack.enter_async_context(rpcfw.connect(servers[name].endpoint, retry=None))
            acceptors.append(client.stub(Acceptor))

        print("The acceptors a, b and c must choose one drink. Ada wants tea, and prepares ballot 1.")
        ada = await prepare(acceptors, 1, "tea")
        assert ada is not None

        print("\nBefore she continues, Bob prepares ballot 2. He wants coffee.")
        bob = await prepare(acceptors, 2, "coffee")
        assert bob is not None

        print("\nAda proposes tea, but is too late.")
        chosen = await accept(acceptors, ada)
        assert chosen is None

        print("\nBob proposes coffee. His message to c is lost, but two of three are a majority.")
        chosen = await accept(acceptors[:2], bob)
        assert chosen == "coffee"

        print("\nServer a stops. Ada still wants tea, and tries again with ballot 3.")
        await servers["a"].close()
        ada = await prepare(acceptors, 3, "tea")
        assert ada is not None
        chosen = await accept(acceptors, ada)
        assert chosen == "coffee"

        print("\nServer b stops too. One acceptor alone cannot decide anything.")
        await servers["b"].close()
        ada = await prepare(acceptors, 5, "tea")
        assert ada is None


if __name__ == "__main__":
    asyncio.run(main())
