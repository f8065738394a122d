"""Contract tests that every registry must pass. Use them to test your own registry.

Each test is an async function that takes a `Place`, a test environment that provides a store and registries connected
to it. A failing test raises `AssertionError`. With pytest:

```python
@pytest.mark.parametrize("check", registry_contract.ALL, ids=registry_contract.name_of)
async def test_contract(check, place):
    await check(place)
```

Waits time out after `place.patience_s` on the running loop's clock, so an in-memory store can be tested in virtual
time.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code
from rpcfw.testing._registry.expectations import (
    Watch,
    ended,
    ensure,
    enter,
    opened,
    refused,
    settle,
    soon,
    soon_services,
    tasks_here,
    watching,
)
from rpcfw.testing._registry.places import (
    ORDERS,
    STOCK,
    Check,
    Leases,
    Offers,
    Outages,
    Place,
    Store,
    registration,
)

__all__ = [
    "ALL",
    "LEASES",
    "ORDERS",
    "OUTAGES",
    "REGISTERING",
    "STOCK",
    "WATCHING",
    "Check",
    "Leases",
    "Offers",
    "Outages",
    "Place",
    "Store",
    "name_of",
    "registration",
]

# `cancelling_while_registering_leaves_nothing` cancels after 0, 1, 2, ... loop iterations, up to this limit.
_TURNS = 12


def name_of(check: Callable[..., Any]) -> str:
    """Return the name of a contract test, for the `ids` argument of `pytest.mark.parametrize`."""
    return check.__name__


# ------------------------------------------------------------------------------------------------ watching


async def a_watch_shows_what_is_offered(place: Offers) -> None:
    """Check that `Registry.watch` immediately yields the existing servers with their weights."""
    one, two = _endpoint(7001, 100), _endpoint(7002, 7)
    await place.offer(ORDERS, [one, two])
    async with watching(place) as (registry, watch):
        await watch.until_endpoints(one, two)
        ensure(not registry.problem, f"expected no registry error, got problem={registry.problem!r}")


async def a_watch_shows_each_change(place: Offers) -> None:
    """Check that `Registry.watch` yields the full list of servers whenever a server is added, removed or reweighted."""
    one, two = _endpoint(7001, 100), _endpoint(7002, 7)
    await place.offer(ORDERS, [one])
    async with watching(place) as (_, watch):
        await watch.until_endpoints(one)
        await place.offer(ORDERS, [one, two])
        await watch.until_endpoints(one, two)
        await place.offer(ORDERS, [two])
        await watch.until_endpoints(two)
        await place.offer(ORDERS, [_endpoint(7002, 30)])
        await watch.until_endpoints(_endpoint(7002, 30))


async def what_is_offered_is_of_its_service(place: Offers) -> None:
    """Check that the servers of one service are not listed for another."""
    one, two = _endpoint(7001, 100), _endpoint(7002, 100)
    await place.offer(ORDERS, [one])
    await place.offer(STOCK, [two])
    async with watching(place) as (_, orders), watching(place, STOCK) as (_, stock):
        await orders.until_endpoints(one)
        await stock.until_endpoints(two)


async def a_reader_refuses_registrations(place: Offers) -> None:
    """Check that a read-only registry rejects registrations with FAILED_PRECONDITION and a message."""
    async with opened(place) as registry:
        await refused(place, enter(registry, registration()), Code.FAILED_PRECONDITION)


async def closing_a_reader_ends_its_watches(place: Offers) -> None:
    """Check that the `watch` iterators of a read-only registry stop once the registry is closed."""
    await place.offer(ORDERS, [_endpoint(7001, 100)])
    await _closing_ends_watches(place, 1)


def _endpoint(port: int, weight: int) -> Endpoint:
    return Endpoint.parse(f"tcp://127.0.0.1:{port}?weight={weight}")


# ------------------------------------------------------------------------------------------------ registering


async def a_watch_before_any_registration_shows_nobody(place: Place) -> None:
    """Check that `Registry.watch` yields an empty set for a service that has no servers."""
    async with watching(place) as (registry, watch):
        await watch.until()
        ensure(not registry.problem, f"expected no registry error, got problem={registry.problem!r}")


async def a_registration_is_seen_and_goes_on_leaving(place: Place) -> None:
    """Check that a registration appears with all of its fields, and disappears when its `register` block exits."""
    entry = registration(weight=30)
    async with watching(place) as (registry, watch):
        await watch.until()
        async with registry.register(entry):
            await watch.until(entry)
        await watch.until()


async def another_process_sees_a_registration(place: Place) -> None:
    """Check that a registration is visible to existing and new watchers in other registry instances."""
    entry = registration()
    async with opened(place) as server, watching(place) as (_, early):
        await early.until()
        async with server.register(entry):
            await early.until(entry)
            async with watching(place) as (_, late):
                await late.until(entry)
        await early.until()


async def two_servers_of_a_service_are_both_shown(place: Place) -> None:
    """Check that two servers of the same service are both listed, and that one remains when the other deregisters."""
    one, two = registration(7001), registration(7002, zone="b")
    async with opened(place) as first, opened(place) as second, watching(place) as (_, watch):
        await watch.until()
        async with first.register(one):
            await watch.until(one)
            async with second.register(two):
                await watch.until(one, two)
            await watch.until(one)


async def two_services_do_not_mix(place: Place) -> None:
    """Check that two services are kept separate even if they share an endpoint."""
    order, stock = registration(7001), registration(7001, service=STOCK)
    async with (
        opened(place) as server,
        watching(place) as (_, orders),
        watching(place, STOCK) as (_, stocks),
        server.register(stock),
    ):
        await stocks.until(stock)
        async with server.register(order):
            await orders.until(order)
        await orders.until()
        await soon_services(place, server, STOCK)


async def another_weight_or_label_is_a_change(place: Place) -> None:
    """Check that registering an endpoint again replaces its earlier registration.

    The new registration must remain after the earlier `register` block exits.
    """
    async with opened(place) as server, watching(place) as (_, watch):
        before, after = contextlib.AsyncExitStack(), contextlib.AsyncExitStack()
        async with after, before:
            await before.enter_async_context(server.register(registration(weight=100)))
            await watch.until(registration(weight=100))
            await after.enter_async_context(server.register(registration(weight=10)))
            await watch.until(registration(weight=10))
            await after.enter_async_context(server.register(registration(weight=10, zone="b")))
            await watch.until(registration(weight=10, zone="b"))
            await before.aclose()
            # Any effect of the deregistration appears before this registration does.
            async with server.register(registration(7002)):
                last = registration(weight=10, zone="b")
                await watch.until(last, registration(7002), always=last)
        await watch.until()


async def leaving_takes_back_only_ones_own(place: Place) -> None:
    """Check that deregistering does not remove another process's newer registration of the same endpoint."""
    old, new = registration(weight=100), registration(weight=10)
    async with opened(place) as first, opened(place) as second, watching(place) as (_, watch):
        leaving = contextlib.AsyncExitStack()
        await leaving.enter_async_context(first.register(old))
        await watch.until(old)
        async with second.register(new):
            await watch.until(new)
            await leaving.aclose()
            # Any effect of the deregistration appears before this registration does.
            async with first.register(registration(7002)):
                await watch.until(new, registration(7002), always=new)
        await watch.until()


