"""Recovery of a Raft journal after a crash at any byte or between any two operations."""

import asyncio
import contextlib
import random

import pytest

from examples.consensus.replay.disk import Disk as Model
from rpcfw.raft.core import Configuration, Entry, HardState, Ready, Snapshot, Stored
from rpcfw.raft.journal import Journal
from rpcfw.raft.records import HEADER, JournalDamaged
from rpcfw.storage import FileStorage
from rpcfw.testing import Disk, DiskConditions, SimStorage

FIRST = Stored.first("n1", "n2", "n3")
AT_ONCE = DiskConditions(read_s=0.0, write_s=0.0, sync_s=0.0)


def ready(*entries, hard_state=None, snapshot=None):
    return Ready(hard_state, snapshot, entries, (), (), (), (), (0, 0))


def entry(index, term=1, data=b"x"):
    return Entry(index, term, data)


def at_once(seed=0):
    disk = Disk(random.Random(seed))
    disk.conditions = AT_ONCE
    return disk, SimStorage(disk)


def view(stored):
    """Return the state to compare, ignoring entries that a snapshot replaces."""
    later = tuple(entry for entry in stored.entries if entry.index > stored.snapshot.index)
    return stored.hard_state, stored.snapshot, later


@pytest.fixture(params=["files", "simulated"])
async def storage(request, tmp_path):
    if request.param == "simulated":
        yield at_once()[1]
        return
    async with FileStorage(tmp_path) as files:
        yield files


async def test_a_node_reads_back_its_writes(storage):
    journal, stored = await Journal.open(storage, FIRST)
    assert stored == FIRST
    joint = Configuration(("n1", "n2"), ("n1", "n2", "n3"), ("n4",))
    entries = (
        Entry(1, 1),
        entry(2, data=b""),
        Entry(3, 1, configuration=joint),
        entry(4, data=b"\0\xff" * 99),
    )
    await asyncio.gather(
        journal.write(ready(hard_state=HardState(1, "n2"))),
        journal.write(ready(*entries)),
        journal.write(ready(entry(3, 2), hard_state=HardState(2))),
    )
    _, stored = await Journal.open(storage)
    assert stored == Stored(HardState(2), FIRST.snapshot, (*entries[:2], entry(3, 2)))


async def test_a_snapshot_replaces_entries_and_their_segments(storage):
    journal, _ = await Journal.open(storage, FIRST, segment_bytes=200)
    for index in range(1, 41):
        await journal.write(ready(entry(index)))
    before = len(await storage.list_files())
    for index in (20, 30):
        snapshot = Snapshot(index, 1, FIRST.snapshot.configuration)
        await journal.compact(snapshot, b"state at %d" % index, first=index - 5)
    names = await storage.list_files()
    assert len(names) <= 8 < before
    assert [name for name in names if name.startswith("state")] == [f"state-{30:020}-1"]
    journal, stored = await Journal.open(storage)
    assert stored.snapshot == snapshot
    assert stored.entries[0].index in range(20, 26)
    assert [entry.index for entry in stored.entries][-15:] == [*range(26, 41)]
    assert await journal.load_state(stored.snapshot) == b"state at 30"


async def test_a_snapshot_of_the_leader_begins_the_log_again(storage):
    journal, _ = await Journal.open(storage, FIRST)
    assert await journal.load_state(FIRST.snapshot) is None
    await journal.write(ready(*(entry(index) for index in range(1, 9))))
    snapshot = Snapshot(5, 3, FIRST.snapshot.configuration)
    await journal.save_state(snapshot, b"the leader's")
    await journal.write(ready(entry(6, 3), snapshot=snapshot))
    await journal.compact(Snapshot(4, 1, FIRST.snapshot.configuration), b"late", first=1)
    journal, stored = await Journal.open(storage)
    assert (stored.snapshot, stored.entries) == (snapshot, (entry(6, 3),))
    assert await journal.load_state(snapshot) == b"the leader's"


