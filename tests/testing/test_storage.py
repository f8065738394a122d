"""The storage contract on a real directory and a simulated disk, and simulated disk faults."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from rpcfw.storage import FileStorage, Storage
from rpcfw.testing import Disk, DiskConditions, DiskOperation, Host, Latency, SimStorage, Simulation, simulate


@pytest.fixture(params=["files", "simulated"])
async def storage(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Storage]:
    if request.param == "simulated":
        yield SimStorage(Disk(random.Random(1)))
        return
    async with FileStorage(tmp_path / "new" / "directory") as files:
        yield files


async def test_appended_data_is_readable_before_and_after_a_sync(storage: Storage) -> None:
    await storage.append("log", b"one ")
    await storage.append("log", b"two ")
    assert await storage.read("log") == b"one two "
    await storage.sync("log")
    await storage.append("log", b"three")
    await storage.append("log", b"")
    await storage.sync("log")
    await storage.sync("log")
    assert await storage.read("log") == b"one two three"


async def test_replace_gives_new_content_which_can_be_appended_to(storage: Storage) -> None:
    await storage.append("state", b"a longer text")
    await storage.replace("state", b"new")
    await storage.append("state", b"er")
    await storage.replace("other", b"")
    assert await storage.read("state") == b"newer"
    assert await storage.list_files() == ["other", "state"]


async def test_remove_deletes_a_file_even_if_it_was_not_synced(storage: Storage) -> None:
    await storage.append("log", b"old")
    await storage.remove("log")
    assert await storage.list_files() == []
    await storage.append("log", b"new")
    await storage.sync("log")
    assert await storage.read("log") == b"new"


async def test_a_missing_file_and_a_bad_name_are_reported(storage: Storage) -> None:
    for use in (storage.read, storage.sync, storage.remove):
        with pytest.raises(FileNotFoundError):
            await use("log")
        for name in ("", "../log", ".log", "a/b", "a" * 201):
            with pytest.raises(ValueError, match="is not a valid file name"):
                await use(name)
    assert await storage.list_files() == []


async def test_an_append_may_bring_its_data_to_the_disk_itself() -> None:
    disk = Disk(random.Random(1))
    storage, calls = SimStorage(disk), list[str]()
    disk.hook = lambda operation: calls.append(operation.call)
    await storage.append("log", b"a", sync=True)
    await storage.append("log", b"b", sync=True)
    assert calls == ["create", "write", "fsync", "fsync_dir", "write", "fsync"]


async def test_operations_take_effect_in_the_order_of_the_calls(storage: Storage) -> None:
    appends = [storage.append("log", b"%d," % number) for number in range(20)]
    *_, content = await asyncio.gather(*appends, storage.sync("log"), storage.read("log"))
    assert content == b"".join(b"%d," % number for number in range(20))


async def test_a_cancelled_operation_does_not_interleave_with_others(storage: Storage) -> None:
    await storage.append("log", b"a")
    replacing = asyncio.create_task(storage.replace("log", b"b" * 100_000))
    await asyncio.sleep(0)
    replacing.cancel()
    await storage.append("log", b"c")
    with contextlib.suppress(asyncio.CancelledError):
        await replacing
    assert await storage.read("log") in {b"ac", b"b" * 100_000 + b"c"}


async def test_a_directory_keeps_its_files_for_the_next_process(tmp_path: Path) -> None:
    async with FileStorage(tmp_path) as files:
        await files.append("log", b"kept")
    (tmp_path / ".state.new").write_bytes(b"half of it")  # a crash amid a replace
    async with FileStorage(tmp_path) as files:
        await files.sync("log")
        assert (await files.list_files(), await files.read("log")) == (["log"], b"kept")
        await files.replace("state", b"whole")
        assert await files.read("state") == b"whole"
    await files.close()
    with pytest.raises(ValueError, match="is closed; create a new one"):
        await files.read("state")


async def test_a_file_in_place_of_the_directory_is_named(tmp_path: Path) -> None:
    (tmp_path / "log").touch()
    with pytest.raises(NotADirectoryError, match=r"the storage path is a file, not a directory: .*log"):
        FileStorage(tmp_path / "log")


async def test_a_directory_belongs_to_one_storage_at_a_time(tmp_path: Path) -> None:
    async with FileStorage(tmp_path) as files:
        with pytest.raises(BlockingIOError, match="locked by another storage instance"):
            FileStorage(tmp_path)
        await files.append("log", b"x")
    async with FileStorage(tmp_path) as files:
        assert await files.list_files() == ["log"]


# ------------------------------------------------------------------------------------------ on a simulated disk


def content(disk: Disk, name: str) -> bytes | None:
    return disk.open(name).read() if disk.exists(name) else None


@pytest.mark.slow
def test_a_crash_falls_between_a_write_and_the_end_of_its_sync() -> None:
    told: list[str] = []

    async def main(host: Host) -> None:
        if not host.crashes:
            storage = SimStorage(host.disk)
            await storage.append("log", b"vote")
            told.append("written")
            await storage.sync("log")
            told.append("synced")
        await asyncio.sleep(1e6)

    async def scenario(simulation: Simulation) -> bytes | None:
        host = simulation.host("n1", main)
        await asyncio.sleep(0.002)
        host.crash()
        host.restart()
        return content(host.disk, "log")

    assert {simulate(scenario, seed) for seed in range(6)} == {None, b"vote"}
    assert told == ["written"] * 6


async def test_a_crash_between_any_two_steps_leaves_the_old_content_or_the_new() -> None:
    seen: list[str] = []

    async def crashed_at(number: int, seed: int) -> bytes | None:
        disk = Disk(random.Random(seed))
        storage = SimStorage(disk)
        disk.conditions = DiskConditions(write_s=0.0, sync_s=0.0)
        await storage.replace("state", b"old")
        seen.clear()

        def hook(operation: DiskOperation) -> None:
            if len(seen) == number:
                disk.powered = False
                raise OSError("no power")
            seen.append(operation.call)

        disk.hook = hook
        with contextlib.suppress(OSError):
            await storage.replace("state", b"new")
        disk.hook, disk.powered = None, True
        disk.crash()
        return content(disk, "state")

    outcomes = [{await crashed_at(number, seed) for seed in range(20)} for number in range(7)]
    assert seen == ["create", "truncate", "write", "fsync", "rename", "fsync_dir"]
    assert outcomes == [{b"old"}] * 5 + [{b"old", b"new"}, {b"new"}]


def test_operations_take_as_long_as_the_conditions_say() -> None:
    async def scenario(simulation: Simulation) -> list[float]:
        disk = simulation.host("n1").disk
        storage, taken = SimStorage(disk), []
        for conditions in (
            DiskConditions(write_s=0.0, sync_s=1.0),
            DiskConditions(write_s=0.5, sync_s=0.0),
            DiskConditions(write_s=0.0, sync_s=0.0, stall=1.0, stall_s=Latency(10.0, sigma=0.0)),
        ):
            disk.conditions = conditions
            start_s = simulation.elapsed_s
            await storage.append("log", b"x")
            await storage.sync("log")
            taken.append(round(simulation.elapsed_s - start_s, 3))
        return taken

    assert simulate(scenario) == [
        2.0,
        0.5,
        20.0,
    ]  # the first sync brings the new file's name to the disk as well


async def test_a_full_disk_writes_partially_and_recovers_when_space_is_freed() -> None:
    disk = Disk(random.Random(1))
    storage = SimStorage(disk)
    disk.conditions = DiskConditions(capacity_bytes=10)
    await storage.append("log", b"12345678")
    with pytest.raises(OSError, match="No space left") as caught:
        await storage.append("log", b"abcd")
    assert caught.value.errno == errno.ENOSPC
    assert await storage.read("log") == b"12345678ab"
    with pytest.raises(OSError, match="No space left"):
        await storage.replace("log", b"new")
    assert disk.listdir() == ["log"]  # and not the new one, half written
    disk.conditions = DiskConditions(capacity_bytes=20)
    await storage.replace("log", b"new")
    assert await storage.read("log") == b"new"


async def test_after_a_sync_that_failed_a_later_one_does_not_bring_the_data_back() -> None:
    lost = 0
    for seed in range(30):
        disk = Disk(random.Random(seed))
        disk.conditions = DiskConditions(write_s=0.0, sync_s=0.0, read_s=0.0)
        storage = SimStorage(disk)
        await storage.replace("log", b"")
        await storage.append("log", b"vote")
        disk.conditions = DiskConditions(sync_s=0.0, failure=1.0)
        with pytest.raises(OSError, match="Input/output error"):
            await storage.sync("log")
        disk.conditions = DiskConditions(write_s=0.0, sync_s=0.0, read_s=0.0)
        await storage.sync("log")
        assert await storage.read("log") == b"vote"
        disk.crash()
        lost += content(disk, "log") != b"vote"
    assert 5 < lost < 25


def test_conditions_out_of_range_are_reported() -> None:
    for options in ({"failure": 2.0}, {"stall": -1.0}, {"sync_s": -0.1}, {"capacity_bytes": -1}):
        with pytest.raises(ValueError, match=f"^{next(iter(options))} must be .*, got"):
            DiskConditions(**options)  # type: ignore[arg-type]