async def a_slow_watcher_sees_the_last_state(place: Place) -> None:
    """Check that a watcher that falls behind eventually receives the current state."""
    last = registration(7002)
    async with opened(place) as server, watching(place) as (_, slow), watching(place) as (_, quick):
        await slow.until()
        for weight in range(1, 6):
            async with server.register(registration(weight=weight)):
                await quick.until(registration(weight=weight))
            await quick.until()
        async with server.register(last):
            await quick.until(last)
            await slow.until(last)


async def two_watchers_see_the_same(place: Place) -> None:
    """Check that two watchers of the same registry each receive updates independently."""
    entry = registration()
    async with watching(place) as (registry, one):
        other = Watch(place, registry)
        await one.until()
        await other.until()
        async with registry.register(entry):
            await one.until(entry)
            await other.close()
        await one.until()


async def services_lists_what_is_offered(place: Place) -> None:
    """Check that `services` lists each service once, and only while it has servers."""
    async with opened(place) as server, opened(place) as reader:
        await soon_services(place, reader)
        async with server.register(registration(7001)), server.register(registration(7002)):
            async with server.register(registration(7003, service=STOCK)):
                await soon_services(place, reader, ORDERS, STOCK)
            await soon_services(place, reader, ORDERS)
        await soon_services(place, reader)


