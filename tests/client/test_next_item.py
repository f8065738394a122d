"""`rpcfw.blocking.next_item` limits the wait for an item, and leaves the stream readable."""

import asyncio
import contextlib
import math
import queue
import threading
import weakref
from collections.abc import AsyncIterator

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw.blocking import next_item


@rpcfw.service("tests.Feed")
class Feed:
    def __init__(self):
        self.events = queue.SimpleQueue()
        self.started, self.left = threading.Event(), threading.Event()

    async def watch(self) -> AsyncIterator[int | None]:
        self.started.set()
        try:
            while True:
                while self.events.empty():
                    await asyncio.sleep(0.001)
                if (event := self.events.get()) == "end":
                    return
                if event == "fail":
                    raise rpcfw.RpcError(rpcfw.Code.DEADLINE_EXCEEDED, "too late")
                yield event
        finally:
            self.left.set()

    def _publish(self, *events):
        for event in events:
            self.events.put(event)


@pytest.fixture
def feed():
    return Feed()


@pytest.fixture
def items(feed):
    with (
        rpcfw.blocking.serve(feed) as server,
        rpcfw.blocking.connect(server.endpoint) as client,
        contextlib.closing(client.stub(Feed).watch()) as items,
    ):
        yield items


@pytest.mark.parametrize("quiet_s", [0, 0.001, -0.5])
def test_a_quiet_stream_stays_readable(feed, items, quiet_s):
    for event in (1, None):
        with pytest.raises(TimeoutError):
            next_item(items, timeout_s=quiet_s)
        feed._publish(event)
        assert next_item(items, timeout_s=30) == event
    with pytest.raises(TimeoutError):
        next_item(items, timeout_s=quiet_s)
    feed._publish(2, 3, "end")
    assert [*items] == [2, 3]
    with pytest.raises(StopIteration):
        next_item(items, timeout_s=30)


@pytest.mark.parametrize("timeout_s", [math.inf, None])
def test_the_wait_can_be_unlimited(feed, items, timeout_s):
    feed._publish(1)
    assert next_item(items, timeout_s=timeout_s) == 1


def test_an_error_of_the_call_is_not_a_timeout_error(feed, items):
    feed._publish("fail")
    with pytest.raises(rpcfw.RpcError) as caught:
        next_item(items, timeout_s=30)
    assert not isinstance(caught.value, TimeoutError)


def test_closing_a_quiet_stream_ends_its_call(feed, items):
    with pytest.raises(TimeoutError):
        next_item(items, timeout_s=0)
    assert feed.started.wait(30)
    items.close()
    assert feed.left.wait(30)


def test_a_stream_has_no_weakref_callback_that_could_swallow_an_interrupt(items):
    assert weakref.getweakrefcount(items) == 0


@pytest.mark.parametrize("timeout_s", [-1, math.nan])
def test_an_invalid_timeout_is_rejected(items, timeout_s):
    with pytest.raises(ValueError, match="next_item: timeout_s"):
        next_item(items, timeout_s=timeout_s)


@pytest.mark.parametrize("wrap", [lambda items: (item for item in items), enumerate, lambda items: [1]])
def test_another_iterator_is_rejected(items, wrap):
    with pytest.raises(TypeError, match="before you wrap"):
        next_item(wrap(items), timeout_s=1)
