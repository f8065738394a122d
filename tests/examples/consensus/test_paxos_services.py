"""Paxos as services: on simulated hosts that lose power, and as real processes that are killed."""

from __future__ import annotations

import asyncio
import random
import sys
import zlib

import pytest

import rpcfw
from examples.consensus.paxos import Ballot, Chosen, Proposal
from examples.consensus.paxos import journal as journal_module
from examples.consensus.paxos.acceptor_service import DurableAcceptor
from examples.consensus.paxos.contract import LearnerService, ProposerService
from examples.consensus.paxos.files import DiskFolder
from examples.consensus.paxos.journal import Journal, JournalDamaged
from examples.consensus.paxos.learner_service import FollowingLearner
from examples.consensus.paxos.messages import Prepare
from examples.consensus.paxos.server import main, serving
from examples.ports import free_url
from rpcfw.testing import Disk, Host, Simulation, simulate

NAMES = ("n1", "n2", "n3")


async def serve(host: Host) -> None:
    endpoints = {name: f"tcp://{name}:7000" for name in NAMES}
    rng = random.Random(f"{host.name}/{host.crashes}")
    async with serving(host.name, endpoints, host.disk, rng, listen="tcp://0.0.0.0:7000") as server:
        await server.wait_closed()


def start(simulation: Simulation) -> dict[str, Host]:
    return {name: simulation.host(name, serve) for name in NAMES}


async def propose(name: str, value: str) -> int:
    """Ask one server; the value gets one slot, also when this has to be asked again."""
    async with rpcfw.connect(f"tcp://{name}:7000", timeout_s=10.0) as client:
        return await client.stub(ProposerService).propose(value)


async def known_to(name: str, count: int) -> list[str | None]:
    """The values that a server knows, as soon as there are so many."""
    async with rpcfw.connect(f"tcp://{name}:7000", timeout_s=30.0) as client:
        learner = client.stub(LearnerService)
        await learner.chosen(count, wait_s=20.0)
        return [chosen.value for chosen in await learner.chosen()]


def test_any_server_accepts_proposals_and_catches_up_after_an_outage():
    async def scenario(simulation: Simulation) -> None:
        hosts = start(simulation)
        assert await propose("n3", "tea") == 1
        hosts["n2"].crash()
        assert [await propose("n3", f"cup {number}") for number in range(5)] == [2, 3, 4, 5, 6]
        hosts["n2"].restart()
        assert await known_to("n2", 6) == ["tea", *(f"cup {number}" for number in range(5))]

    simulate(scenario)


def test_one_phase_1_serves_all_values(monkeypatch):
    ballots = []
    prepare = DurableAcceptor.prepare

    async def count(acceptor, question):
        ballots.append(question.ballot)
        return await prepare(acceptor, question)

    monkeypatch.setattr(DurableAcceptor, "prepare", count)

    async def scenario(simulation: Simulation) -> None:
        start(simulation)
        await asyncio.sleep(1.0)
        slots = await asyncio.gather(*(propose(NAMES[number % 3], f"{number}") for number in range(60)))
        assert sorted(slots) == list(range(1, 61))

    simulate(scenario)
    assert set(ballots) == {Ballot(1, "n1")}


@pytest.mark.parametrize("leave", [Host.crash, Host.pause])
def test_another_server_proposes_when_the_distinguished_one_is_gone(leave):
    async def scenario(simulation: Simulation) -> None:
        hosts = start(simulation)
        await propose("n1", "tea")
        leave(hosts["n1"])
        await asyncio.sleep(2.0)
        assert await propose("n3", "coffee") == 2

    simulate(scenario)


async def presume_reachable(learner, name):
    """Replace `FollowingLearner.follow` with a learner that has not yet noticed any failure."""
    learner.reachable.add(name)


def test_a_value_that_cannot_be_forwarded_goes_to_the_next_server(monkeypatch):
    monkeypatch.setattr(FollowingLearner, "follow", presume_reachable)

    async def scenario(simulation: Simulation) -> None:
        hosts = start(simulation)
        assert await propose("n3", "tea") == 1
        await hosts["n1"].stop()
        await asyncio.sleep(0.1)
        assert await propose("n3", "coffee") == 2

    simulate(scenario)


def test_a_value_that_may_have_arrived_is_not_forwarded_again(monkeypatch, caplog):
    monkeypatch.setattr(FollowingLearner, "follow", presume_reachable)

    async def scenario(simulation: Simulation) -> None:
        hosts = start(simulation)
        assert await propose("n3", "tea") == 1
        hosts["n1"].crash()
        proposing = asyncio.create_task(propose("n3", "coffee"))
        await asyncio.sleep(0.2)
        hosts["n1"].restart()  # resets the connection on which the value was sent
        with pytest.raises(rpcfw.RpcError, match="UNAVAILABLE"):
            await proposing

    simulate(scenario)
    assert "the connection to tcp://n1:7000 was lost" in caplog.text


