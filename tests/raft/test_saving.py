"""Snapshots of a replicated service that take long or fail."""

import asyncio
import dataclasses
import functools
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

import rpcfw
from examples.ports import free_url
from rpcfw import raft
from rpcfw._cli.commands.raft import _error_of
from rpcfw.raft.monitor import Monitor
from rpcfw.raft.services import checkpoints, layout, saving, values
from rpcfw.raft.services.state_machine import ServiceMachine
from rpcfw.testing import SimStorage, simulate
from tests.raft.test_replicated_deploys import simulated
from tests.raft.test_replicated_state import LEAVES, machine_of

pytestmark = pytest.mark.scenarios


@dataclasses.dataclass
class Refund:
    cents: int


@raft.replicated
@rpcfw.service
class Book:
    events: list[Any]

    async def pay(self) -> int:
        self.events.append(len(self.events))
        return len(self.events)

    async def refund(self) -> None:
        self.events[0] = Refund(1)

    async def correct(self) -> None:
        self.events[0] = 0

    @raft.reads
    async def view(self) -> list[int]:
        return self.events


def with_slow_saves(test):
    """Let each save take a virtual second, and pass the list of completed saves to the test."""

    @functools.wraps(test)
    async def run(cluster):
        saves = []

        async def slowly(serialize):
            await asyncio.sleep(1)
            saves.append(serialize)
            return serialize()

        with (
            mock.patch.object(saving, "_in_own_thread", slowly),
            mock.patch.object(saving, "_LARGE_VALUES", 0),
        ):
            await test(cluster, saves)

    return run


async def backed_up(client):
    machine = ServiceMachine(Book)
    machine.load(b"".join([piece async for piece in client.stub(raft.Admin).backup()]))
    return machine.instance.events


@simulated(3, options=raft.MemberOptions(compact_after_bytes=5000))
@with_slow_saves
async def test_commands_continue_while_the_members_save(cluster, saves):
    await cluster.deploy(Book)
    await asyncio.sleep(3)
    saves.clear()
    leader = (await cluster.call("status", service=raft.Admin)).leader
    async with rpcfw.connect(leader, retry=None, timeout_s=30) as client:
        book = rpcfw.with_options(client.stub(Book), timeout_s=0.5)
        count = await book.pay()
        backup = asyncio.create_task(backed_up(client))
        while len(saves) < 6:
            count = await book.pay()
            await asyncio.sleep(0.1)
        assert (await backup)[0] == 0
    await cluster.deploy(Book, crash=True)
    await asyncio.sleep(5)
    assert await cluster.view() == [*range(count)]


@simulated(1)
@with_slow_saves
async def test_a_command_does_not_change_the_state_that_is_being_saved(cluster, saves):
    await cluster.deploy(Book)
    async with rpcfw.connect(*cluster.urls) as client:
        await client.stub(Book).pay()
        backup = asyncio.create_task(backed_up(client))
        await asyncio.sleep(0.5)
        assert await client.stub(Book).pay() == 2
        assert await backup == [0]


def test_a_slow_final_snapshot_does_not_report_a_missing_leader(caplog):
    async def slowly(serialize):
        await asyncio.sleep(2.9)  # within the grace period
        return serialize()

    @simulated(3)
    async def play(cluster):
        await cluster.deploy(Book)
        await cluster.call("pay")
        with mock.patch.object(saving, "_in_own_thread", slowly):
            await cluster.deploy(Book)

    play()
    assert "has no leader" not in caplog.text


@pytest.mark.parametrize(
    ("command", "save_s", "error"),
    [("refund", 0, RuntimeError), ("pay", 10, TimeoutError)],
    ids=["fails", "slow"],
)
def test_a_stop_without_its_snapshot_raises_and_keeps_the_log(command, save_s, error, caplog):
    url = "tcp://n1:7000"

    async def save(serialize):
        await asyncio.sleep(save_s)
        return serialize()

    async def run(host, *commands):
        limits = rpcfw.Limits(block_threshold_s=None)
        server = raft.serve(Book, url, data=SimStorage(host.disk), limits=limits, grace_s=1)
        async with server, rpcfw.connect(url) as client:
            return [await getattr(client.stub(Book), each)() for each in commands]

    async def main(host):
        with mock.patch.object(saving, "_in_own_thread", save), pytest.raises(error):
            await run(host, "pay", "pay", command)
        _, events = await run(host, "correct", "view")
        assert events[:2] == [0, 1]

    async def scenario(simulation):
        await simulation.host("n1").run(main)

    simulate(scenario)
    assert caplog.text.count("stopped without a snapshot") == 1


@simulated(3)
async def test_a_backup_does_not_wait_a_tick_for_each_part_of_the_comparison(cluster):
    await cluster.deploy(Book)
    leader = (await cluster.call("status", service=raft.Admin)).leader
    with mock.patch.object(saving, "_LARGE_VALUES", 0), mock.patch.object(checkpoints, "_PART_VALUES", 1):
        async with rpcfw.connect(leader) as client:
            await asyncio.gather(*(client.stub(Book).pay() for _ in range(40)))
            async with asyncio.timeout(20 * checkpoints._TICK_S):  # virtual time
                assert await backed_up(client) == [*range(40)]


