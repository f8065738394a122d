"""Registry contract tests for failures: crashed servers and an unavailable store."""

from __future__ import annotations

import asyncio
import contextlib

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
    tasks_here,
    watching,
)
from rpcfw.testing._registry.places import STOCK, Check, Leases, Outages, registration

# ------------------------------------------------------------------------------------------------ leases


async def a_dead_servers_registration_goes(place: Leases) -> None:
    """Check that a crashed server's registration expires while the others remain."""
    alive, dead = registration(7001), registration(7002)
    async with opened(place) as server, watching(place) as (_, watch):
        dying = place.open()
        ended = contextlib.AsyncExitStack()
        await ended.enter_async_context(dying.register(dead))
        async with server.register(alive):
            await watch.until(alive, dead)
            await place.crash(dying)
            await watch.until(alive)
            await ended.aclose()
            await dying.close()


async def the_next_run_of_a_dead_server_replaces_it(place: Leases) -> None:
    """Check that a restarted server replaces its old registration, and stays listed when the old one would expire."""
    old, new, other = registration(weight=100), registration(weight=10), registration(7002)
    async with opened(place) as server, watching(place) as (_, watch):
        dying, witness = place.open(), place.open()
        ended = contextlib.AsyncExitStack()
        await ended.enter_async_context(dying.register(old))
        await ended.enter_async_context(witness.register(other))
        await watch.until(old, other)
        await place.crash(dying)
        async with server.register(new):
            await watch.until(new, other)
            await place.crash(witness)  # this server's lease expires later
            await watch.until(new)
            await ended.aclose()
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
    unwanted, one, two = registration(7001), registration(7002), registration(7003)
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