async def serve_from(disk: Disk, name: str, errors: list[str]) -> None:
    """Serve from the given disk, and record the error if the server may not rejoin."""
    endpoints = {name: f"tcp://{name}:7000" for name in NAMES}
    try:
        async with serving(name, endpoints, disk, random.Random(1), listen="tcp://0.0.0.0:7000") as server:
            await server.wait_closed()
    except* JournalDamaged as group:
        errors.append(repr(group))


def test_a_server_with_an_empty_folder_never_votes_and_cannot_rejoin():
    async def scenario(simulation: Simulation) -> None:
        disks, errors = {name: Disk(random.Random(1)) for name in NAMES}, []
        hosts = {
            name: simulation.host(name, lambda host: serve_from(disks[host.name], host.name, errors))
            for name in NAMES
        }
        await asyncio.sleep(1.0)
        hosts["n3"].crash()
        assert await propose("n1", "tea") == 1
        hosts["n1"].crash()
        hosts["n2"].crash()
        disks["n2"] = Disk(random.Random(2))
        hosts["n2"].restart()
        hosts["n3"].restart()
        with pytest.raises(rpcfw.RpcError):  # n2 and n3 would choose it for slot 1
            await propose("n3", "coffee")
        assert len(errors) == 1
        hosts["n2"].crash()
        hosts["n2"].restart()  # the folder is no longer empty
        hosts["n1"].restart()
        await asyncio.sleep(2.0)
        assert ["cannot rejoin with a new journal" in error for error in errors] == [True, True]
        assert (await known_to("n3", await propose("n1", "milk")))[0] == "tea"

    simulate(scenario)


def test_a_new_cluster_waits_for_all_servers():
    async def scenario(simulation: Simulation) -> None:
        simulation.host("n1", serve)
        simulation.host("n2", serve)
        proposing = asyncio.create_task(propose("n1", "tea"))
        await asyncio.sleep(5.0)
        assert not proposing.done()
        simulation.host("n3", serve)
        assert await proposing == 1
        assert await known_to("n3", 1) == ["tea"]

    simulate(scenario)


def test_journals_without_ids_keep_voting_and_admit_no_new_journal():
    async def scenario(simulation: Simulation) -> None:
        disks, errors = {name: Disk(random.Random(1)) for name in NAMES}, []
        header = b'0 {"format": 1}'
        for name in ("n1", "n2"):
            disks[name].open("paxos.journal").append(b"%08x %s\n" % (zlib.crc32(header), header))
        for name in NAMES:
            simulation.host(name, lambda host: serve_from(disks[host.name], host.name, errors))
        await asyncio.sleep(2.0)
        assert await propose("n1", "tea") == 1
        assert ["cannot rejoin with a new journal" in error for error in errors] == [True]

    simulate(scenario)


async def crashes_and_partitions(simulation: Simulation) -> None:
    """Check that every acknowledged value stays in its slot on all servers, exactly once."""
    hosts = start(simulation)
    rng = simulation.rng
    confirmed: dict[int, str] = {}

    async def work(number: int) -> None:
        for count in range(8):
            await asyncio.sleep(rng.random())
            value = f"{number}/{count}"
            try:
                slot = await propose(rng.choice(NAMES), value)
            except rpcfw.RpcError:
                continue
            assert confirmed.setdefault(slot, value) == value

    async def disturb() -> None:
        for _ in range(6):
            await asyncio.sleep(rng.random())
            victims = rng.choice([["n1"], ["n2"], ["n3"], NAMES])
            if len(victims) == 1 and rng.random() < 0.4:
                simulation.partition(victims[0], [name for name in NAMES if name not in victims])
                await asyncio.sleep(rng.random())
                simulation.heal()
                continue
            for victim in victims:
                hosts[victim].crash()
            await asyncio.sleep(rng.random())
            for victim in victims:
                hosts[victim].restart()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(disturb())
        for number in range(3):
            tasks.create_task(work(number))
    await asyncio.sleep(2.0)
    last = await propose("n1", "last")
    logs = [await known_to(name, last) for name in NAMES]
    assert logs[0] == logs[1] == logs[2]
    assert {slot: logs[0][slot - 1] for slot in confirmed} == confirmed
    values = [value for value in logs[0] if value is not None]
    assert len(values) == len(set(values))


@pytest.mark.parametrize("seed", range(3))
def test_confirmed_values_survive_crashes_and_partitions(seed):
    simulate(crashes_and_partitions, seed=seed)


