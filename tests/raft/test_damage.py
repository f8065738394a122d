"""Corrupt journals, salvage from one directory, and a single member that changes its address."""

import asyncio
import contextlib
import itertools

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw.raft import JournalDamaged, Member
from rpcfw.raft.core import HardState, Snapshot, Stored
from rpcfw.raft.identity import open_journal
from rpcfw.raft.journal import Journal
from rpcfw.raft.records import HEADER, decode, encode, is_torn
from rpcfw.storage import FileStorage
from rpcfw.testing import SimStorage, simulate
from tests.raft.members import Cluster, Words, address
from tests.raft.test_identity import add, folder, restart
from tests.raft.test_journal import FIRST, at_once, entry, ready
from tests.raft.test_member import copy_of, put_back
from tests.raft.test_raft_command import command, output

LOG = "log-0000000001"


def flipped(content, at, bit=0):
    return content[:at] + bytes([content[at] ^ 1 << bit]) + content[at + 1 :]


def looks_torn(segment):
    try:
        return is_torn(segment, decode(segment, LOG)[1])
    except JournalDamaged:
        return False


async def damaged(first, word):
    disk, storage = at_once()
    journal, _ = await Journal.open(storage, first)
    for index, data in enumerate([b"one", b"two", b"three"], 1):
        await journal.write(ready(entry(index, data=data), hard_state=HardState(1)))
    content = await storage.read(LOG)
    await storage.replace(LOG, flipped(content, content.index(word)))
    return disk, storage


def lose_power(disk, operation):
    count = itertools.count()

    def hook(_):
        if next(count) == operation:
            disk.powered = False
            raise OSError("no power")

    disk.hook = hook


def power_on(disk):
    """Restart a disk, and return whether it had lost power."""
    was_off, disk.hook, disk.powered = not disk.powered, None, True
    disk.crash()
    return was_off


@pytest.mark.slow_cases
@pytest.mark.parametrize("data", [b"word", bytes(1100)], ids=["text", "zeros"])
def test_no_flipped_bit_looks_like_a_torn_write(data):
    segment = HEADER + encode(HardState(1), 0) + encode(entry(1, data=data), 0)
    for at, bit in itertools.product([*range(87), len(segment) - 1], range(8)):
        assert not looks_torn(flipped(segment, at, bit)), (at, bit)


def test_cut_writes_and_unwritten_sectors_are_torn():
    for size in range(430, 465):  # moves the sector boundary through the header of the last write
        synced = HEADER + encode(entry(1, data=b"x" * size), 0)
        segment = synced + encode(entry(2, data=b"y" * 1100), len(synced))
        for start, stop in itertools.combinations([0, 512, 1024, 1536, len(segment)], 2):
            start = max(start, len(synced))
            assert start >= stop or looks_torn(segment[:start] + bytes(stop - start) + segment[stop:])
    assert all(looks_torn(segment[:cut]) for cut in range(len(segment)))
    assert looks_torn(bytes(100))


@pytest.mark.parametrize("seed", range(2))
def test_a_damaged_member_does_not_elect_a_leader_that_lacks_its_write(seed):
    async def scenario(simulation):
        cluster = Cluster(simulation)
        await add(cluster, "first")
        leader, (lagging, victim) = await cluster.leader(), await cluster.followers()
        simulation.hosts[lagging].crash()
        await add(cluster, "paid")
        simulation.hosts[leader].crash()
        files = folder(simulation, victim)
        restart(simulation, victim, {**files, LOG: flipped(files[LOG], files[LOG].rindex(b"paid"))})
        restart(simulation, lagging)
        await asyncio.sleep(2)
        assert cluster.members[victim].status.leader is None
        restart(simulation, leader)
        await add(cluster, "next")
        simulation.hosts[leader].crash()
        await add(cluster, "last")
        assert cluster.machines[victim].words == ["first", "paid", "next", "last"]

    simulate(scenario, seed)


async def test_a_crash_during_the_repair_does_not_hide_the_damage():
    for operation in itertools.count():
        disk, storage = await damaged(FIRST, b"three")
        lose_power(disk, operation)
        with contextlib.suppress(OSError):
            await Journal.open(storage)
        was_interrupted = power_on(disk)
        _, stored = await Journal.open(SimStorage(disk))
        assert stored.hard_state.recovery
        assert len(stored.entries) == 2
        if not was_interrupted:
            break


