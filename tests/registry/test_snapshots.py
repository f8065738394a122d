"""The hub from which registries show snapshots to their watchers."""

from __future__ import annotations

import asyncio

import pytest

from rpcfw.registry import Registration
from rpcfw.registry.snapshots import SnapshotHub
from rpcfw.testing.registry_contract import registration
from tests.seed import seeded_rng

ORDERS = "shop.Orders"
ONE, TWO = registration(7001), registration(7002)


async def test_a_watcher_waits_for_the_first_snapshot_even_if_it_is_empty() -> None:
    hub = SnapshotHub()
    watch = hub.watch(ORDERS)
    waiting = asyncio.ensure_future(anext(watch))
    await asyncio.sleep(0)
    assert not waiting.done()
    assert hub.known(ORDERS) is None
    hub.publish(ORDERS, [])
    assert await waiting == frozenset()
    assert hub.known(ORDERS) == frozenset()
    assert hub.services() == frozenset()
    await watch.aclose()


async def test_unread_changes_are_coalesced_and_a_reverted_change_is_dropped() -> None:
    hub = SnapshotHub()
    hub.publish(ORDERS, [ONE])
    watch = hub.watch(ORDERS)
    assert await anext(watch) == {ONE}
    hub.publish(ORDERS, [])
    hub.publish(ORDERS, [TWO])
    assert await anext(watch) == {TWO}
    hub.publish(ORDERS, [])
    hub.publish(ORDERS, [TWO])
    waiting = asyncio.ensure_future(anext(watch))
    await asyncio.sleep(0)
    hub.publish(ORDERS, [ONE])
    hub.publish(ORDERS, [TWO])
    for _ in range(5):
        await asyncio.sleep(0)
    assert not waiting.done()
    hub.publish(ORDERS, [ONE, TWO])
    assert await waiting == {ONE, TWO}
    await watch.aclose()


async def test_publishing_an_unchanged_snapshot_wakes_no_watcher() -> None:
    hub = SnapshotHub()
    hub.publish(ORDERS, [ONE])
    watch = hub.watch(ORDERS)
    await anext(watch)
    waiting = asyncio.ensure_future(anext(watch))
    await asyncio.sleep(0)
    (waiter,) = hub._notifier._notifiers[ORDERS]._waiting
    hub.publish(ORDERS, [registration(7001)])
    assert not waiter.done()
    waiting.cancel()
    await asyncio.wait([waiting])


async def test_the_registry_is_notified_when_the_first_watcher_starts_and_the_last_ends() -> None:
    told: list[str] = []
    hub = SnapshotHub(
        first=lambda service: told.append(f"+{service}"), last=lambda service: told.append(f"-{service}")
    )
    one, two, other = hub.watch(ORDERS), hub.watch(ORDERS), hub.watch("shop.Stock")
    assert told == []  # an unread watch costs nothing
    readers = [asyncio.ensure_future(anext(watch, None)) for watch in (one, two, other)]
    await asyncio.sleep(0)
    assert told == ["+shop.Orders", "+shop.Stock"]
    assert hub.watched() == (ORDERS, "shop.Stock")
    readers[0].cancel()
    await asyncio.wait([readers[0]])
    assert told == ["+shop.Orders", "+shop.Stock"]
    readers[1].cancel()
    await asyncio.wait([readers[1]])
    assert told == ["+shop.Orders", "+shop.Stock", "-shop.Orders"]
    hub.close()
    assert await readers[2] is None
    assert told[-1] == "-shop.Stock"
    assert hub.watched() == ()


async def test_a_cancelled_watcher_leaves_no_waiter_behind() -> None:
    hub = SnapshotHub()
    reader = asyncio.ensure_future(anext(hub.watch(ORDERS)))
    await asyncio.sleep(0)
    assert hub._notifier
    reader.cancel()
    await asyncio.wait([reader])
    assert not hub._notifier
    assert not hub._watchers


async def test_a_watcher_cancelled_in_the_turn_it_is_woken_in_takes_nothing_from_others() -> None:
    hub = SnapshotHub()
    readers = [asyncio.ensure_future(anext(hub.watch(ORDERS))) for _ in range(3)]
    await asyncio.sleep(0)
    hub.publish(ORDERS, [ONE])
    readers[1].cancel()
    await asyncio.wait(readers)
    assert readers[0].result() == readers[2].result() == {ONE}
    assert readers[1].cancelled()


async def test_of_too_many_registrations_all_clients_keep_the_same(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rpcfw.registry.snapshots.MAX_REGISTRATIONS", 4)
    entries = [registration(7000 + number) for number in range(6)]
    rng = seeded_rng()
    seen: set[frozenset[Registration]] = set()
    hub = SnapshotHub()
    for _ in range(5):
        rng.shuffle(entries)
        hub.publish(ORDERS, entries)
        known = hub.known(ORDERS)
        assert known is not None
        seen.add(known)
    assert seen == {frozenset(registration(7000 + number) for number in range(4))}
    assert [record.message for record in caplog.records] == [
        "shop.Orders has 6 registrations, which exceeds the limit of 4; ignoring the excess"
    ]


async def test_registrations_that_are_only_read_for_watchers_end_with_the_last_one() -> None:
    hub = SnapshotHub(first=lambda service: hub.publish(service, [ONE]))
    one, two = hub.watch(ORDERS), hub.watch(ORDERS)
    assert await anext(one) == await anext(two) == {ONE}
    await one.aclose()
    assert hub.known(ORDERS) == {ONE}
    await two.aclose()
    assert hub.known(ORDERS) is None


async def test_a_closed_board_keeps_nothing() -> None:
    hub = SnapshotHub()
    hub.publish(ORDERS, [ONE])
    hub.close()
    hub.close()
    hub.publish(ORDERS, [TWO])
    assert hub.known(ORDERS) is None
    assert [snapshot async for snapshot in hub.watch(ORDERS)] == []


async def test_a_discarded_snapshot_is_not_shown_to_the_next_watcher() -> None:
    hub = SnapshotHub()
    hub.publish(ORDERS, [ONE])
    hub.forget(ORDERS)
    reader = asyncio.ensure_future(anext(hub.watch(ORDERS)))
    await asyncio.sleep(0)
    hub.publish(ORDERS, [TWO])
    assert await reader == {TWO}
