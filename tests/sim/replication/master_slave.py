"""Master-slave replication under faults. `make sim-replication` runs many seeds.

The current master crashes, pauses or is partitioned while clients write. One client calls only the former master.
Semi-synchronously acknowledged writes must survive, in an order consistent with the clients' observations.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from typing import Any

import rpcfw
from examples.replication.master_slave.contract import NotCommitted, StoreService
from examples.replication.master_slave.messages import Position, Receipt
from examples.replication.master_slave.options import Options
from examples.replication.master_slave.simulated import ARBITER, SimulatedServers, address
from examples.replication.peers import connect as connect_to_one
from rpcfw.testing import DiskConditions, History, Latency, Simulation, check_kv

KEYS = ("tea", "milk")
WRITERS = 2
DRIFT = 0.04
FAULTS = ("crash", "pause", "cut off", "cut off from the failover service", "blackout")
SLOW_DISK = DiskConditions(sync_s=Latency(0.01, sigma=0.5))


@dataclass
class Outcome:
    """What came of a seed.

    Attributes:
        is_asynchronous: writes were acknowledged without a slave.
        acknowledged: where each acknowledged write stood in the log.
        lost: those that are not there any more.
        by_ex_masters: how many writes ex-masters have accepted, when there was another one.
        failovers: how often another server became the master.
        dropped: how many changes servers gave up since only they had them.
    """

    is_asynchronous: bool
    acknowledged: list[Position] = field(default_factory=list)
    lost: list[Position] = field(default_factory=list)
    by_ex_masters: int = 0
    failovers: int = 0
    dropped: int = 0


class Run:
    """One seed on its way."""

    def __init__(self, simulation: Simulation, copies: int, faults: Sequence[str]) -> None:
        rng = simulation.rng
        self.simulation = simulation
        self.rng = rng
        self.history = History()
        self.outcome = Outcome(copies == 0)
        self.faults = faults
        self.written = asyncio.Event()
        options = [Options(copies, is_cold=rng.random() < 0.3) for _ in range(3)]
        self.servers = SimulatedServers(simulation, options)
        for name in (*self.servers.names, ARBITER):
            simulation.host(name).drift(1 + rng.uniform(-DRIFT, DRIFT))
            if rng.random() < 0.5:
                simulation.host(name).disk.conditions = SLOW_DISK
        self.is_over = False

    async def play(self) -> Outcome:
        """Run the whole scenario and return its outcome."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(WRITERS):
                tasks.create_task(self._use(f"c{number}"))
            for fault in self.faults:
                await self._fail(fault)
            self.is_over = True
        await self._check()
        return self.outcome

    async def _use(self, name: str) -> None:
        async with self.servers.connect() as client:
            store, count = client.stub(StoreService), 0
            while not self.is_over:
                key, count = self.rng.choice(KEYS), count + 1
                if self.rng.random() < 0.5:
                    value = f"{name}/{count}"
                    receipt = await self._ask(name, "write", key, [value], store.write(key, value))
                    if receipt is not None:
                        self.outcome.acknowledged.append(receipt.position)
                        self.written.set()
                else:
                    await self._ask(name, "read", key, [], store.read(key))
                await asyncio.sleep(self.rng.expovariate(8.0))

    async def _ask(self, name: str, op: str, key: str, args: list[str], call: Awaitable[Any]) -> Any:
        operation = self.history.begin(name, op, key, args)
        try:
            result = await call
        except (rpcfw.RpcError, NotCommitted) as error:
            if error.executed is False if isinstance(error, rpcfw.RpcError) else not error.is_written:
                operation.fail(error)
            else:
                operation.unknown()
            return None
        operation.ok(None if isinstance(result, Receipt) else result)
        return result

    async def _fail(self, fault: str) -> None:
        """Fail the master, and wait until it is replaced and has rejoined as a slave."""
        simulation, servers = self.simulation, self.servers
        master = await asyncio.wait_for(servers.master(), 30.0)
        await asyncio.sleep(self.rng.random())
        epoch = servers.replicas[master].epoch
        host, others = simulation.host(master), [name for name in servers.names if name != master]
        simulation.record("fault", master, fault)
        if fault == "blackout" or self.rng.random() < 0.5:
            self.written.clear()
            await self.written.wait()  # the write just acknowledged must survive
        if fault == "crash":
            host.crash()
        elif fault == "pause":
            host.pause()
        elif fault == "cut off":
            simulation.partition(master, [*others, ARBITER])
        elif fault == "blackout":
            for name in (*servers.names, ARBITER):
                simulation.host(name).crash()
            await asyncio.sleep(self.rng.random())
            for name in (*others, ARBITER):
                simulation.host(name).restart()
        else:
            simulation.partition(master, ARBITER)
        await asyncio.wait_for(servers.master(after=epoch), 30.0)
        self.outcome.failovers += 1
        async with connect_to_one(address(master)) as client:
            asking = asyncio.create_task(self._write_to_ex_master(client))
            await asyncio.sleep(self.rng.random())
            if not host.is_up:
                host.restart()
            host.resume()
            simulation.heal()
            await asking
        async with asyncio.timeout(30.0):
            while servers.replicas[master].epoch == epoch:
                await asyncio.sleep(0.1)

    async def _write_to_ex_master(self, client: rpcfw.Client) -> None:
        for _ in range(10):
            try:
                await client.stub(StoreService).write("ex-master", "")
            except rpcfw.RpcError, NotCommitted:
                await asyncio.sleep(0.1)
            else:
                self.outcome.by_ex_masters += 1

    async def _check(self) -> None:
        """Read everything from the last master and check that its log has all acknowledged writes."""
        async with self.servers.connect() as client:
            for key in KEYS:
                async with asyncio.timeout(30.0):
                    while True:
                        try:
                            await client.stub(StoreService).read(key)
                            break
                        except rpcfw.RpcError:
                            pass
                await self._ask("last", "read", key, [], client.stub(StoreService).read(key))
        log = self.servers.replicas[await self.servers.master()].log
        self.outcome.lost = [
            position
            for position in self.outcome.acknowledged
            if position.index > log.last.index or log.at(position.index) != position
        ]
        self.outcome.dropped = sum(
            [(await replica.status()).dropped for replica in self.servers.replicas.values()]
        )


async def play(simulation: Simulation, copies: int, faults: Sequence[str] = ()) -> Outcome:
    """Run one seed with the given number of slave copies, and the given faults or two random ones."""
    run = Run(simulation, copies, faults or simulation.rng.choices(FAULTS, k=2))
    outcome = await run.play()
    assert not outcome.by_ex_masters, f"ex-masters have accepted {outcome.by_ex_masters} writes"
    if copies:
        assert not outcome.lost, f"acknowledged, and lost: {outcome.lost}"
        verdict = check_kv(run.history)
        assert verdict, verdict
    return outcome


async def scenario(simulation: Simulation) -> None:
    """Run one seed, usually with semi-synchronous replication."""
    await play(simulation, copies=random.Random(simulation.seed).choice((1, 1, 1, 0)))