async def a_block_that_raises_takes_back_as_well(place: Place) -> None:
    """Check that an exception in a `register` block propagates unchanged and deregisters the server."""
    entry = registration()
    async with watching(place) as (registry, watch):
        try:
            async with registry.register(entry):
                await watch.until(entry)
                raise KeyError("the server's own")
        except KeyError:
            pass
        await watch.until()


async def cancelling_while_registering_leaves_nothing(place: Place) -> None:
    """Check that cancelling at any point during registration leaves nothing registered."""
    marker = registration(7999)
    async with opened(place) as server, watching(place) as (_, watch):

        async def hold(port: int) -> None:
            async with server.register(registration(port)):
                await asyncio.get_running_loop().create_future()

        for turns in range(_TURNS):
            task = asyncio.create_task(hold(7100 + turns))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            ensure(
                task.cancelled(),
                f"expected the task to be cancelled after {turns} loop iterations, got {task!r}",
            )
        # An empty watch could just be out of date. A snapshot with only `marker` is from after the cancellations.
        async with server.register(marker):
            await watch.until(marker)
        await watch.until()


async def closing_ends_watches_and_leaves_no_task(place: Place) -> None:
    """Check that closing a registry stops all of its `watch` iterators and leaves no tasks running.

    This includes iterators that are being awaited, are idle, or are created after the registry is closed.
    """
    async with opened(place) as server, server.register(registration()):
        await _closing_ends_watches(place, 1)


async def closing_takes_back_what_is_registered(place: Place) -> None:
    """Check that closing a registry deregisters its servers, and that their `register` blocks still exit cleanly."""
    async with watching(place) as (_, watch):
        server = place.open()
        async with server.register(registration()):
            await watch.until(registration())
            await server.close()
            await watch.until()
        await server.close()


async def _closing_ends_watches(place: Place, size: int) -> None:
    before = tasks_here()
    registry = place.open()
    waiting, idle = Watch(place, registry), Watch(place, registry)
    await waiting.until_true(lambda snapshot: len(snapshot) == size, f"{size} registration(s)")
    await idle.until_true(lambda snapshot: len(snapshot) == size, f"{size} registration(s)")
    waiter = asyncio.create_task(ended(waiting))
    await asyncio.sleep(0)
    await registry.close()
    # Closing a registry twice must be harmless.
    await registry.close()
    await waiter
    await ended(idle)
    await ended(Watch(place, registry))
    await soon(place, lambda: not tasks_here() - before, "the closed registry's tasks to finish")


# ------------------------------------------------------------------------------------------------ leases


async def a_dead_servers_registration_goes(place: Leases) -> None:
    """Check that a crashed server's registration expires while the others remain."""
    alive, dead = registration(7001), registration(7002)
    async with opened(place) as server, watching(place) as (_, watch):
        dying = place.open()
        registrations = contextlib.AsyncExitStack()
        await registrations.enter_async_context(dying.register(dead))
        async with server.register(alive):
            await watch.until(alive, dead)
            await place.crash(dying)
            await watch.until(alive)
            await registrations.aclose()
            await dying.close()


