"""Master-slave replication: diverging logs, promotion and the responses to clients."""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
from functools import partial

import pytest

import rpcfw
from examples.ports import free_url
from examples.replication.master_slave.client import connect
from examples.replication.master_slave.contract import NotCommitted, StoreService
from examples.replication.master_slave.failover import Decision, Failover
from examples.replication.master_slave.log import Log
from examples.replication.master_slave.messages import Heartbeat, Position
from examples.replication.master_slave.options import Options
from examples.replication.master_slave.simulated import ARBITER, SimulatedServers
from rpcfw.testing import Simulation, simulate
from tests.sim.replication.master_slave import play
from tests.sim.replication.mutants import MUTANTS, found_by


def drawn_logs(rng: random.Random) -> tuple[Log, Log]:
    """Two that are the same at first; each epoch has written to one of them at most after that."""
    master, slave = Log(), Log()
    for epoch in range(1, rng.randint(2, 4)):
        for _ in range(rng.randrange(4)):
            master.append(epoch)
            slave.append(epoch)
    for epoch in range(4, 9):
        log = rng.choice((master, slave))
        for _ in range(rng.randrange(4)):
            log.append(epoch)
    master.append(9)
    return master, slave


@pytest.mark.parametrize("first", [0])
def test_a_slave_adopts_the_masters_log_and_drops_only_divergent_entries(first):
    for seed in range(first, first + 300):
        print(f"seed {seed}")
        master, slave = drawn_logs(random.Random(seed))
        own = {slave.at(index) for index in range(1, slave.last.index + 1)}
        alone = own - {master.at(index) for index in range(1, master.last.index + 1)}
        after, dropped = slave.last, 0
        for _ in range(20):
            shared = master.shared_with(after)
            replaced = slave.replace(shared, master.between(shared.index, shared.index + 2))
            dropped += replaced[1] if replaced else 0
            after = slave.last if replaced else slave.shared_with(shared)
        assert slave.between(0, 99) == master.between(0, 99)
        assert dropped == len(alone)


class Servers:
    """Three of them, and the failover service that they tell of their logs."""

    def __init__(self, copies: int = 1, decision: Decision | None = None) -> None:
        self.failover = Failover(["a", "b", "c"], copies, 1.0, 1.1, decision or Decision(), now=0.0)
        self.epochs = dict.fromkeys("abc", 0)

    def beat(self, now: float, **logs: Position) -> str | None:
        """Exchange heartbeats until the state settles, and return the master."""
        for _ in range(3):
            for name, last in logs.items():
                orders = self.failover.on_heartbeat(Heartbeat(name, self.epochs[name], last), now)
                self.epochs[name] = orders.epoch
        return self.failover.decision.master


OLD, NEW = Position(1, 7), Position(1, 8)


def test_the_slave_with_the_latest_log_is_promoted_once_the_lease_is_over():
    servers = Servers()
    assert servers.beat(0.0, a=NEW, b=OLD, c=OLD) == "a"
    assert servers.beat(1.0, b=OLD, c=NEW) == "a"
    assert servers.beat(1.09, b=OLD, c=NEW) == "a"
    assert servers.beat(1.11, b=OLD, c=NEW) == "c"
    assert servers.failover.decision == Decision(2, "c")


def test_no_slave_is_promoted_while_the_only_copy_may_be_elsewhere():
    servers = Servers()
    assert servers.beat(0.0, a=NEW, b=OLD, c=OLD) == "a"
    assert servers.beat(5.0, b=OLD) is None
    assert servers.beat(9.0, b=OLD, a=NEW) == "a"
    asynchronous = Servers(copies=0)
    assert asynchronous.beat(0.0, a=NEW, b=OLD, c=OLD) == "a"
    assert asynchronous.beat(5.0, b=OLD) == "b"


def test_a_failover_service_that_was_restarted_waits_for_the_lease_it_may_have_given():
    servers = Servers(decision=Decision(4, "a"))
    servers.epochs = dict.fromkeys("abc", 4)
    assert servers.beat(1.0, b=OLD, c=OLD) == "a"
    assert servers.beat(1.2, b=OLD, c=OLD) == "b"
    forgetful = Servers()
    forgetful.epochs = dict.fromkeys("abc", 4)
    assert forgetful.beat(0.0, a=NEW, b=OLD, c=OLD) is None
    assert forgetful.beat(1.2, a=NEW, b=OLD, c=OLD) == "a"
    assert forgetful.failover.decision.epoch == 5