async def test_a_journal_cut_anywhere_keeps_every_whole_record(tmp_path):
    vows = [Ballot(1, "n1"), Proposal(1, Ballot(1, "n1"), "tea\n"), Proposal(2, Ballot(1, "n1"), None)]
    journal = Journal(DiskFolder(tmp_path / "whole"))
    await journal.save(vows)
    journal.note(Chosen(1, "tea\n"))
    journal.close()
    data = (tmp_path / "whole" / "paxos.journal").read_bytes()
    for size in range(0, len(data) + 1, 7):
        disk = Disk(random.Random(1))
        disk.open("paxos.journal").append(data[:size])
        found = Journal(disk)
        assert found.vows == vows[: max(0, data[:size].count(b"\n") - 1)]
        assert disk.open("paxos.journal").size == max(data.rfind(b"\n", 0, size) + 1, data.index(b"\n") + 1)


async def test_a_journal_that_lost_synced_promises_is_rejected():
    disk = Disk(random.Random(1))
    journal = Journal(disk)
    await journal.save([Ballot(1, "n1")])
    await journal.save([Ballot(2, "n2")])
    await journal.save([Ballot(3, "n1")])
    file = disk.open("paxos.journal")
    file.pwrite(b"\0", file.read().index(b"n2"))
    with pytest.raises(JournalDamaged, match=r"damaged at byte \d+, which was synced"):
        Journal(disk)


def test_a_journal_of_a_newer_version_is_rejected(monkeypatch):
    disk = Disk(random.Random(1))
    with monkeypatch.context() as newer:
        newer.setattr(journal_module, "FORMAT", 2)
        Journal(disk)
    with pytest.raises(JournalDamaged, match="written by a newer version"):
        Journal(disk)


def test_a_journal_belongs_to_one_process(tmp_path):
    journal = Journal(DiskFolder(tmp_path))
    with pytest.raises(RuntimeError, match="in use by another process; give each server its own folder"):
        Journal(DiskFolder(tmp_path))
    journal.close()
    Journal(DiskFolder(tmp_path)).close()


async def test_no_request_is_answered_after_a_disk_failure():
    disk = Disk(random.Random(1))
    admitted = asyncio.Event()
    admitted.set()
    acceptor = DurableAcceptor("n1", Journal(disk), admitted)
    assert (await acceptor.prepare(Prepare(Ballot(1, "n1")))).granted
    disk.powered = False
    with pytest.raises(JournalDamaged, match="the disk has failed"):
        await acceptor.prepare(Prepare(Ballot(2, "n2")))
    disk.powered = True
    with pytest.raises(JournalDamaged, match="restart the server"):
        await acceptor.prepare(Prepare(Ballot(2, "n2")))


def test_a_server_reports_invalid_arguments(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "argv", ["server", "n1", str(tmp_path / "n1"), "n1=127.0.0.1:7000"])
    with pytest.raises(
        SystemExit, match=r"n1: invalid endpoint '127.0.0.1:7000': the URL must start with one of tcp://"
    ):
        main()
    assert not (tmp_path / "n1").exists()


@pytest.mark.long
async def test_values_survive_the_killing_of_all_processes(tmp_path):
    endpoints = {name: free_url() for name in NAMES}
    servers = [f"{name}={endpoint}" for name, endpoint in endpoints.items()]

    async def started(name: str) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "examples.consensus.paxos.server", name, tmp_path / name, *servers),
            stdout=asyncio.subprocess.PIPE,
        )
        assert process.stdout is not None
        assert endpoints[name].encode() in await process.stdout.readline()
        return process

    async def kill(process: asyncio.subprocess.Process) -> None:
        process.kill()
        await process.communicate()

    processes = {name: await started(name) for name in NAMES}
    try:
        async with rpcfw.connect(endpoints["n3"]) as client:
            proposer = client.stub(ProposerService)
            assert await proposer.propose("tea") == 1
            await kill(processes["n1"])
            # A round trip lets n3 notice the closed connection. A value that it still forwards has an unknown outcome.
            await client.stub(LearnerService).chosen()
            assert await proposer.propose("coffee") == 2
        for name in ("n2", "n3"):
            await kill(processes[name])
        processes = {name: await started(name) for name in NAMES}
        async with rpcfw.connect(endpoints["n1"]) as client:
            assert await client.stub(ProposerService).propose("milk") == 3
            values = await client.stub(LearnerService).chosen()
            assert [chosen.value for chosen in values] == ["tea", "coffee", "milk"]
    finally:
        for process in processes.values():
            if process.returncode is None:
                await kill(process)
