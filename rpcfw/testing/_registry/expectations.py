"""Helper functions and assertions for the registry contract tests.

Every wait has a timeout, and fails with an `AssertionError` that describes the actual state.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import Any

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.registry import Registry
from rpcfw.registry.registration import Registration
from rpcfw.testing._loop.clock import current_host
from rpcfw.testing._registry.places import ORDERS, Place

Snapshot = frozenset[Registration]
_POLL_S = 0.01
# A margin: it must exceed the loop iterations that an update takes from a registry to the task that watches it.
_TURNS = 20


def ensure(truth: bool, otherwise: str) -> None:
    """Raise `AssertionError` if the condition is false, even under `python -O`."""
    if not truth:
        raise AssertionError(otherwise)


class Watch:
    """A test helper that reads updates from `Registry.watch`.

    It asserts that each update is valid and differs from the previous one.
    """

    def __init__(self, place: Place, registry: Registry, service: str = ORDERS) -> None:
        self.patience_s = place.patience_s
        self._service = service
        self._snapshots = registry.watch(service)
        self._last: Snapshot | None = None

    async def next(self) -> Snapshot:
        """Return the service's next set of registrations. Raises `StopAsyncIteration` when the watch ends."""
        snapshot = await anext(self._snapshots)
        ensure(isinstance(snapshot, frozenset), f"a snapshot must be a frozenset, not {snapshot!r}")
        for entry in snapshot:
            ensure(
                isinstance(entry, Registration),
                f"a snapshot must contain Registration objects, not {entry!r}",
            )
        ensure(snapshot != self._last, f"received the same snapshot twice: {format_snapshot(snapshot)}")
        others = {entry.service for entry in snapshot} - {self._service}
        ensure(not others, f"watch({self._service!r}) yielded other services: {', '.join(sorted(others))}")
        self._last = snapshot
        return snapshot

    async def until(
        self, *expected: Registration, always: Registration | None = None, never: Registration | None = None
    ) -> None:
        """Read registry updates until the service's registrations are exactly `expected`.

        If `always` is given, every update must include that registration. If `never` is given, no update may include
        it.
        """
        wanted = format_snapshot(frozenset(expected)) or "no servers"

        def seen(snapshot: Snapshot) -> bool:
            kept = (always is None or always in snapshot) and never not in snapshot
            ensure(
                kept,
                f"unexpected update while waiting for {wanted}: {format_snapshot(snapshot) or 'no servers'}",
            )
            return snapshot == frozenset(expected)

        try:
            await self.until_true(seen, wanted)
        except AssertionError as error:
            for difference in _differences(expected, self._last or frozenset()):
                error.add_note(difference)
            raise

    async def until_endpoints(self, *expected: Endpoint) -> None:
        """Read registry updates until the service has exactly these endpoints, with these weights."""
        wanted = sorted((endpoint.address, endpoint.weight) for endpoint in expected)
        await self.until_true(
            lambda snapshot: (
                sorted((entry.endpoint.address, entry.endpoint.weight) for entry in snapshot) == wanted
            ),
            str(wanted),
        )

    async def until_true(self, condition: Callable[[Snapshot], bool], wanted: str) -> None:
        """Read registry updates until `condition` returns True for the latest set of registrations."""
        try:
            async with asyncio.timeout(self.patience_s):
                while self._last is None or not condition(self._last):
                    await self.next()
        except TimeoutError:
            seen = "nothing yet" if self._last is None else format_snapshot(self._last) or "no servers"
            raise AssertionError(
                f"timed out after {self.patience_s:g} s waiting for {wanted}; last update: {seen}"
            ) from None
        except StopAsyncIteration:
            raise AssertionError(
                f"watch() ended before it yielded {wanted}; it must continue until the registry is closed"
            ) from None

    async def close(self) -> None:
        """Close the underlying `Registry.watch` iterator."""
        await self._snapshots.aclose()


