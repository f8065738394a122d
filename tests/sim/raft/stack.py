"""Raft as it is served: members on simulated hosts with disks, under faults, `make sim-consensus`.

Every member must apply the same commands in the same order. The history must be linearizable, although clients retry
unanswered commands. At the end, the cluster must recover in time. In half of the seeds, members are also replaced by
foreign ones; see `mix_ups`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import zlib
from typing import Any

import rpcfw
from rpcfw.raft import Member, MemberOptions, Sessions
from rpcfw.raft.core import Options
from rpcfw.testing import (
    Conditions,
    DiskConditions,
    History,
    Host,
    Latency,
    SimStorage,
    Simulation,
    check_kv,
    random_schedule,
)
from tests.sim.raft.mix_ups import MixUps

FAULTS_S = 10.0
RECOVERED_S = 20 * 0.15
"""Twenty election timeouts. Time during a disk stall or a mix-up does not count."""
KINDS = ("crash", "crash", "partition", "one_way", "pause", "slow", "drift", "lossy")
POINTS = ("appended", "state saved")
_TRANSIENT = (rpcfw.Code.UNAVAILABLE, rpcfw.Code.DEADLINE_EXCEEDED, rpcfw.Code.RESOURCE_EXHAUSTED)
CLOCK_RATIO = 1.3
"""Clocks are up to a tenth too slow or too fast in the schedules, and twice of that apart."""


class Store:
    """A few registers, and a checksum of every command so far."""

    def __init__(self, witness: Witness) -> None:
        self._witness = witness
        self.values: dict[str, int] = {}
        self.count = self.sum = 0

    def apply(self, command: bytes) -> bool:
        """Write, or compare and set."""
        self.count, self.sum = self.count + 1, zlib.crc32(command, self.sum)
        self._witness.applied(self.count, self.sum)
        op, key, *args = json.loads(command)
        if op == "cas" and self.values.get(key) != args[0]:
            return False
        self.values[key] = args[-1]
        return True

    def save(self) -> bytes:
        """Serialize the whole state."""
        return json.dumps([self.values, self.count, self.sum]).encode()

    def load(self, state: bytes) -> None:
        """Replace the state from a snapshot."""
        self.values, self.count, self.sum = json.loads(state)


class Witness:
    """Has seen what each number of commands led to."""

    def __init__(self) -> None:
        self._sums: dict[int, int] = {}
        self.wrong: list[str] = []

    def applied(self, count: int, checksum: int) -> None:
        """Record the number of commands that a member has applied."""
        if self._sums.setdefault(count, checksum) != checksum:
            self.wrong.append(f"command {count} differs between members")


@rpcfw.service("sim.Store")
class StoreService:
    """The registers for clients. A command has its session, so that it may be called again."""

    def __init__(self, member: Member, store: Store) -> None:
        self._member, self._store = member, store

    @rpcfw.idempotent
    async def open(self) -> int:
        """Begin a session."""
        client: int = await self._member.propose(Sessions.OPEN)
        return client

    @rpcfw.idempotent
    async def change(self, client: int, number: int, command: bytes) -> bool:
        """Apply a command once."""
        changed: bool = await self._member.propose(Sessions.once(client, number, command))
        return changed

    @rpcfw.idempotent
    async def read(self, key: str) -> int | None:
        """The latest value."""
        await self._member.read()
        return self._store.values.get(key)


class Stalls:
    """The default durations of disk stalls, and the time at which the last stall ends."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.until_s = 0.0

    def draw(self, rng: random.Random) -> float:
        """Return the duration of a stall that starts now."""
        stall_s = DiskConditions().stall_s.draw(rng)
        self.until_s = max(self.until_s, self._simulation.elapsed_s + stall_s)
        return stall_s


