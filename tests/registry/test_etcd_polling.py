"""The poll that detects a stalled etcd watch, with a scripted gateway in virtual time."""

import asyncio
import contextlib
import random

import pytest

from rpcfw.registry.etcd.gateway import KeyValue, RangeResponse, ResponseHeader, WatchEvent, WatchResponse
from rpcfw.registry.etcd.keys import key_of
from rpcfw.registry.etcd.watch import CHECK_S, EtcdFollower
from rpcfw.testing.registry_contract import registration


class Gateway:
    """An etcd whose reads are current, and whose watch only delivers the messages that a test sends."""

    def __init__(self):
        self.entries = []
        self.messages = asyncio.Queue()
        self.start_revisions = []
        self.problems = []
        self.snapshot = frozenset()

    @property
    def header(self):
        return ResponseHeader("cluster", revision=1 + len(self.entries))

    def put(self, port):
        """Store a registration, and return the watch message for it."""
        added = registration(port)
        entry = KeyValue(key_of("rpcfw", added).encode(), added.to_json(), self.header.revision + 1)
        self.entries.append(entry)
        return WatchResponse(self.header, events=[WatchEvent(entry)])

    async def ask(self, path, body, answer):
        return RangeResponse(self.header, [*self.entries])

    @contextlib.asynccontextmanager
    async def watch(self, create):
        self.start_revisions.append(int(create["start_revision"]))
        self.messages.put_nowait(WatchResponse(self.header, created=True))
        yield self

    async def next(self):
        return await self.messages.get()

    def publish(self, snapshot):
        self.snapshot = snapshot

    def report(self, problem):
        if problem:
            self.problems.append(problem)


@contextlib.asynccontextmanager
async def just_before_a_poll():
    etcd = Gateway()
    follower = EtcdFollower(etcd, "rpcfw", "shop.Orders", grace_s=10, publish=etcd.publish)
    task = asyncio.create_task(follower.run(etcd.report, random.Random(1)))
    await asyncio.sleep(CHECK_S - 0.01)
    try:
        yield etcd
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.mark.parametrize("lag_s", [0.02, 1.0, 3.0])
async def test_a_poll_that_overtakes_the_watch_is_not_a_missed_update(lag_s, virtual_clock):
    async with just_before_a_poll() as etcd:
        late = etcd.put(7001)
        await asyncio.sleep(lag_s)
        assert etcd.snapshot == {registration(7001)}
        etcd.messages.put_nowait(late)
        etcd.messages.put_nowait(etcd.put(7002))
        await asyncio.sleep(0.1)
        assert etcd.snapshot == {registration(7001), registration(7002)}
        await asyncio.sleep(3 * CHECK_S)
        assert (etcd.problems, etcd.start_revisions) == ([], [2])


async def test_a_blocked_event_loop_is_not_a_missed_update(virtual_clock):
    async with just_before_a_poll() as etcd:
        late = etcd.put(7001)

        async def next_after_a_pause():
            del etcd.next
            try:
                await asyncio.Event().wait()
            finally:  # after a pause, the loop handles the message and the expired timeout together
                etcd.messages.put_nowait(late)

        etcd.next = next_after_a_pause
        await asyncio.sleep(3 * CHECK_S)
        assert (etcd.problems, etcd.start_revisions) == ([], [2])


async def test_a_stalled_watch_is_reported_and_replaced(virtual_clock):
    async with just_before_a_poll() as etcd:
        etcd.put(7001)
        await asyncio.sleep(0.02)
        assert etcd.snapshot == {registration(7001)}
        await asyncio.sleep(CHECK_S / 2)
        assert etcd.problems == ["the etcd watch for shop.Orders missed an update; reconnecting"]
        assert etcd.start_revisions == [2, 3]