@pytest.mark.parametrize(("word", "left"), [(b"three", b'["one", "two"]'), (b"two", b'["one"]')])
async def test_a_single_member_drops_a_corrupt_record_only_by_force(word, left):
    disk, storage = await damaged(Stored.first("n1"), word)
    before = copy_of(disk)
    with pytest.raises(JournalDamaged):
        await Journal.open(storage)
    with pytest.raises(JournalDamaged, match="--force"):
        await raft.salvage(storage, Words())
    assert await raft.salvage(storage, Words(), force=True) == left
    assert copy_of(disk) == before


async def test_a_snapshot_shows_that_the_journal_of_a_single_member_was_cut():
    _, storage = at_once()
    voters = (address("n1"),)
    journal, _ = await Journal.open(storage, Stored.first(*voters))
    await journal.write(ready(entry(1, data=b"one"), hard_state=HardState(1)))
    start = await storage.read(LOG)
    await journal.write(ready(entry(2, data=b"two")))
    await journal.save_state(Snapshot(2, 1), b'["one", "two"]')
    whole = await storage.read(LOG)
    await storage.replace(LOG, start)
    with pytest.raises(JournalDamaged, match=r"ends before snapshot file state-0+2-1.*salvage --force"):
        await open_journal(storage, voters[0], voters)
    with pytest.raises(JournalDamaged, match=r"ends before snapshot file state-0+2-1.*--force"):
        await raft.salvage(storage, Words())
    assert await raft.salvage(storage, Words(), force=True) == b'["one", "two"]'
    # A crash before the journal records the snapshot is not damage.
    await storage.replace(LOG, whole)
    _, _, stored = await open_journal(storage, voters[0], voters)
    assert len(stored.entries) == 2


async def test_a_single_member_with_only_a_snapshot_does_not_start_empty():
    _, storage = at_once()
    voters = (address("n1"),)
    await raft.restore(storage, b'["one"]', voters)
    await storage.remove(LOG)  # a crash during the restore has the same effect
    with pytest.raises(JournalDamaged, match=r"--join.*into an empty directory.*salvage --force"):
        await open_journal(storage, voters[0], voters)
    with pytest.raises(JournalDamaged, match="--force"):
        await raft.salvage(storage, Words())
    assert await raft.salvage(storage, Words(), force=True) == b'["one"]'
    await open_journal(storage, voters[0], voters=())


async def test_a_follower_may_crash_before_it_records_a_snapshot_of_the_leader():
    _, storage = at_once()
    voters = (address("n1"), address("n2"))
    journal, _ = await Journal.open(storage, Stored.first(*voters))
    await journal.write(ready(entry(1, data=b"one"), hard_state=HardState(1)))
    await journal.save_state(Snapshot(2, 1), b'["one", "two"]')
    assert await raft.salvage(storage, Words()) == b'["one"]'
    await open_journal(storage, voters[0], voters)


async def test_an_empty_member_can_only_join_with_an_ineffective_url_option():
    _, storage = at_once()
    voters = ("tcp://n1:1?timeout_s=5", "tcp://n2:1?timeout_s=5")
    with pytest.raises(ValueError, match=r"timeout_s.*join=True"):
        await open_journal(storage, voters[0], voters)
    await open_journal(storage, voters[0], voters=())


async def test_a_state_of_several_pieces_is_loaded_whole(monkeypatch):
    monkeypatch.setattr("rpcfw.raft.journal._PIECE_BYTES", 7)
    journal, _ = await Journal.open(at_once()[1])
    for size in range(23):
        await journal.save_state(Snapshot(1, 1), bytes(range(size)))
        assert await journal.load_state(Snapshot(1, 1)) == bytes(range(size))


@raft.replicated
@rpcfw.service
class Tickets:
    sold: int

    async def sell(self) -> int:
        self.sold += 1
        return self.sold