async def test_writes_that_come_during_a_sync_share_the_next_one():
    disk, storage = at_once()
    syncs = []
    disk.hook = lambda operation: syncs.append(1) if operation.call == "fsync" else None
    journal, _ = await Journal.open(storage, FIRST)
    first = journal.write(ready(entry(1)))
    while not syncs:
        await asyncio.sleep(0)
    others = [journal.write(ready(entry(index))) for index in range(2, 100)]
    others.pop().cancel()  # does not affect the other waiters
    await asyncio.gather(first, *others)
    assert len(syncs) == 2
    assert len((await Journal.open(storage))[1].entries) == 99


# ------------------------------------------------------------------------------------------------------ crashes


async def test_a_journal_that_was_cut_anywhere_gives_its_whole_records():
    _, storage = at_once()
    journal, _ = await Journal.open(storage, FIRST)
    sizes = []
    for index in range(1, 6):
        await journal.write(ready(entry(index, data=b"data" * index)))
        sizes.append(len(await storage.read("log-0000000001")))
    whole = await storage.read("log-0000000001")
    for cut in range(len(whole)):
        await storage.replace("log-0000000001", whole[:cut])
        journal, stored = await Journal.open(storage, FIRST)
        assert len(stored.entries) == sum(size <= cut for size in sizes), cut
        if cut % 10 == 0:
            await journal.write(ready(entry(len(stored.entries) + 1, 9)))
            _, again = await Journal.open(storage)
            assert again.entries == (*stored.entries, entry(len(stored.entries) + 1, 9))
            for name in (await storage.list_files())[1:]:
                await storage.remove(name)


