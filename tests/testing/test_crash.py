"""None of a host's code runs after it crashes, even if its objects survive."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any

import pytest

from rpcfw.testing import Disk, Host, Simulation, simulate

FOREVER_S = 1e6


class ActivityLog:
    """Notes, and writes to the disk, what runs in a host's first life once it has begun to wait."""

    def __init__(self, host: Host, lines: list[str]) -> None:
        self.host, self.disk, self.lines = host, host.disk, lines
        self.bell = asyncio.get_running_loop().create_future()
        """Rings about the time of the crash."""

    def says(self, what: str) -> None:
        self.lines.append(what)
        with contextlib.suppress(OSError):
            self.disk.open(what)
        with contextlib.suppress(OSError):
            self.host.disk.open(what)


class Finalizable:
    """Has something to say at its end."""

    def __init__(self, activity: ActivityLog) -> None:
        self.activity = activity

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self.activity.says("__exit__")

    def __del__(self) -> None:
        self.activity.says("__del__")


async def in_finally(activity: ActivityLog) -> None:
    try:
        await asyncio.sleep(FOREVER_S)
    finally:
        activity.says("finally")
        await asyncio.sleep(0)
        activity.says("after a wait in finally")


async def in_an_exit_stack(activity: ActivityLog) -> None:
    async def leave() -> None:
        try:
            await asyncio.sleep(0)
        finally:
            activity.says("an exit callback")

    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            stack.push_async_callback(leave)
        async with asyncio.TaskGroup() as group:
            group.create_task(in_finally(activity))
            await asyncio.sleep(FOREVER_S)


async def in_a_with_block(activity: ActivityLog) -> None:
    with Finalizable(activity):
        await asyncio.sleep(FOREVER_S)


async def with_an_object(activity: ActivityLog) -> None:
    mortal = Finalizable(activity)
    await asyncio.sleep(FOREVER_S)
    del mortal


async def with_a_cycle(activity: ActivityLog) -> None:
    mortal: Any = Finalizable(activity)
    mortal.itself = mortal
    await asyncio.sleep(FOREVER_S)


KEPT: ContextVar[Finalizable] = ContextVar("kept")


async def with_a_context_variable(activity: ActivityLog) -> None:
    KEPT.set(Finalizable(activity))
    await asyncio.sleep(FOREVER_S)


async def with_a_generator(activity: ActivityLog) -> None:
    def count() -> Iterator[int]:
        try:
            yield 1
        finally:
            activity.says("a generator")

    counting = count()
    next(counting)
    await asyncio.sleep(FOREVER_S)


async def with_an_async_generator(activity: ActivityLog) -> None:
    async def count() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            activity.says("an async generator")

    async for _ in count():
        await asyncio.sleep(FOREVER_S)


async def with_timers(activity: ActivityLog) -> None:
    loop = asyncio.get_running_loop()
    loop.call_later(2.0, activity.says, "call_later")
    loop.call_later(3.0, print, Finalizable(activity))
    await asyncio.sleep(FOREVER_S)


async def about_to_go_on(activity: ActivityLog) -> None:
    activity.bell.add_done_callback(lambda _: activity.says("a callback"))
    await activity.bell
    activity.says("the next line")


async def about_to_call_a_thread(activity: ActivityLog) -> None:
    mortal = Finalizable(activity)

    def call(_: object) -> None:
        asyncio.get_running_loop().run_in_executor(None, mortal.activity.says, "a thread")

    activity.bell.add_done_callback(call)
    await asyncio.sleep(FOREVER_S)


class RecordingProtocol(asyncio.Protocol):
    def __init__(self, activity: ActivityLog) -> None:
        self.activity = activity

    def connection_lost(self, error: Exception | None) -> None:
        self.activity.says("connection_lost")

    def __del__(self) -> None:
        self.activity.says("a protocol")


async def with_links(activity: ActivityLog) -> None:
    loop = asyncio.get_running_loop()
    await loop.create_server(lambda: RecordingProtocol(activity), "0.0.0.0", 7000)
    await loop.create_connection(lambda: RecordingProtocol(activity), "127.0.0.1", 7000)
    await loop.create_datagram_endpoint(lambda: RecordingProtocol(activity), ("0.0.0.0", 7000))  # type: ignore[arg-type, return-value]
    await asyncio.sleep(FOREVER_S)


