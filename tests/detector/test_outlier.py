"""Outlier ejection: triggers, duration, limits and recovery."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping

import pytest

from rpcfw.detector import EjectionDecision, Outlier, OutlierRules


def fleet(count: int, rules: OutlierRules | None = None) -> Outlier:
    """An outlier detector with nodes a, b, c and so on, after its first sweep."""
    outlier = Outlier(rules) if rules is not None else Outlier()
    for number in range(count):
        outlier.add(chr(ord("a") + number))
    outlier.sweep(0.0)
    return outlier


def fail(outlier: Outlier, node_id: str, now: float, times: int = 5) -> EjectionDecision | None:
    """Record failed calls on a node and return the decision after the last one."""
    decision = None
    for _ in range(times):
        decision = outlier.failed(node_id, now)
    return decision


# failures in a row


def test_five_failures_in_a_row_eject_a_node_for_thirty_seconds() -> None:
    outlier = fleet(4)
    assert fail(outlier, "a", 1.0, 4) is None
    decision = outlier.failed("a", 1.0)
    assert decision == EjectionDecision(
        "a", True, 31.0, "consecutive failures: 5; excluded from load balancing for 30 s"
    )
    assert outlier.is_ejected("a", 1.0)
    assert not outlier.is_ejected("b", 1.0)
    assert outlier.ejected(1.0) == {"a"}
    assert outlier.ejected(30.9) == {"a"}
    assert outlier.ejected(31.0) == frozenset()
    assert not outlier.is_ejected("a", 31.0)


def test_a_success_resets_the_consecutive_failure_count() -> None:
    outlier = fleet(4)
    for _ in range(20):
        assert fail(outlier, "a", 1.0, 4) is None
        outlier.succeeded("a", 1.0, 0.01)
    assert outlier.ejected(1.0) == frozenset()


def test_a_sweep_does_not_interrupt_a_row_of_failures() -> None:
    outlier = fleet(4)
    assert fail(outlier, "a", 9.0, 4) is None
    outlier.sweep(10.0)
    assert outlier.failed("a", 11.0) is not None


def test_ejection_by_consecutive_failures_can_be_disabled() -> None:
    outlier = fleet(4, OutlierRules(consecutive=None))
    assert fail(outlier, "a", 1.0, 1000) is None


def test_calls_that_end_while_a_node_is_out_count_nothing() -> None:
    outlier = fleet(4)
    fail(outlier, "a", 1.0)
    assert fail(outlier, "a", 2.0, 100) is None
    outlier.succeeded("a", 2.0, 0.01)
    assert outlier.ejected(2.0) == {"a"}
    assert fail(outlier, "a", 31.0, 4) is None, "it comes back with a clean record"
    assert outlier.failed("a", 31.0) is not None


# coming back


def test_a_sweep_returns_the_restored_nodes() -> None:
    outlier = fleet(4)
    fail(outlier, "a", 1.0)
    assert outlier.sweep(20.0) == []
    assert outlier.next_look() == 30.0
    assert outlier.sweep(30.0) == []
    assert outlier.next_look() == 31.0, "the time of a node comes before the next comparison"
    assert outlier.sweep(31.0) == [EjectionDecision("a", False, 31.0, "the ejection period ended")]
    assert outlier.sweep(31.0) == []
    assert outlier.next_look() == 40.0


def test_a_node_that_fails_at_once_again_stays_out_longer_each_time() -> None:
    outlier, now, times = fleet(4), 1.0, []
    for _ in range(14):
        decision = fail(outlier, "a", now)
        assert decision is not None
        times.append(decision.until - now)
        now = decision.until
        outlier.sweep(now)
    assert times == [30, 60, 90, 120, 150, 180, 210, 240, 270, 300, 300, 300, 300, 300]


def test_each_healthy_interval_decrements_the_ejection_count() -> None:
    outlier, now = fleet(4), 1.0
    for _ in range(3):
        decision = fail(outlier, "a", now)
        assert decision is not None
        now = decision.until
        outlier.sweep(now)
    for _ in range(2):
        now += 10.0
        outlier.succeeded("a", now, 0.01)
        outlier.sweep(now)
    now += 10.0
    outlier.sweep(now)  # no calls: says nothing
    decision = fail(outlier, "a", now)
    assert decision is not None
    assert decision.until - now == 60.0


def test_a_node_that_fails_before_the_sweep_is_ejected_twice_in_a_row() -> None:
    outlier = fleet(4)
    fail(outlier, "a", 1.0)
    decision = fail(outlier, "a", 31.5)
    assert decision is not None
    assert decision.until == 91.5
    assert outlier.sweep(32.0) == []
    assert outlier.ejected(90.0) == {"a"}


# how many


@pytest.mark.parametrize(
    ("count", "share", "most"),
    [
        (1, 0.5, 0),
        (2, 0.5, 1),
        (3, 0.5, 1),
        (4, 0.5, 2),
        (5, 0.5, 2),
        (10, 0.5, 5),
        (10, 0.3, 3),
        (5, 0.1, 1),
        (20, 0.1, 2),
        (3, 1.0, 2),
        (1, 1.0, 0),
        (4, 0.0, 1),
    ],
)
def test_ejections_are_capped_but_allow_one_of_two_nodes_and_never_the_last(
    count: int, share: float, most: int
) -> None:
    outlier = fleet(count, OutlierRules(max_ejected=share))
    for number in range(count):
        fail(outlier, chr(ord("a") + number), 1.0)
    assert len(outlier.ejected(1.0)) == most


def test_a_failing_node_is_ejected_as_soon_as_there_is_room() -> None:
    outlier = fleet(2)
    fail(outlier, "a", 1.0)
    assert fail(outlier, "b", 1.0) is None
    assert outlier.failed("b", 30.9) is None
    assert outlier.failed("b", 31.0) is not None


def test_ejected_nodes_return_when_the_healthy_ones_leave() -> None:
    outlier = fleet(6)
    for number, node_id in enumerate("abc"):
        fail(outlier, node_id, 1.0 + number)
    assert outlier.forget("d") == [
        EjectionDecision("a", False, 31.0, "too many of the 5 remaining nodes were ejected")
    ]
    assert outlier.ejected(5.0) == {"b", "c"}
    assert outlier.forget("e") == []
    assert [decision.node_id for decision in outlier.forget("f")] == ["b"]
    assert outlier.ejected(5.0) == {"c"}
    assert outlier.forget("b") == []
    assert outlier.forget("a")[0].node_id == "c", "the last node is never out"
    assert outlier.ejected(5.0) == frozenset()


@pytest.mark.parametrize(
    ("total", "healthy", "panicking"),
    [
        (10, 10, False),
        (10, 5, False),
        (10, 4, True),
        (3, 1, True),
        (3, 2, False),
        (1, 0, True),
        (0, 0, False),
    ],
)
def test_panic_is_when_fewer_than_half_are_left(total: int, healthy: int, panicking: bool) -> None:
    assert Outlier().panicking(total, healthy) is panicking


# forgetting


def test_forgotten_and_unknown_nodes_leave_nothing_behind() -> None:
    outlier = fleet(4)
    fail(outlier, "a", 1.0)
    outlier.forget("a")
    assert fail(outlier, "a", 2.0, 50) is None
    outlier.succeeded("a", 2.0, 0.01)
    assert outlier.ejected(2.0) == frozenset()
    for number in range(1000):
        outlier.failed(f"unknown {number}", 2.0)
        outlier.succeeded(f"unknown {number}", 2.0, 0.01)
        outlier.forget(f"unknown {number}")
    assert len(outlier._records) == 3
    outlier.add("a")
    assert fail(outlier, "a", 3.0, 4) is None, "the count is reset"
    decision = outlier.failed("a", 3.0)
    assert decision is not None
    assert decision.until - 3.0 == 30.0, "and its times out are forgotten"


def test_to_add_a_node_again_changes_nothing() -> None:
    outlier = fleet(4)
    fail(outlier, "a", 1.0, 4)
    outlier.add("a")
    assert outlier.failed("a", 1.0) is not None
    outlier.add("a")
    assert outlier.ejected(1.0) == {"a"}


# success rates


def rates(outlier: Outlier, of: Mapping[str, tuple[int, int]], now: float = 5.0) -> None:
    """Let calls of nodes go well and badly, so many of each."""
    for node_id, (good, bad) in of.items():
        for _ in range(bad):
            outlier.failed(node_id, now)
            if good:
                good -= 1
                outlier.succeeded(node_id, now, 0.01)
        for _ in range(good):
            outlier.succeeded(node_id, now, 0.01)


@pytest.mark.parametrize(
    ("of", "ejected"),
    [
        ({"a": (60, 40), "b": (100, 0), "c": (100, 0), "d": (100, 0), "e": (100, 0)}, {"a"}),
        ({"a": (60, 40), "b": (60, 40), "c": (60, 40), "d": (60, 40), "e": (60, 40)}, set()),  # all alike
        ({"a": (59, 40), "b": (100, 0), "c": (100, 0), "d": (100, 0), "e": (100, 0)}, set()),  # 99 calls
        ({"a": (60, 40), "b": (100, 0), "c": (100, 0), "d": (100, 0)}, set()),  # 4 nodes
        ({"a": (199, 1), "b": (200, 0), "c": (200, 0), "d": (200, 0), "e": (200, 0)}, set()),  # margin
        ({"a": (94, 6), "b": (99, 1), "c": (98, 2), "d": (97, 3), "e": (100, 0)}, set()),  # spread
        ({"a": (60, 40), "b": (98, 2), "c": (97, 3), "d": (99, 1), "e": (95, 5)}, {"a"}),
    ],
)
def test_a_node_whose_success_rate_is_far_below_the_average_is_ejected(
    of: dict[str, tuple[int, int]], ejected: set[str]
) -> None:
    outlier = fleet(len(of))
    rates(outlier, of)
    assert outlier.sweep(9.9) == []
    decisions = outlier.sweep(10.0)
    print(decisions)
    assert {decision.node_id for decision in decisions} == ejected == outlier.ejected(10.0)


def test_the_reason_of_a_bad_success_rate_has_the_numbers() -> None:
    outlier = fleet(5)
    rates(outlier, {"a": (60, 40), "b": (100, 0), "c": (100, 0), "d": (100, 0), "e": (100, 0)})
    assert outlier.sweep(10.0)[0].why == (
        "60.0% of its calls succeeded, compared with 92.0% across 5 nodes; excluded from load balancing for 30 s"
    )


def test_each_interval_is_judged_by_its_own_calls() -> None:
    outlier = fleet(5)
    well = dict.fromkeys("bcde", (100, 0))
    rates(outlier, {"a": (60, 30), **well})
    assert outlier.sweep(10.0) == []
    rates(outlier, {"a": (60, 30), **well}, now=15.0)
    assert outlier.sweep(20.0) == [], "90 calls, and 90 again, are not 180"


def test_a_node_that_is_out_is_not_compared() -> None:
    outlier = fleet(6)
    fail(outlier, "f", 1.0)
    rates(outlier, {"a": (60, 40), **dict.fromkeys("bcde", (100, 0))})
    assert [decision.node_id for decision in outlier.sweep(10.0)] == ["a"]


def test_ejection_by_success_rate_can_be_disabled() -> None:
    outlier = fleet(5, OutlierRules(success_rate_stdev=None))
    rates(outlier, {"a": (60, 40), **dict.fromkeys("bcde", (100, 0))})
    assert outlier.sweep(10.0) == []


def test_the_worst_are_ejected_first_where_not_all_can_be() -> None:
    rules = OutlierRules(max_ejected=0.1, success_rate_stdev=1.0)
    outlier = fleet(10, rules)
    rates(outlier, {"a": (70, 30), "b": (50, 50), "c": (60, 40), **dict.fromkeys("defghij", (100, 0))})
    assert [decision.node_id for decision in outlier.sweep(10.0)] == ["b"]


# latency

SLOW = OutlierRules(slow_factor=5.0)


def latencies(outlier: Outlier, of: Mapping[str, float], now: float = 5.0, calls: int = 20) -> None:
    """Let calls of nodes take so many seconds."""
    for node_id, latency_s in of.items():
        for _ in range(calls):
            outlier.succeeded(node_id, now, latency_s)


def test_a_node_twenty_times_slower_than_the_others_is_ejected_where_that_is_asked_for() -> None:
    outlier = fleet(5, SLOW)
    latencies(outlier, {"a": 0.1, "b": 0.005, "c": 0.005, "d": 0.004, "e": 0.006})
    (decision,) = outlier.sweep(10.0)
    print(decision)
    assert decision.node_id == "a"
    assert decision.why == (
        "its calls took 100.0 ms on average, compared with a median of 5.0 ms across 5 nodes; "
        "excluded from load balancing for 30 s"
    )
    assert outlier.next_look() == 20.0
    outlier.sweep(40.0)
    latencies(outlier, dict.fromkeys("abcde", 0.005), now=45.0)
    assert outlier.sweep(50.0) == [], "it is well again and stays"


@pytest.mark.parametrize(
    ("rules", "calls", "of"),
    [
        (OutlierRules(), 20, {"a": 0.1, "b": 0.005, "c": 0.005}),  # the default
        (SLOW, 19, {"a": 0.1, "b": 0.005, "c": 0.005}),  # too few calls
        (SLOW, 20, {"a": 0.1, "b": 0.005}),  # no majority
        (SLOW, 20, {"a": 0.025, "b": 0.005, "c": 0.005}),  # not so much slower
        (SLOW, 20, {"a": 0.009, "b": 0.0005, "c": 0.0005}),  # fast anyway
    ],
)
def test_a_slow_node_stays_unless_it_is_surely_slow(
    rules: OutlierRules, calls: int, of: dict[str, float]
) -> None:
    outlier = fleet(len(of), rules)
    latencies(outlier, of, calls=calls)
    assert outlier.sweep(10.0) == []


def test_the_slowest_are_ejected_first_where_not_all_can_be() -> None:
    outlier = fleet(5, OutlierRules(slow_factor=5.0, max_ejected=0.2))
    latencies(outlier, {"a": 0.1, "b": 0.2, "c": 0.005, "d": 0.005, "e": 0.005})
    assert [decision.node_id for decision in outlier.sweep(10.0)] == ["b"]


def test_latencies_of_each_interval_are_judged_on_their_own() -> None:
    outlier = fleet(3, SLOW)
    for now in (10.0, 20.0):
        latencies(outlier, {"a": 0.1, "b": 0.005, "c": 0.005}, now=now - 5, calls=15)
        assert outlier.sweep(now) == [], "15 calls, and 15 again, are not 30"


# A fleet with one broken node, over time


def test_a_broken_node_fails_a_bounded_number_of_calls_in_ten_minutes() -> None:
    """One of five nodes fails all calls for five minutes, 100 calls a second in round robin."""
    seed = 7
    print(f"seed {seed}")
    rng, outlier = random.Random(seed), fleet(5)
    failed = late = told = 0
    for step in range(60_000):
        now = step / 100
        if outlier.next_look() <= now:
            for decision in outlier.sweep(now):
                told += 1
                print(f"{now:6.2f} s  {decision.node_id} is back: {decision.why}")
        node_id = rng.choice([node_id for node_id in "abcde" if not outlier.is_ejected(node_id, now)])
        if node_id == "a" and 60 <= now < 360:
            failed += 1
            ejected = outlier.failed(node_id, now)
            if ejected is not None:
                told += 1
                print(f"{now:6.2f} s  {ejected.node_id} is ejected: {ejected.why}")
        else:
            outlier.succeeded(node_id, now, 0.005)
            late += node_id == "a" and now >= 500
    print(f"{failed} calls of 30,000 failed while it was broken; it took {late} of 10,000 calls after 500 s")
    assert failed <= 25
    assert 1800 < late < 2200


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: OutlierRules(consecutive=0), r"consecutive must be .*, got 0"),
        (lambda: OutlierRules(min_hosts=0), r"min_hosts must be .*, got 0"),
        (lambda: OutlierRules(min_requests=0), r"min_requests must be .*, got 0"),
        (lambda: OutlierRules(max_ejected=1.5), r"max_ejected must be .*, got 1\.5"),
        (lambda: OutlierRules(panic=-0.1), r"panic must be .*, got -0\.1"),
        (lambda: OutlierRules(success_rate_margin=2), r"success_rate_margin must be .*, got 2"),
        (lambda: OutlierRules(interval_s=0.0), r"interval_s must be .*, got 0\.0"),
        (lambda: OutlierRules(ejection_s=0.0), r"ejection_s=0\.0"),
        (lambda: OutlierRules(max_ejection_s=10.0), r"max_ejection_s=10\.0"),
        (lambda: OutlierRules(max_ejection_s=math.inf), "max_ejection_s=inf"),
        (lambda: OutlierRules(success_rate_stdev=0.0), r"success_rate_stdev must be .*, got 0\.0"),
        (lambda: OutlierRules(slow_factor=1.0), r"slow_factor must be .*, got 1\.0"),
        (lambda: OutlierRules(slow_least_s=-1.0), r"slow_least_s must be .*, got -1\.0"),
    ],
)
def test_invalid_options_are_rejected_with_their_value(make: Callable[[], object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        make()


def test_the_next_sweep_is_due_when_the_first_ejection_ends() -> None:
    outlier = fleet(4, OutlierRules(interval_s=100))
    fail(outlier, "a", 1.0)
    fail(outlier, "b", 5.0)
    assert outlier.next_look() == 31.0


def test_calls_from_before_an_ejection_do_not_count_as_a_healthy_interval() -> None:
    outlier = fleet(2, OutlierRules(interval_s=100))
    outlier.succeeded("a", 1.0, 0.001)
    fail(outlier, "a", 1.0)
    outlier.sweep(100.0)
    again = fail(outlier, "a", 100.0)
    assert again is not None
    assert again.until == 160.0
