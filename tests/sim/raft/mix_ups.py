"""Operator errors for the `stack` simulation: a member's address temporarily serves the wrong folder or cluster."""

from __future__ import annotations

import asyncio
import contextlib
import random

import rpcfw
from rpcfw.raft import Member
from rpcfw.raft.core import Entry
from rpcfw.raft.records import decode
from rpcfw.testing import Disk, Host, SimStorage, Simulation
from tests.raft.members import LIMITS, Cluster, Words, address

KINDS = ("earlier cluster", "other member", "reused address")


@rpcfw.service("sim.Store")
class Unavailable:
    """Sends the store's clients to the other members."""

    async def open(self) -> int:
        raise rpcfw.Redirect

    async def change(self, client: int, number: int, command: bytes) -> bool:
        raise rpcfw.Redirect

    async def read(self, key: str) -> int | None:
        raise rpcfw.Redirect


class MixUps:
    """Replaces members with foreign ones, and checks that these never apply a command of the store."""

    def __init__(self, simulation: Simulation, names: list[str], founders: list[str]) -> None:
        self._simulation = simulation
        self._rng = random.Random(simulation.rng.random())
        self._names, self._founders = names, founders
        self._reused = self._rng.choice(founders)
        self._reused_disk = Disk(self._rng)
        self._other_voters = [address(name) for name in ("o1", "o2", self._reused)]
        self._earlier: dict[str, Disk] = {}
        self._machines: list[Words] = []
        self._empty = {*names}  # members that have not been seen with a log
        self._revived: set[str] = set()  # hosts that currently serve their earlier folder
        self.replaced: set[str] = set()  # hosts that currently serve a foreign member
        self.is_over = False

    async def prepare(self) -> None:
        """Run an earlier cluster at the same addresses, and start another one that includes one of them."""
        trial = Cluster(self._simulation, " ".join(self._names))
        for _ in range(self._rng.choice((1, 4))):  # each round raises the term
            await asyncio.sleep(0.1)
            name = await trial.leader()
            host, leader = self._simulation.hosts[name], trial.members[name]
            with contextlib.suppress(rpcfw.RpcError):
                await host.call(lambda leader=leader: leader.propose(b"other"))
                await host.call(leader.hand_over)
        while not all(member.status.cluster for member in trial.members.values()):
            await asyncio.sleep(0.05)
        for name in self._names:
            host = self._simulation.hosts[name]
            await host.stop()
            self._simulation.host(name, _idle)
            self._earlier[name] = self._copy(host.disk)
            for file in host.disk.listdir():
                host.disk.remove(file)
            host.disk.fsync_dir()
            await host.stop()
        for name in ("o1", "o2"):
            self._simulation.host(name, lambda host: self._serve(host, host.disk, self._other_voters, 1e6))

    async def wait(self) -> None:
        """Return when it is time to replace a member."""
        await asyncio.sleep(self._rng.random() * 20)
        if self.is_over:
            await asyncio.Event().wait()

    async def replace(self, host: Host) -> None:
        """Serve a foreign member at the host's address for up to a second."""
        self.replaced.add(host.name)
        try:
            await self._replace(host)
        finally:
            self.end(host.name)

    def end(self, name: str) -> None:
        """Record that a host no longer serves a foreign member. Call this after a crash, which skips cleanup."""
        self.replaced.discard(name)
        self._revived.discard(name)

    async def _replace(self, host: Host) -> None:
        kind, voters = self._rng.choice(KINDS), [*map(address, self._founders)]
        other = self._simulation.hosts[self._rng.choice([name for name in self._names if name != host.name])]
        if kind == "other member" and other.is_up and other.disk.exists("identity.json"):
            with contextlib.suppress(ValueError):
                async with Member(address(host.name), Words(), SimStorage(self._copy(other.disk))):
                    raise AssertionError(f"{host.name} started with the folder of {other.name}")
        elif kind != "earlier cluster" and host.name == self._reused:
            await self._serve(host, self._reused_disk, self._other_voters, self._rng.random())
        elif self._is_detectable(host.name):
            self._revived.add(host.name)
            voters = voters if host.name in self._founders else []
            await self._serve(host, self._earlier[host.name], voters, self._rng.random())

    def _is_detectable(self, name: str) -> bool:
        """Return whether every member can recognize the mix-up if this host also serves its earlier folder."""
        # A simultaneous majority of earlier folders is the earlier cluster. An empty member joins it, as after a
        # disk loss.
        hosts = self._simulation.hosts
        self._empty = {one for one in self._empty if not (hosts[one].is_up and _has_log(hosts[one].disk))}
        running = {one for one in self._revived if hosts[one].is_up}
        return not self._empty or len(running | {name}) * 2 < len(self._names)

    async def _serve(self, host: Host, disk: Disk, voters: list[str], duration_s: float) -> None:
        self._machines.append(Words())
        member = Member(address(host.name), self._machines[-1], SimStorage(disk), voters=voters)
        listen = "tcp://0.0.0.0:7000"
        async with rpcfw.serve(
            member.service, Unavailable(), lifespan=member, listen=listen, limits=LIMITS, grace_s=0.2
        ):
            for _ in range(int(duration_s / 0.2) + 1):
                await asyncio.sleep(0.2)
                if member.status.role == "leader":
                    with contextlib.suppress(rpcfw.RpcError, TimeoutError):
                        await asyncio.wait_for(member.propose(b"other"), 0.2)

    def _copy(self, disk: Disk) -> Disk:
        copy = Disk(self._rng)
        for name in disk.listdir():
            with disk.open(name) as source, copy.open(name) as target:
                target.write(source.read())
        return copy

    def check(self) -> None:
        """Assert that the foreign members have only their own commands."""
        assert {word for machine in self._machines for word in machine.words} <= {"other"}


def _has_log(disk: Disk) -> bool:
    for name in disk.listdir():
        if name.startswith("state-"):
            return True
        if name.startswith("log-"):
            with disk.open(name) as file:
                if any(isinstance(record, Entry) for record in decode(file.read(), name)[0]):
                    return True
    return False


async def _idle(host: Host) -> None:
    await asyncio.Event().wait()