def _differences(expected: Iterable[Registration], snapshot: Snapshot) -> Iterator[str]:
    """Describe the fields that a registry has changed, most of which `format_snapshot` omits."""
    listed = {entry.key: entry for entry in snapshot}
    for entry in expected:
        if entry.key not in listed:
            continue
        for field in dataclasses.fields(Registration):
            wanted = getattr(entry, field.name)
            found = getattr(listed[entry.key], field.name)
            if found != wanted:
                yield f"{entry.key} has {field.name}={found!r} instead of {wanted!r}"


def format_snapshot(snapshot: Snapshot) -> str:
    """Format a set of service registrations as a comma-separated list, for assertion messages."""
    return ", ".join(sorted(f"{entry.service} at {entry.endpoint}" for entry in snapshot))


@contextlib.asynccontextmanager
async def opened(place: Place) -> AsyncIterator[Registry]:
    """Yield a new registry for the test environment, and close it afterwards."""
    registry = place.open()
    try:
        yield registry
    finally:
        await registry.close()


@contextlib.asynccontextmanager
async def watching(place: Place, service: str = ORDERS) -> AsyncIterator[tuple[Registry, Watch]]:
    """Yield a new registry and a `Watch` on one service's registrations, and close both afterwards."""
    async with opened(place) as registry:
        watch = Watch(place, registry, service)
        try:
            yield registry, watch
        finally:
            await watch.close()


async def settle() -> None:
    """Run the event loop for a few iterations."""
    for _ in range(_TURNS):
        await asyncio.sleep(0)


def tasks_here() -> set[asyncio.Task[Any]]:
    """Return the asyncio tasks of the current simulated host, ignoring those of other hosts."""
    host = current_host()
    return {task for task in asyncio.all_tasks() if getattr(task, "host", None) is host}


async def soon(place: Place, condition: Callable[[], bool], wanted: str) -> None:
    """Wait until a condition is true, by polling."""
    now = asyncio.get_running_loop().time
    ends_at = now() + place.patience_s
    while not condition():
        ensure(now() < ends_at, f"timed out after {place.patience_s:g} s waiting for {wanted}")
        await asyncio.sleep(_POLL_S)


async def soon_services(place: Place, registry: Registry, *expected: str) -> None:
    """Wait until a registry lists exactly these services."""
    now = asyncio.get_running_loop().time
    ends_at = now() + place.patience_s
    while (found := await registry.services()) != frozenset(expected):
        ensure(now() < ends_at, f"services() returned {sorted(found)} instead of {sorted(expected)}")
        await asyncio.sleep(_POLL_S)


async def refused(place: Place, what: Awaitable[Any], *codes: Code) -> None:
    """Assert that an awaitable raises `RpcError` with one of the given codes before the test's timeout."""
    refusal: RpcError | None = None
    try:
        async with asyncio.timeout(place.patience_s):
            await what
    except RpcError as error:
        refusal = error
    except TimeoutError:
        raise AssertionError(f"the call did not finish within {place.patience_s:g} s") from None
    if refusal is None:
        raise AssertionError(f"expected RpcError with code {codes[0].name}, but the call succeeded")
    ensure(refusal.code in codes, f"expected RpcError with code {codes[0].name}, got {refusal!r}")
    ensure(bool(refusal.message), "the error has no message")


async def enter(registry: Registry, entry: Registration) -> None:
    """Register a server and immediately deregister it."""
    async with registry.register(entry):
        pass


async def ended(watch: Watch) -> None:
    """Assert that a registry watch has stopped yielding updates."""
    try:
        async with asyncio.timeout(watch.patience_s):
            snapshot = await watch.next()
    except StopAsyncIteration:
        return
    except TimeoutError:
        raise AssertionError("watch() did not stop after the registry was closed") from None
    raise AssertionError(
        f"watch() did not stop after the registry was closed; it yielded {format_snapshot(snapshot) or 'no servers'}"
    )