@pytest.mark.parametrize("alone", ["refuse", "accept"])
def test_a_master_without_slaves_rejects_writes_or_reports_them_as_unreplicated(alone):
    async def scenario(simulation: Simulation) -> None:
        servers = SimulatedServers(simulation, [Options(alone=alone, patience_s=0.5)] * 3)
        async with servers.connect() as client:
            store = client.stub(StoreService)
            assert (await store.write("tea", "3")).copies >= 1
            master = await servers.master()
            for name in servers.names:
                if name != master:
                    simulation.host(name).crash()
            if alone == "accept":
                assert (await store.write("tea", "4")).copies == 0
                assert await store.read("tea") == "4"
                return
            with pytest.raises(NotCommitted, match="no slave has confirmed it in time"):
                await store.write("tea", "4")
            await asyncio.sleep(0.5)
            with pytest.raises(NotCommitted, match="no slave is replicating the log") as refused:
                await store.write("tea", "5")
            assert not refused.value.is_written
            assert await store.read("tea") == "3"

    simulate(scenario)


def test_a_cold_standby_has_no_data_until_it_is_promoted():
    async def scenario(simulation: Simulation) -> None:
        servers = SimulatedServers(
            simulation, [Options(alone="accept"), Options(alone="accept", is_cold=True)]
        )
        async with servers.connect() as client:
            store = client.stub(StoreService)
            for number in range(50):
                await store.write("tea", f"{number}")
            master = await servers.master()
            (slave,) = {"db1", "db2"} - {master}
            assert await servers.replicas["db2"].read_here("tea") == (None if master == "db1" else "49")
            simulation.host(master).crash()
            assert await servers.master(after=1) == slave
            assert await store.read("tea") == "49"

    simulate(scenario)


def test_without_the_failover_service_writes_stop_and_slaves_stay_readable():
    async def scenario(simulation: Simulation) -> None:
        servers = SimulatedServers(simulation, [Options()] * 3)
        async with servers.connect() as client:
            store = client.stub(StoreService)
            await store.write("tea", "3")
            master = await servers.master()
            await asyncio.sleep(1.0)
            simulation.host(ARBITER).crash()
            await asyncio.sleep(1.1)
            with pytest.raises(rpcfw.RpcError) as refused:
                await store.with_options(timeout_s=0.5).write("tea", "4")
            assert refused.value.executed is not True
            assert [await replica.read_here("tea") for replica in servers.replicas.values()] == ["3"] * 3
            simulation.host(ARBITER).restart()
            await store.write("tea", "5")
            assert (await servers.master(), servers.replicas[master].epoch) == (master, 1)

    simulate(scenario)


@pytest.mark.parametrize("copies", [0, 1])
def test_semi_synchronous_writes_survive_faults_that_lose_asynchronous_ones(copies):
    outcome = simulate(partial(play, copies=copies, faults=["cut off"]), seed=1)
    assert (outcome.failovers, outcome.by_ex_masters, bool(outcome.lost)) == (1, 0, not copies)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_seeds_notice_a_broken_rule(mutant):
    assert found_by(mutant, range(20))


@pytest.mark.long
async def test_writes_survive_the_killing_of_all_processes(tmp_path):
    failover, *servers = (free_url() for _ in range(4))
    processes = {}

    async def start(address: str) -> None:
        process = processes[address] = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "examples.replication.master_slave.server"),
            *(address, tmp_path / address.rpartition(":")[2], failover, *servers),
            stdout=asyncio.subprocess.PIPE,
        )
        assert address.encode() in await process.stdout.readline()

    async def kill(address: str) -> None:
        processes[address].kill()
        await processes[address].communicate()

    async def masters() -> list[str]:
        found = []
        for address in servers:
            async with rpcfw.connect(address) as client:
                if (await client.stub(StoreService).status()).role == "master":
                    found.append(address)
        return found

    async def write(key: str, value: str) -> None:
        """Write until it is confirmed. A master that the system pauses for a second loses its lease."""
        while True:
            with contextlib.suppress(NotCommitted):
                await store.write(key, value)
                return

    try:
        await asyncio.gather(*map(start, (failover, *servers)))
        async with connect(servers) as client:
            store = client.stub(StoreService)
            await write("tea", "3")
            while len(found := await masters()) != 1:
                await asyncio.sleep(0.05)
            (master,) = found
            await kill(master)
            assert await store.read("tea") == "3"
            await write("milk", "4")
            await start(master)
            for address in processes:
                await kill(address)
            await asyncio.gather(*map(start, processes))
            assert [await store.read(key) for key in ("tea", "milk")] == ["3", "4"]
    finally:
        for address, process in processes.items():
            if process.returncode is None:
                await kill(address)