async def the_next_run_of_a_dead_server_replaces_it(place: Leases) -> None:
    """Check that a restarted server replaces its old registration, and stays listed when the old one would expire."""
    old = registration(weight=100)
    new = registration(weight=10)
    other = registration(7002)
    async with opened(place) as server, watching(place) as (_, watch):
        dying, witness = place.open(), place.open()
        registrations = contextlib.AsyncExitStack()
        await registrations.enter_async_context(dying.register(old))
        await registrations.enter_async_context(witness.register(other))
        await watch.until(old, other)
        await place.crash(dying)
        async with server.register(new):
            await watch.until(new, other)
            # The expiry of `old` must have no visible effect. Once `other` disappears, `old` has expired too.
            await place.crash(witness)  # this server's lease expires later
            await watch.until(new)
            await registrations.aclose()
        await dying.close()
        await witness.close()


# ------------------------------------------------------------------------------------------------ outages


async def an_outage_changes_nothing_for_a_watcher(place: Outages) -> None:
    """Check that a watcher receives no updates while the registry's backend is down.

    `Registry.problem` must be set during the outage and cleared afterwards.
    """
    one, two = registration(7001), registration(7002)
    async with opened(place) as server, watching(place) as (client, watch), server.register(one):
        await watch.until(one)
        more = asyncio.create_task(watch.next())
        await place.stop_backend()
        try:
            await soon(place, lambda: bool(client.problem), "the watcher's `Registry.problem` to be set")
            await settle()
            ensure(not more.done(), f"the watch yielded during the outage: {more!r}")
        finally:
            await place.start_backend()
            more.cancel()
            await asyncio.wait([more])
        # Cancelling `more` may have ended the first watch's async generator, so start a new one.
        again = Watch(place, client)
        await soon(place, lambda: not server.problem, "the server's `Registry.problem` to be cleared")
        async with server.register(two):
            await again.until(one, two)
        await soon(place, lambda: not client.problem, "the watcher's `Registry.problem` to be cleared")
        await again.close()


async def a_watch_goes_on_after_an_outage(place: Outages) -> None:
    """Check that `Registry.watch` yields updates again after the registry's backend recovers."""
    one, two = registration(7001), registration(7002)
    async with opened(place) as server, watching(place) as (client, watch):
        async with server.register(one):
            await watch.until(one)
            await place.stop_backend()
            await soon(place, lambda: bool(client.problem), "the watcher's `Registry.problem` to be set")
            await place.start_backend()
            await soon(place, lambda: not server.problem, "the server's `Registry.problem` to be cleared")
            async with server.register(two):
                await watch.until(one, two)
            await watch.until(one)
        await watch.until()


async def registrations_are_made_again_after_an_outage(place: Outages) -> None:
    """Check that registrations are restored automatically after an outage, even if the store lost them."""
    one, two = registration(7001), registration(7002, service=STOCK)
    async with opened(place) as server, server.register(one), server.register(two):
        await place.stop_backend()
        await soon(place, lambda: bool(server.problem), "the server's `Registry.problem` to be set")
        await place.start_backend()
        async with watching(place) as (_, watch), watching(place, STOCK) as (_, stocks):
            await watch.until(one)
            await stocks.until(two)


async def what_is_left_during_an_outage_does_not_come_back(place: Outages) -> None:
    """Check that deregistering during an outage succeeds, and that the server is not listed again afterwards."""
    one, two = registration(7001), registration(7002)
    async with opened(place) as server, server.register(one):
        leaving = contextlib.AsyncExitStack()
        await leaving.enter_async_context(server.register(two))
        await place.stop_backend()
        async with asyncio.timeout(place.patience_s):
            await leaving.aclose()
        await place.start_backend()
        async with watching(place) as (_, watch):
            await watch.until(one)


async def registering_during_an_outage_is_unavailable(place: Outages) -> None:
    """Check that registering a server while the backend is down fails promptly and has no later effect."""
    unwanted = registration(7001)
    one = registration(7002)
    two = registration(7003)
    async with opened(place) as server:
        await place.stop_backend()
        try:
            await refused(place, enter(server, unwanted), Code.UNAVAILABLE)
        finally:
            await place.start_backend()
        async with watching(place) as (other, watch), other.register(one):
            again = Watch(place, server)
            await again.until(one, never=unwanted)  # the server's registry has reconnected by now
            await settle()
            async with other.register(two):
                await watch.until(one, two, never=unwanted)
            await again.close()