def test_the_leader_rejects_the_copy_of_a_follower_that_has_diverged(caplog):
    @simulated(3, options=raft.MemberOptions(compare_state_s=3600))
    @with_slow_saves
    async def play(cluster, saves):
        with mock.patch.object(saving.Saver, "run", autospec=True) as run:
            await cluster.deploy(Book)
        savers = {call.args[0]._driver.node.id: call.args[0] for call in run.call_args_list}
        await asyncio.sleep(10)  # the first snapshots
        await cluster.call("pay")
        await asyncio.sleep(1)  # the comparison after a command
        leader = (await cluster.call("status", service=raft.Admin)).leader
        savers[savers[leader]._substitute()]._machine.instance.events[0] = 666
        async with rpcfw.connect(leader) as client:
            assert await backed_up(client) == [0]
        await asyncio.sleep(10)
        assert len(cluster.exits) == 1

    play()


async def test_a_backup_does_not_wait_for_the_default_executor(tmp_path):
    url, is_done = free_url(), threading.Event()
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    async with raft.serve(Book, url, data=tmp_path), rpcfw.connect(url, timeout_s=60) as client:
        await client.stub(Book).pay()
        job = loop.run_in_executor(None, is_done.wait, 60)
        assert await backed_up(client) == [0]
        is_done.set()
        assert await job


def test_state_that_cannot_be_saved_is_reported_until_it_is_corrected(caplog):
    @simulated(1)
    async def play(cluster):
        with mock.patch.object(Monitor, "look", autospec=True, side_effect=Monitor.look) as look:
            await cluster.deploy(Book)
        monitor = look.call_args.args[0]
        for command, is_failing in ("pay", False), ("refund", True), ("pay", True), ("correct", False):
            await cluster.call(command)
            await asyncio.sleep(3)
            status = await cluster.call("status", service=raft.Admin)
            assert ("Book.events[] holds a Refund" in _error_of(status)) == is_failing
            assert ("snapshot_failing", mock.ANY, is_failing) in monitor.gauges

    play()
    assert caplog.text.count("cannot take a snapshot") == 1


@pytest.mark.slow
@pytest.mark.posix("SIGTERM")
async def test_rpcfw_run_fails_if_it_stops_without_a_snapshot(tmp_path):
    url = free_url()
    arguments = "-m", "rpcfw", "run", f"{__name__}:Book", "--listen", url, "--data", tmp_path
    member = await asyncio.create_subprocess_exec(sys.executable, *arguments, stderr=asyncio.subprocess.PIPE)
    try:
        async with rpcfw.connect(url, wait_for_ready=True, timeout_s=120) as client:
            await client.stub(Book).pay()
            await client.stub(Book).refund()
    finally:
        member.terminate()
        _, errors = await member.communicate()
    assert member.returncode == 1
    assert b"stopped without a snapshot" in errors
    assert b"contextlib.py" not in errors


ENDLESS_SNAPSHOT = """
import asyncio, threading
import rpcfw
from rpcfw.raft.services.saving import Saver

@rpcfw.raft.replicated
@rpcfw.service
class Book:
    async def pay(self) -> int:
        return 1

async def save(self):
    if not self.is_stopping:
        raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, "keep the log")
    {wait}

Saver.save = save
"""


@pytest.mark.posix("SIGTERM")
@pytest.mark.parametrize(
    ("wait", "message"),
    [
        pytest.param("threading.Event().wait()", b"", id="blocks", marks=pytest.mark.slow),
        # A paused process can reach its exit timer before it logs the message.
        pytest.param("await asyncio.Future()", b"it ran out of time", id="waits", marks=pytest.mark.long),
    ],
)
async def test_rpcfw_run_fails_if_its_last_snapshot_never_ends(wait, message, tmp_path):
    url = free_url()
    app = tmp_path / "app.py"
    app.write_text(ENDLESS_SNAPSHOT.format(wait=wait))
    arguments = "-m", "rpcfw", "run", app, "--listen", url, "--data", tmp_path / "data", "--grace", "0.1"
    member = await asyncio.create_subprocess_exec(sys.executable, *arguments, stderr=asyncio.subprocess.PIPE)
    try:
        async with rpcfw.connect(url, wait_for_ready=True, timeout_s=120) as client:
            await client.stub(Book).pay()
    finally:
        member.terminate()
        _, errors = await member.communicate()
    assert member.returncode == 1
    assert message in errors


@pytest.mark.parametrize("size", [1, 20, 4000])
def test_the_pieces_cover_a_nested_state(size, monkeypatch):
    monkeypatch.setattr(layout, "_PIECE_VALUES", size)
    machine = machine_of(tenants=dict[str, list[Refund] | None])
    machine.instance.tenants.update(a=None, b=[Refund(0) for _ in range(50)])
    assert all(is_storable for _, is_storable in machine.attributes.check_pieces())
    machine.instance.tenants["b"][7].cents = 2**64
    assert not all(is_storable for _, is_storable in machine.attributes.check_pieces())


def test_encoding_in_parts_restores_the_same_state(monkeypatch):
    monkeypatch.setattr(values, "_PART_ITEMS", 2)
    for declared, make in LEAVES:
        saved, loaded = (machine_of(items=list[declared], index=dict[int, declared]) for _ in range(2))
        saved.instance.items += map(make, range(5))
        saved.instance.index.update(enumerate(saved.instance.items))
        loaded.load(saved.save())
        assert repr(vars(loaded.instance)) == repr(vars(saved.instance))