@pytest.mark.slow
async def test_an_operator_salvages_one_directory(tmp_path):
    url, data, file = free_url(), tmp_path / "old", tmp_path / "backup"
    salvage = "raft", "salvage", f"{__name__}:Tickets", file, "--data", data
    assert "no Raft journal" in (await command(*salvage)).output
    assert not data.exists()
    async with raft.serve(Tickets, url, data=data), rpcfw.connect(url) as client:
        await client.stub(Tickets).sell()
        assert "stop the member" in (await command(*salvage)).output
    (data / LOG).write_bytes((data / LOG).read_bytes() + b"\xabRe")
    before = {path: path.read_bytes() for path in data.iterdir()}
    await output(*salvage)
    async with FileStorage(data) as storage:
        assert file.read_bytes().endswith(await raft.salvage(storage, Tickets()))
    assert {path: path.read_bytes() for path in data.iterdir()} == before
    await output("raft", "restore", file, "--data", tmp_path / "new", "--peers", url)
    async with raft.serve(Tickets, url, data=tmp_path / "new"), rpcfw.connect(url) as client:
        assert await client.stub(Tickets).sell() == 2


@pytest.mark.slow
async def test_salvage_finds_the_class_in_a_module_that_also_serves_it(tmp_path):
    url, data, file = free_url(), tmp_path / "data", tmp_path / "backup"
    async with raft.serve(Tickets, url, data=data), rpcfw.connect(url) as client:
        await client.stub(Tickets).sell()
    await output("raft", "salvage", __name__, file, "--data", data)
    async with FileStorage(data) as storage:
        assert file.read_bytes().endswith(await raft.salvage(storage, Tickets()))


async def test_salvage_reports_a_replay_with_other_results():
    class Changed(Words):
        def apply(self, command):
            raise raft.Diverged("another result")

    _, storage = at_once()
    journal, _ = await Journal.open(storage, FIRST)
    await journal.write(ready(entry(1)))
    with pytest.raises(raft.Diverged, match=r"another result.*--force"):
        await raft.salvage(storage, Changed())
    assert await raft.salvage(storage, Changed(), force=True) == b"[]"


@pytest.mark.parametrize("has_identity", [True, False])
def test_a_single_member_moves_and_then_adds_a_member_at_its_old_address(has_identity):
    async def scenario(simulation):
        await add(Cluster(simulation, "n1"), "a")
        files = folder(simulation, "n1")
        if not has_identity:
            del files["identity.json"]
        await simulation.hosts["n1"].stop()
        put_back(simulation.host("m1").disk, files)
        moved = Cluster(simulation, "m1")
        await add(moved, "b")
        await moved.restart("m1")
        moved.start("n1")
        put_back(simulation.hosts["n1"].disk, {})
        await moved.members["m1"].change_members([address("m1"), address("n1")])
        await add(moved, "c")
        assert moved.machines["n1"].words == [*"abc"]

    simulate(scenario)


def alone(name, disk):
    return Member(address(name), Words(), SimStorage(disk), voters=[address(name)])


@pytest.mark.slow_cases
@pytest.mark.parametrize("then", ["old", "new", "third"])
def test_an_interrupted_move_continues_at_any_address(then):
    async def scenario(simulation):
        for operation in itertools.count():
            disk, _ = at_once(operation)
            async with alone("old", disk) as member:
                await member.propose(b"a")
            lose_power(disk, operation)
            with contextlib.suppress(OSError):
                async with alone("new", disk):
                    disk.hook = None
            was_interrupted = power_on(disk)
            async with alone(then, disk) as member:
                assert await member.propose(b"b") == 2
            if not was_interrupted:
                break

    simulate(scenario)


@pytest.mark.parametrize("learners", [(), ("n2",)])
def test_a_directory_of_a_larger_cluster_does_not_move(learners):
    async def scenario(simulation):
        cluster = Cluster(simulation, "n1 n2")
        await add(cluster, "a")
        await cluster.members[await cluster.leader()].transfer(address("n1" if learners else "n2"))
        await cluster.members[await cluster.leader()].change_members([address("n1")], map(address, learners))
        disk, _ = at_once()
        put_back(disk, folder(simulation, "n1" if learners else "n2"))
        with pytest.raises(ValueError, match="belongs to member"):
            await alone("m1", disk).__aenter__()

    simulate(scenario)
