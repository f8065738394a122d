"""Lets tasks wait for a change, which other code signals by calling `notify` or by setting an event."""

import asyncio
import math


async def wait_until(event: asyncio.Event, until: float | None) -> bool:
    """Wait for an event. Return `False` if the event loop's clock reaches `until` first."""
    try:
        async with asyncio.timeout_at(until):
            return await event.wait()
    except TimeoutError:
        return False


async def wait_at_most(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait for an event. Return `False` if the timeout expires first."""
    until = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s
    return await wait_until(event, until)


class Notifier:
    """Wakes the tasks that are waiting for the next change. `len()` returns the number of waiting tasks."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[bool], None] = {}  # in arrival order

    def __len__(self) -> int:
        return len(self._waiting)

    def notify(self) -> None:
        """Wake all waiting tasks."""
        for waiter in self._waiting:
            _wake(waiter, True)

    async def next_change(self) -> None:
        """Wait for the next change."""
        waiter: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = None
        try:
            await waiter
        finally:
            del self._waiting[waiter]

    async def changes_before(self, time: float) -> bool:
        """Wait for the next change. Return False if none occurs before `time` on the loop's clock."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiting[waiter] = None
        timer = loop.call_at(time, _wake, waiter, False) if time != math.inf else None
        try:
            return await waiter
        finally:
            del self._waiting[waiter]
            if timer is not None:
                timer.cancel()


def _wake(waiter: asyncio.Future[bool], changed: bool) -> None:
    if not waiter.done():
        waiter.set_result(changed)


class KeyedNotifier:
    """Holds a `Notifier` for each key, such as a service name. The object is truthy while any task is waiting."""

    def __init__(self) -> None:
        self._notifiers: dict[str, Notifier] = {}

    def __bool__(self) -> bool:
        return bool(self._notifiers)

    def notify(self, key: str) -> None:
        """Wake the tasks that are waiting for the given key."""
        notifier = self._notifiers.get(key)
        if notifier is not None:
            notifier.notify()

    def notify_all(self) -> None:
        """Wake all waiting tasks."""
        for notifier in self._notifiers.values():
            notifier.notify()

    async def next_change(self, key: str) -> None:
        """Wait until `notify` is next called for the given key."""
        notifier = self._notifiers.setdefault(key, Notifier())
        try:
            await notifier.next_change()
        finally:
            if not notifier:
                self._notifiers.pop(key, None)