class Script:
    """Random writes as a node asks for them, and the state after each record."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.model = Model(FIRST)
        self.term = 1
        self.views = [view(FIRST)]
        self.synced = 0

    def next_ready(self):
        rng, stored = self.rng, self.model.stored()
        start = stored.snapshot.index
        last = stored.entries[-1].index if stored.entries else start
        self.term += rng.random() < 0.3
        if rng.random() < 0.1:
            asked = [ready(snapshot=Snapshot(last + 3, self.term, FIRST.snapshot.configuration))]
        else:
            at = rng.randint(max(start, last - 2), last) + 1  # cuts off up to two entries
            hard_state = (
                HardState(self.term, rng.choice([None, "n1"]), rng.choice([0, 2**62]))
                if rng.random() < 0.4
                else None
            )
            asked = [ready(hard_state=hard_state)] if hard_state else []
            asked += [
                ready(entry(index, self.term, rng.randbytes(9)))
                for index in range(at, at + rng.randint(1, 4))
            ]
        for one in asked:
            self.model.sync([one])
            self.views.append(view(self.model.stored()))
        return ready(
            *(entry for one in asked for entry in one.entries),
            hard_state=asked[0].hard_state,
            snapshot=asked[0].snapshot,
        )

    async def play(self, storage):
        journal, _ = await Journal.open(storage, FIRST, segment_bytes=300)
        for _ in range(8):
            writes = [journal.write(self.next_ready()) for _ in range(self.rng.randint(1, 3))]
            await asyncio.gather(*writes)
            self.synced = len(self.views) - 1
            stored = self.model.stored()
            if stored.entries and self.rng.random() < 0.4:
                its = self.rng.choice(stored.entries)
                if its.index > stored.snapshot.index:
                    snapshot = Snapshot(its.index, its.term, FIRST.snapshot.configuration)
                    self.model.compact(snapshot, its.index)
                    self.views.append(view(self.model.stored()))
                    await journal.compact(snapshot, b"state", first=its.index)
                    self.synced = len(self.views) - 1


async def fails_at(operation, seed, how):
    """Let one operation of the disk be the last of the power or of the process, or fail. Whether there was one."""
    disk, storage = at_once(seed * 1000 + operation)
    script, done = Script(seed), []

    def hook(_):
        if len(done) == operation:
            disk.hook = None
            disk.powered = how == "error"  # without it, whatever still runs can do nothing
            raise OSError(how)
        done.append(1)

    disk.hook = hook
    with contextlib.suppress(OSError):
        await script.play(storage)
    happened = disk.hook is None
    disk.hook, disk.powered = None, True
    if how == "power":
        disk.crash()
    for _ in range(2):  # recovered data stays recovered
        _, stored = await Journal.open(SimStorage(disk), FIRST)
        left = script.views[script.synced :]
        assert view(stored) in left, f"seed {seed}, {how} at operation {operation}"
        script.views, script.synced = [view(stored)], 0
        disk.crash()
    return happened


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_crash_between_any_two_operations_loses_nothing_that_was_synced(seed):
    operation, happened = 0, True
    while happened:
        happened = all([await fails_at(operation, seed, how) for how in ("power", "process", "error")])
        operation += 1
    assert operation > 30


async def test_damage_to_synced_data_is_reported():
    _, storage = at_once()
    journal, _ = await Journal.open(storage, FIRST, segment_bytes=400)
    for index in range(1, 20):
        await journal.write(ready(entry(index)))
    names = await storage.list_files()
    last = await storage.read(names[-1])
    for name, at in ((names[0], 60), (names[0], 3), (names[-1], 60), (names[-1], 3)):
        content = await storage.read(name)
        await storage.replace(name, content[:at] + b"?" + content[at + 1 :])
        with pytest.raises(JournalDamaged, match=f"{name} is damaged at byte"):
            await Journal.open(storage)
        await storage.replace(name, content)
    await storage.replace(names[-1], last.replace(HEADER, b"raft journal 2\n"))
    with pytest.raises(JournalDamaged, match="has unsupported format version 2; expected version 1"):
        await Journal.open(storage)
    await storage.replace(names[-1], last)
    await storage.remove(names[1])
    with pytest.raises(JournalDamaged, match=f"{names[1]} is missing"):
        await Journal.open(storage)


async def test_after_an_error_nothing_more_is_written():
    disk, storage = at_once()
    journal, _ = await Journal.open(storage, FIRST)
    await journal.write(ready(entry(1)))
    disk.conditions = DiskConditions(failure=1.0, sync_s=0.0)
    with pytest.raises(OSError, match="failed to write the journal"):
        await journal.write(ready(entry(2)))
    disk.conditions = AT_ONCE
    with pytest.raises(RuntimeError, match="must be reopened"):
        journal.write(ready(entry(2)))
    journal, stored = await Journal.open(storage)
    assert len(stored.entries) == 1
    await journal.write(ready(entry(2)))


async def test_version_1_of_the_format_can_be_read():
    """These bytes are never changed: a later version reads them, or brings them up to date."""
    _, storage = at_once()
    await storage.replace("log-0000000001", bytes.fromhex(VERSION_1))
    _, stored = await Journal.open(storage)
    assert stored == Stored(HardState(2, "n2"), FIRST.snapshot, (Entry(1, 1), Entry(2, 2, b"tea")))


VERSION_1 = (
    "72616674206a6f75726e616c20310aab52656399a8470300000009000000000000000001000000000000000000ab5265"
    "638ac5a4390000002c000000000000000003000000000000000000000000000000005b5b226e31222c20226e32222c20"
    "226e33225d2c205b5d2c205b5d5dab526563feeab8cf0000000b0000000000000000010000000000000002016e32ab52"
    "6563c3f1bf5d000000110000000000000000020000000000000001000000000000000100ab526563cc30043c00000014"
    "0000000000000000020000000000000002000000000000000201746561"
)


async def test_a_dropped_tail_is_logged_with_its_size(storage, caplog):
    journal, _ = await Journal.open(storage, FIRST)
    await journal.write(ready(entry(1)))
    await Journal.open(storage, FIRST)
    assert not caplog.records
    await storage.append("log-0000000001", b"partial")
    await Journal.open(storage, FIRST)
    await storage.append("log-0000000002", HEADER + b"x")
    await Journal.open(storage, FIRST)
    assert [(record.levelname, record.args) for record in caplog.records] == [
        ("WARNING", (7, "log-0000000001")),
        ("WARNING", (len(HEADER) + 1, "log-0000000002")),
    ]