async def listing_services_during_an_outage_is_unavailable(place: Outages) -> None:
    """Check that listing services fails within the time limit while the registry's backend is down."""
    async with opened(place) as reader:
        await place.stop_backend()
        try:
            # Registries that can never list services, such as DNS and Kubernetes, raise UNIMPLEMENTED.
            await refused(place, reader.services(), Code.UNAVAILABLE, Code.UNIMPLEMENTED)
        finally:
            await place.start_backend()


async def a_watch_that_begins_during_an_outage_waits_for_its_end(place: Outages) -> None:
    """Check that `Registry.watch`, if called during an outage, waits for the backend to recover without failing."""
    entry = registration()
    async with opened(place) as server:
        await place.stop_backend()
        async with watching(place) as (client, watch):
            first = asyncio.create_task(watch.next())
            try:
                await soon(place, lambda: bool(client.problem), "the watcher's `Registry.problem` to be set")
                await settle()
                ensure(not first.done(), f"a watch started during an outage yielded {first!r}")
            finally:
                await place.start_backend()
            await asyncio.wait([first], timeout=place.patience_s)
            ensure(first.done(), "a watch started during an outage did not yield after the outage ended")
            await first
            async with server.register(entry):
                await watch.until(entry)


async def closing_during_an_outage_takes_bounded_time(place: Outages) -> None:
    """Check that closing a registry while its backend is down does not hang or leave tasks running."""
    before = tasks_here()
    registry = place.open()
    watch = Watch(place, registry)
    async with registry.register(registration()):
        await watch.until(registration())
        await place.stop_backend()
        async with asyncio.timeout(place.patience_s):
            await registry.close()
    await ended(watch)
    await soon(place, lambda: not tasks_here() - before, "the closed registry's tasks to finish")
    await place.start_backend()


# ------------------------------------------------------------------------------------------------ test groups

WATCHING: tuple[Check[Offers], ...] = (
    a_watch_shows_what_is_offered,
    a_watch_shows_each_change,
    what_is_offered_is_of_its_service,
    a_reader_refuses_registrations,
    closing_a_reader_ends_its_watches,
)
"""Contract tests for read-only registries."""

REGISTERING: tuple[Check[Place], ...] = (
    a_watch_before_any_registration_shows_nobody,
    a_registration_is_seen_and_goes_on_leaving,
    another_process_sees_a_registration,
    two_servers_of_a_service_are_both_shown,
    two_services_do_not_mix,
    another_weight_or_label_is_a_change,
    leaving_takes_back_only_ones_own,
    a_slow_watcher_sees_the_last_state,
    two_watchers_see_the_same,
    services_lists_what_is_offered,
    a_block_that_raises_takes_back_as_well,
    cancelling_while_registering_leaves_nothing,
    closing_ends_watches_and_leaves_no_task,
    closing_takes_back_what_is_registered,
)
"""Contract tests for registries that accept registrations."""

LEASES: tuple[Check[Leases], ...] = (
    a_dead_servers_registration_goes,
    the_next_run_of_a_dead_server_replaces_it,
)
"""Contract tests for registries that detect crashed servers."""

OUTAGES: tuple[Check[Outages], ...] = (
    an_outage_changes_nothing_for_a_watcher,
    a_watch_goes_on_after_an_outage,
    registrations_are_made_again_after_an_outage,
    what_is_left_during_an_outage_does_not_come_back,
    registering_during_an_outage_is_unavailable,
    listing_services_during_an_outage_is_unavailable,
    a_watch_that_begins_during_an_outage_waits_for_its_end,
    closing_during_an_outage_takes_bounded_time,
)
"""Contract tests for registries whose store can be unavailable."""

ALL: tuple[Check[Store], ...] = (*REGISTERING, *LEASES, *OUTAGES)
"""The tests in `REGISTERING`, `LEASES` and `OUTAGES`."""
