"""Merging the lists of several registries into one view."""

from __future__ import annotations

import math

from rpcfw.naming.view import View
from rpcfw.registry import Registration
from rpcfw.testing._registry.places import registration

ONE, OTHER = registration(7001), registration(7002)


def entries(*registrations: Registration, put_at: float = 0.0) -> dict[str, tuple[Registration, float]]:
    return {one.endpoint.address: (one, put_at) for one in registrations}


def test_the_view_is_the_union_of_all_registries() -> None:
    view = View()
    view.update("a", entries(ONE), 0.0)
    view.update("b", entries(OTHER), 0.0)
    assert view.merged(1.0) == frozenset({ONE, OTHER})
    assert view.next_change(1.0) == math.inf


def test_an_empty_list_from_a_newly_started_registry_is_not_trusted() -> None:
    view = View()
    view.update("a", {}, 10.0)
    assert view.merged(9.9) is None
    assert view.next_change(9.9) == 10.0
    assert view.merged(10.0) == frozenset()


def test_an_empty_list_is_trusted_if_another_registry_confirms_it() -> None:
    view = View()
    view.update("a", {}, 10.0)
    view.update("b", {}, 0.0)
    assert view.merged(1.0) == frozenset()


def test_an_isolated_registry_is_trusted_for_a_limited_time_if_another_is_current() -> None:
    view = View()
    view.update("a", entries(ONE, OTHER), 10.0, 15.0)
    view.update("a", None, 20.0, 25.0)  # it says so again and again
    assert view.merged(30.0) == frozenset({ONE, OTHER})
    view.update("b", entries(ONE), 0.0)
    assert view.merged(14.9) == frozenset({ONE, OTHER})
    assert view.next_change(14.9) == 15.0
    assert view.merged(15.0) == frozenset({ONE})
    view.update("a", None, 0.0)  # it has found them again
    assert view.merged(15.0) == frozenset({ONE, OTHER})


def test_entries_from_before_a_restart_are_kept_until_the_registry_settles() -> None:
    view = View()
    view.update("a", entries(ONE, OTHER), 0.0)
    view.disconnected("a", 15.0)
    view.restarted("a")
    view.update("a", entries(ONE), 20.0)
    assert view.merged(19.9) == frozenset({ONE, OTHER})
    assert view.merged(20.0) == frozenset({ONE})


def test_old_entries_do_not_restore_a_server_that_registered_again_and_left() -> None:
    view = View()
    view.update("a", entries(ONE, OTHER), 0.0)
    view.restarted("a")
    view.update("a", entries(ONE, OTHER), 20.0)
    view.update("a", entries(OTHER), 20.0)
    assert view.merged(1.0) == frozenset({OTHER})


def test_two_restarts_in_a_row_forget_nothing() -> None:
    view = View()
    view.update("a", entries(ONE, OTHER), 0.0)
    view.restarted("a")
    view.update("a", entries(ONE), 10.0)
    view.restarted("a")
    view.update("a", {}, 12.0)
    assert view.merged(11.0) == frozenset({ONE, OTHER})
    assert view.merged(12.0) == frozenset()


def test_the_only_registry_is_trusted_throughout_its_outage() -> None:
    view = View()
    view.update("a", entries(ONE), 0.0)
    view.disconnected("a", 15.0)
    assert view.merged(1e6) == frozenset({ONE})


def test_an_unavailable_registry_is_trusted_for_one_lease_if_another_is_current() -> None:
    view = View()
    view.update("a", entries(ONE), 0.0)
    view.update("b", entries(OTHER), 0.0)
    view.disconnected("a", 15.0)
    assert view.merged(14.9) == frozenset({ONE, OTHER})
    assert view.next_change(14.9) == 15.0
    assert view.merged(15.0) == frozenset({OTHER})
    view.disconnected("a", 99.0)  # once more unsuccessful
    assert view.merged(16.0) == frozenset({OTHER})
    view.disconnected("b", 30.0)
    assert view.merged(1e6) == frozenset({ONE, OTHER})


def test_the_newer_of_two_entries_for_a_server_wins_in_any_arrival_order() -> None:
    lighter = registration(7001, weight=10)
    for first, then in (("a", "b"), ("b", "a")):
        view = View()
        view.update(first, entries(ONE, put_at=5.0), 0.0)
        view.update(then, entries(lighter, put_at=6.0), 0.0)
        assert view.merged(7.0) == frozenset({lighter})
        view.update(first, None, 0.0)
        assert view.merged(7.0) == frozenset({lighter})
