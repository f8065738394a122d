"""A host loses power at a crash point chosen by a test, a schedule or a seed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable

import pytest

import rpcfw
from rpcfw.crash_points import crash_point
from rpcfw.testing import Host, Schedule, Simulation, simulate


@rpcfw.service
class Votes:
    """Notes each vote; the second file says that the first is complete."""

    def __init__(self, host: Host, notes: list[str]) -> None:
        self.host, self.notes = host, notes

    @rpcfw.idempotent
    async def vote(self, name: str) -> int:
        try:
            self.write(name)
            crash_point("after vote")
            self.write("complete")
        finally:
            self.notes.append("finally")
            if not self.host.is_up or self.host.crashes:
                self.write("ghost")
        return self.host.crashes

    def write(self, name: str) -> None:
        with self.host.disk.open(name) as file:
            file.fsync()
        self.host.disk.fsync_dir()


def serving(notes: list[str]) -> Callable[[Host], object]:
    async def serve(host: Host) -> None:
        async with rpcfw.serve(Votes(host, notes), listen="tcp://0.0.0.0:7000") as server:
            await server.wait_closed()

    return serve


def test_a_host_crashes_at_the_point_and_nowhere_else() -> None:
    async def scenario(simulation: Simulation) -> list[str]:
        host = simulation.host("n1", serving([]))  # type: ignore[arg-type]
        async with rpcfw.connect("tcp://n1:7000", timeout_s=30.0) as client:
            assert await client.stub(Votes).vote("first") == 0
            host.disk.remove("complete")
            host.disk.fsync_dir()
            crashed = host.crash_at("after vote")
            with pytest.raises(rpcfw.RpcError):
                await rpcfw.with_options(client.stub(Votes), timeout_s=1.0).vote("second")
            assert crashed.done()
            assert (host.is_up, host.crashes) == (False, 1)
            host.restart()
            left = host.disk.listdir()
            assert await client.stub(Votes).vote("third") == 1
        return left

    assert simulate(scenario) == ["first", "second"]


def test_code_after_the_crash_point_reaches_neither_disk_nor_network() -> None:
    told: list[str] = []

    class Listener(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, address: object) -> None:
            told.append(data.decode())

    async def main(host: Host) -> None:
        if host.crashes:
            return
        disk = host.disk
        link, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            asyncio.DatagramProtocol, remote_addr=("test", 7000)
        )
        link.sendto(b"alive")
        await asyncio.sleep(1.0)
        try:
            crash_point("here")
        finally:
            told.append("finally")
            link.sendto(b"ghost")
            with pytest.raises(OSError, match="has crashed"):
                disk.open("ghost")
            await asyncio.sleep(0)
            told.append("after a wait")

    async def scenario(simulation: Simulation) -> list[str]:
        await asyncio.get_running_loop().create_datagram_endpoint(Listener, ("0.0.0.0", 7000))
        host = simulation.host("n1")
        crashed = host.crash_at("here")
        host.run(main)
        await crashed
        host.restart()
        await asyncio.sleep(10.0)
        return host.disk.listdir()

    assert simulate(scenario) == []
    assert told == ["alive", "finally"]


def test_an_unarmed_crash_point_does_nothing() -> None:
    crash_point("after vote")

    async def scenario(simulation: Simulation) -> bool:
        host = simulation.host("n1")
        host.crash_at("another")
        host.crash_at("after vote").cancel()
        await host.call(passes)
        return host.is_up

    async def passes() -> None:
        crash_point("after vote")

    assert simulate(scenario)


BY_HAND = """
1 s  crash  n1  for 2 s  at after vote
5 s  crash  n1  for 2 s  at never reached
9 s  crash  n1  for 3 s  at never reached
10 s  crash  n1  for 1 s
"""


def test_a_schedule_names_points_and_its_text_reads_back() -> None:
    schedule = Schedule.parse(BY_HAND)
    assert [fault.point for fault in schedule] == ["after vote", "never reached", "never reached", ""]
    assert Schedule.parse(str(schedule)) == schedule
    ups: list[tuple[float, bool]] = []

    async def main(host: Host) -> None:
        while True:
            await asyncio.sleep(0.3)
            crash_point("after vote")

    async def scenario(simulation: Simulation) -> int:
        host = simulation.host("n1", main)
        nemesis = simulation.inject(schedule)
        await asyncio.sleep(0.5)
        for _ in range(14):
            ups.append((round(simulation.elapsed_s, 3), host.is_up))
            await asyncio.sleep(1.0)
        await nemesis
        return host.crashes

    assert simulate(scenario) == 2
    assert [second for second, is_up in ups if not is_up] == [1.5, 2.5, 10.5, 11.5]


def test_a_seed_lets_some_crashes_wait_for_points() -> None:
    crashes = Schedule.parse("\n".join(f"{at} s  crash  n1  for 0.5 s" for at in range(20)))
    drawn = crashes.at_points(random.Random(1), ["a", "b c"])
    assert {fault.point for fault in drawn} == {"", "a", "b c"}
    assert drawn == crashes.at_points(random.Random(1), ["a", "b c"])


def test_only_a_crash_waits_for_a_point() -> None:
    with pytest.raises(ValueError, match="point can only be set for crash faults"):
        Schedule.parse("1 s  pause  n1  for 2 s  at after vote")