class Cluster:
    """Members on hosts, by name."""

    def __init__(self, simulation: Simulation, options: MemberOptions) -> None:
        self.simulation = simulation
        self.options = options
        self.witness = Witness()
        self.members: dict[str, Member] = {}
        self.stores: dict[str, Store] = {}
        self.mix_ups: MixUps | None = None
        self.stalls = Stalls(simulation)

    def has_fault(self) -> bool:
        """Return whether a disk is stalled or a member is replaced. Both can outlast the fault schedule."""
        is_stalled = self.simulation.elapsed_s < self.stalls.until_s
        return is_stalled or bool(self.mix_ups and self.mix_ups.replaced)

    def start(self, name: str, voters: list[str]) -> None:
        """Run a member on a host each time the host boots."""

        async def main(host: Host) -> None:
            if self.mix_ups is not None:
                self.mix_ups.end(name)
            while await serve(host) and self.mix_ups is not None:
                del self.members[name]
                await self.mix_ups.replace(host)
            self.witness.wrong.append(f"{name} has ended")

        async def serve(host: Host) -> bool:
            store = Store(self.witness)
            storage = SimStorage(host.disk)
            member = Member(
                address(name), Sessions(store), storage, voters=map(address, voters), options=self.options
            )
            self.members[name], self.stores[name] = member, store
            limits = rpcfw.Limits(block_threshold_s=None)
            services = member.service, StoreService(member, store)
            async with rpcfw.serve(
                *services, lifespan=member, listen="tcp://0.0.0.0:7000", limits=limits, grace_s=0.2
            ) as server:
                if self.mix_ups is not None:
                    await self.mix_ups.wait()
                    return True
                await server.wait_closed()
            return False

        self.simulation.host(name, main)

    def leader(self) -> Member | None:
        """The member that leads in the latest term, if any does."""
        found = None
        for name, member in self.members.items():
            if self.simulation.hosts[name].is_up:
                with contextlib.suppress(rpcfw.RpcError):  # it is starting
                    status = member.status
                    if status.role == "leader" and (found is None or status.term > found.status.term):
                        found = member
        return found

    def has_recovered(self) -> bool:
        """Whether every member of the configuration has all that was committed."""
        leader = self.leader()
        if leader is None:
            return False
        status = leader.status
        applied = {}
        for member in self.members.values():
            with contextlib.suppress(rpcfw.RpcError):  # it is starting
                applied[member.status.address] = member.status.applied
        return all(
            applied.get(one) == status.applied == status.commit for one in (*status.voters, *status.learners)
        )


def address(name: str) -> str:
    """Return a member's address."""
    return f"tcp://{name}:7000"


class Client:
    """One client on a host of its own, with one operation at a time."""

    def __init__(self, name: str, cluster: Cluster, history: History, rng: random.Random) -> None:
        self._name = name
        self._cluster = cluster
        self._history = history
        self._rng = rng
        self._latest = {"x": 0, "y": 0}
        self.is_open = True

    async def work(self, addresses: list[str]) -> None:
        """Do one operation after the other."""
        async with rpcfw.connect(*addresses, timeout_s=1.0) as client:
            store = client.stub(StoreService)
            session = number = 0
            while self.is_open:
                await asyncio.sleep(self._rng.random() * 0.1)
                if not session:
                    with contextlib.suppress(rpcfw.RpcError):
                        session, number = await store.open(), 0
                    continue
                number += 1
                if not await self._do(store, session, number):
                    session = 0

    async def _do(self, store: StoreService, session: int, number: int) -> bool:
        rng, key = self._rng, self._rng.choice("xy")
        value = rng.randrange(1_000_000)
        args: list[int] = rng.choice(([], [value], [value], [self._latest[key], value]))
        op = ("read", "write", "cas")[len(args)]
        operation = self._history.begin(self._name, op, key, args)
        for _ in range(rng.choice((1, 3, 10))):
            try:
                if op == "read":
                    operation.ok(await store.read(key))
                else:
                    changed = await store.change(session, number, json.dumps([op, key, *args]).encode())
                    operation.ok(changed if op == "cas" else None)
                    self._latest[key] = args[-1]
                return True
            except rpcfw.RpcError as error:
                if error.code not in _TRANSIENT:
                    raise
                await asyncio.sleep(rng.random() * 0.2)
        operation.unknown()
        return False