LEFT: list[Callable[[ActivityLog], Awaitable[None]]] = [
    in_finally,
    in_an_exit_stack,
    in_a_with_block,
    with_an_object,
    with_a_cycle,
    with_a_context_variable,
    with_a_generator,
    with_an_async_generator,
    with_timers,
    with_links,
]
READY = [
    (left, rings) for left in (about_to_go_on, about_to_call_a_thread) for rings in ("while paused", "after")
]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("left", "rings"),
    [*((left, "before") for left in (*LEFT, about_to_go_on, about_to_call_a_thread)), *READY],
    ids=lambda value: getattr(value, "__name__", value),
)
@pytest.mark.usefixtures("small_heap")
def test_no_line_of_a_crashed_host_runs_in_its_next_life_or_after_the_run(left: Any, rings: str) -> None:
    lines: list[str] = []
    bells: list[asyncio.Future[None]] = []

    async def main(host: Host) -> None:
        if host.crashes:
            await asyncio.sleep(FOREVER_S)
        activity = ActivityLog(host, lines)  # the only reference
        bells.append(activity.bell)
        await left(activity)

    async def scenario(simulation: Simulation) -> list[str]:
        host = simulation.host("store", main)
        await asyncio.sleep(1.0)
        bell = bells.pop()
        if rings == "while paused":
            host.pause()
            bell.set_result(None)
            await asyncio.sleep(5.0)  # timers that became due are held back
        elif rings == "before":
            bell.set_result(None)  # in the same turn
        host.crash()
        if rings == "after":
            bell.set_result(None)
        del bell
        host.restart()
        await asyncio.sleep(5.0)
        gc.collect()
        await asyncio.sleep(1.0)
        return host.disk.listdir()

    assert simulate(scenario) == []
    gc.collect()
    assert lines == []


def test_garbage_from_before_a_crash_is_finalized_before_the_restart() -> None:
    ended: list[bool] = []

    class Store:
        def __init__(self, host: Host) -> None:
            self.host, self.itself = host, self

        def __del__(self) -> None:
            ended.append(self.host.is_up and self.host.crashes == 0)

    async def main(host: Host) -> None:
        if not host.crashes:
            Store(host)
        await asyncio.sleep(FOREVER_S)

    async def scenario(simulation: Simulation) -> None:
        host = simulation.host("store", main)
        await asyncio.sleep(1.0)
        host.crash()
        host.restart()
        await asyncio.sleep(1.0)
        gc.collect()

    simulate(scenario)
    assert ended == [True]


@pytest.mark.parametrize("how", ["crash", "stop"])
def test_an_object_that_outlives_its_host_can_neither_write_nor_send(how: str) -> None:
    """An object in a global survives until the restarted host replaces it."""
    kept: list[tuple[Disk, asyncio.DatagramTransport]] = []
    heard: list[bytes] = []

    class Listener(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, address: Any) -> None:
            heard.append(data)

    async def main(host: Host) -> None:
        loop = asyncio.get_running_loop()
        link, _ = await loop.create_datagram_endpoint(Listener, remote_addr=("test", 7000))
        for disk, old_link in kept:
            with pytest.raises(OSError, match="is no longer valid because its host has crashed or stopped"):
                disk.open("ghost")
            old_link.sendto(b"ghost")
        kept.append((host.disk, link))
        link.sendto(b"hello")
        await asyncio.sleep(FOREVER_S)

    async def scenario(simulation: Simulation) -> list[str]:
        await asyncio.get_running_loop().create_datagram_endpoint(Listener, ("0.0.0.0", 7000))
        host = simulation.host("store", main)
        await asyncio.sleep(1.0)
        if how == "crash":
            host.crash()
        else:
            await host.stop()
        host.restart()
        await asyncio.sleep(1.0)
        return host.disk.listdir()

    assert simulate(scenario) == []
    assert heard == [b"hello"] * 2


def test_a_crash_does_not_affect_the_garbage_of_other_hosts() -> None:
    """Their clean-up runs, though that of the crashed host does not."""
    tidied: list[str] = []

    class Temporary:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            tidied.append("tidied")

    async def scenario(simulation: Simulation) -> None:
        host = simulation.host("store", lambda host: asyncio.sleep(FOREVER_S))
        await asyncio.sleep(1.0)
        Temporary()
        host.crash()

    simulate(scenario)
    assert tidied == ["tidied"]