async def operate(cluster: Cluster, rng: random.Random, names: list[str]) -> None:
    """Change members and leaders now and then."""
    while True:
        await asyncio.sleep(rng.random() * 3)
        leader = cluster.leader()
        if leader is not None:
            with contextlib.suppress(rpcfw.RpcError, TimeoutError):
                async with asyncio.timeout(2.0):
                    if rng.random() < 0.5:
                        await leader.transfer(address(rng.choice(names)))
                    else:
                        voters = rng.sample(names, rng.randint(len(names) // 2 + 1, len(names)))
                        await leader.change_members(map(address, voters))


async def scenario(simulation: Simulation) -> None:
    """Run one seed."""
    await play(simulation)


async def play(simulation: Simulation) -> History:
    """Run one seed and return the clients' history."""
    rng = simulation.rng
    simulation.fails_on = AssertionError
    protocol = Options(
        max_batch_bytes=rng.choice((200, 256 * 1024)),
        snapshot_ticks=50,
        lease_drift=rng.choice((None, CLOCK_RATIO)),
    )
    options = MemberOptions(
        protocol, compact_after_bytes=rng.choice((300, 3000)), keep_entries=rng.choice((0, 5, 1000))
    )
    cluster = Cluster(simulation, options)
    names = [f"n{number + 1}" for number in range(rng.choice((3, 3, 5)))]
    addresses = [address(name) for name in names]
    simulation.network.default = Conditions(latency_s=Latency(0.0005), loss=rng.choice((0, 0, 0.01)))
    founders = names if rng.random() < 0.7 else names[: len(names) // 2 + 1]
    if rng.random() < 0.5:
        cluster.mix_ups = MixUps(simulation, names, founders)
        await cluster.mix_ups.prepare()
    for name in names:
        host = simulation.host(name)
        host.disk.conditions = DiskConditions(stall=rng.choice((0, 0.01)), stall_s=cluster.stalls)
        cluster.start(name, founders if name in founders else [])
    history = History()
    clients = [Client(f"c{number}", cluster, history, rng) for number in range(3)]
    working = [
        simulation.host(client._name).call(lambda client=client: client.work(addresses)) for client in clients
    ]
    operator = asyncio.create_task(operate(cluster, rng, names))
    faults = random_schedule(rng, names, FAULTS_S, kinds=KINDS, mean_gap_s=rng.choice((0.5, 1.0, 2.0)))
    await asyncio.gather(simulation.inject(faults.at_points(rng, POINTS)), asyncio.sleep(FAULTS_S))
    operator.cancel()
    if cluster.mix_ups is not None:
        cluster.mix_ups.is_over = True
    for client in clients:
        client.is_open = False
    await asyncio.gather(*working)
    remaining_s = RECOVERED_S
    while not cluster.has_recovered():
        assert remaining_s > 0, f"no recovery: {describe(cluster)}"
        if not cluster.has_fault():
            remaining_s -= 0.05
        await asyncio.sleep(0.05)
    async with rpcfw.connect(*addresses) as client:
        for key in "xy":
            read = history.begin("last", "read", key, ())
            while read.returned is None:
                with contextlib.suppress(
                    rpcfw.RpcError
                ):  # a late message may still cost the leader its office
                    read.ok(await client.stub(StoreService).read(key))
    assert not cluster.witness.wrong, cluster.witness.wrong
    if cluster.mix_ups is not None:
        cluster.mix_ups.check()
    verdict = check_kv(history)
    assert verdict, str(verdict)
    return history


def describe(cluster: Cluster) -> str:
    """Describe the members for an error message."""
    statuses: list[Any] = []
    for member in cluster.members.values():
        with contextlib.suppress(rpcfw.RpcError):
            statuses.append(member.status)
    return "\n".join(["", *map(str, statuses)])
