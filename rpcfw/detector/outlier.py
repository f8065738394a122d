"""Outlier ejection: which nodes are so much worse than the others that they should get no calls for a while.

Failures in a row, success rates and growing times are those of gRPC's proposal A50 and Envoy's outlier detection; the
panic mode is Finagle's. It only decides: `_client.cluster` keeps calls away from ejected nodes.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Iterator

_SLOW_CALLS = 20
"""The least number of calls for which mean latencies are compared."""
_SLOW_HOSTS = 3
"""The least number of nodes for which mean latencies are compared: with fewer there is no majority."""
_NONE: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True, slots=True)
class OutlierRules:
    """When a node is ejected and for how long. Times in seconds.

    Attributes:
        consecutive: number of failures in a row after which a node is ejected; None to ignore them.
        interval_s: success rates and latencies are compared at this interval, over the calls since the last time.
        ejection_s: duration of a first ejection. The second one soon after lasts twice as long, the third three times.
            Each interval in which the node answers reduces this by one.
        max_ejection_s: the longest ejection.
        max_ejected: the share of nodes that may be ejected at a time. Of two or more nodes one may always be, but never
            all. gRPC allows a tenth, for hundreds of nodes; of five servers two may fail at once.
        success_rate_stdev: a node is ejected if its success rate is below the average by more than this number of
            standard deviations; None to ignore success rates.
        success_rate_margin: and by at least this much, from 0 to 1. Otherwise one failure in 200 calls would be enough
            when the other nodes had none.
        min_hosts: the least number of nodes for which success rates are compared.
        min_requests: the least number of calls to each of them.
        slow_factor: a node is ejected if its mean latency is more than this number of times the median of all nodes.
            None, the default, ignores latencies: most balancers avoid a slow node by themselves, and a node may have
            good reasons to be slower, such as another zone. Use 5, say, with balancers that ignore latency, such as
            round robin.
        slow_least_s: and if its mean latency is at least this: a factor means little between microseconds.
        panic: when fewer than this share of the nodes are left, ejected ones get calls as well: see `panicking`.
    """

    consecutive: int | None = 5
    interval_s: float = 10.0
    ejection_s: float = 30.0
    max_ejection_s: float = 300.0
    max_ejected: float = 0.5
    success_rate_stdev: float | None = 1.9
    success_rate_margin: float = 0.05
    min_hosts: int = 5
    min_requests: int = 100
    slow_factor: float | None = None
    slow_least_s: float = 0.01
    panic: float = 0.5

    def __post_init__(self) -> None:
        for name in ("consecutive", "min_hosts", "min_requests"):
            number = getattr(self, name)
            if number is not None and number < 1:
                raise ValueError(f"{name}={number!r} must be at least 1")
        for name in ("max_ejected", "panic", "success_rate_margin"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name}={getattr(self, name)!r} is a share: from 0 to 1")
        if not 0 < self.interval_s < math.inf:
            raise ValueError(f"interval_s={self.interval_s!r} must be more than 0 seconds, and finite")
        if not self.slow_least_s >= 0:
            raise ValueError(f"slow_least_s={self.slow_least_s!r} must be 0 seconds or more")
        if not 0 < self.ejection_s <= self.max_ejection_s < math.inf:
            raise ValueError(
                f"ejection_s={self.ejection_s!r} must be more than 0, and max_ejection_s={self.max_ejection_s!r} "
                "no less than it, and finite"
            )
        if self.success_rate_stdev is not None and not self.success_rate_stdev > 0:
            raise ValueError(f"success_rate_stdev={self.success_rate_stdev!r} must be more than 0, or None")
        if self.slow_factor is not None and not self.slow_factor > 1:
            raise ValueError(f"slow_factor={self.slow_factor!r} must be more than 1, or None")


DEFAULT_RULES = OutlierRules()


@dataclasses.dataclass(frozen=True, slots=True)
class EjectionDecision:
    """A node is ejected, or is back.

    Attributes:
        node_id: the node.
        ejected: True if it was ejected; False if it is back.
        until: when the ejection ends, or has ended.
        why: the reason, as text.
    """

    node_id: str
    ejected: bool
    until: float
    why: str


Judgement = EjectionDecision  # the older name


class NodeRecord:
    """The figures of a node: calls since the last comparison, failures in a row, number of ejections.

    Calls to an ejected node are not counted, so it has too few of them to be compared.
    """

    __slots__ = ("bad", "good", "streak", "times", "total_s")

    def __init__(self) -> None:
        self.times = 0
        self.streak = 0
        self.clear()

    def clear(self) -> None:
        """Count from 0 again."""
        self.good = self.bad = 0
        self.total_s = 0.0


class Outlier:
    """Watches the calls to all nodes of one service, and decides which nodes are ejected. No clock.

    Calls to a node that was not added, or is ejected, are ignored: they may end after the ejection. A node comes back
    with no failures on record.

    Attributes:
        out: the ejected nodes, and until when they are.
    """

    __slots__ = ("_next_sweep", "_records", "_rules", "out")

    def __init__(self, rules: OutlierRules = DEFAULT_RULES) -> None:
        self._rules = rules
        self._records: dict[str, NodeRecord] = {}
        self.out: dict[str, float] = {}
        self._next_sweep = 0.0

    def add(self, node_id: str) -> None:
        """Watch a node. May be called again."""
        if node_id not in self._records:
            self._records[node_id] = NodeRecord()

    def forget(self, node_id: str) -> list[EjectionDecision]:
        """Remove a node that is gone or has restarted.

        Returns the nodes that come back, because too many of the remaining ones would be ejected.
        """
        self._records.pop(node_id, None)
        self.out.pop(node_id, None)
        back = []
        while len(self.out) > self._most():
            soonest = min(self.out, key=self.out.__getitem__)
            why = f"too many of the {len(self._records)} remaining nodes were ejected"
            back.append(EjectionDecision(soonest, False, self.out.pop(soonest), why))
        return back

    def succeeded(self, node_id: str, now: float, latency_s: float, calls: int = 1) -> None:
        """A call has succeeded, or failed with an error that is not the node's fault.

        Several calls may be reported together, with their total latency, before the next `failed` and each `sweep`.
        """
        record = self._records.get(node_id)
        if record is None or (self.out and self.is_ejected(node_id, now)):
            return
        record.good += calls
        record.streak = 0
        record.total_s += latency_s

    def failed(self, node_id: str, now: float) -> EjectionDecision | None:
        """A call has failed, and it is the node's fault. Returns a decision if that ejects the node."""
        record = self._records.get(node_id)
        if record is None or (self.out and self.is_ejected(node_id, now)):
            return None
        record.bad += 1
        record.streak += 1
        consecutive = self._rules.consecutive
        if consecutive is None or record.streak < consecutive:
            return None
        return self._eject(node_id, now, f"calls that failed in a row: {record.streak}")

    def is_ejected(self, node_id: str, now: float) -> bool:
        """Whether the node is ejected now."""
        return now < self.out.get(node_id, now)

    def ejected(self, now: float) -> frozenset[str]:
        """The nodes that are ejected now."""
        if not self.out:
            return _NONE
        return frozenset(node_id for node_id, until in self.out.items() if now < until)

    def panicking(self, total: int, healthy: int) -> bool:
        """Whether so few nodes are left, reachable and not ejected, that ejected ones should get calls as well.

        Then the cause is probably not in the nodes; and if it is, the few that are left could not take all calls.
        """
        return healthy < total * self._rules.panic

    def sweep(self, now: float) -> list[EjectionDecision]:
        """Bring back nodes whose ejection is over and, once in each interval, compare the others.

        Call it at `next_look`.
        """
        decisions = [
            EjectionDecision(node_id, False, until, "its time is over")
            for node_id, until in self.out.items()
            if until <= now
        ]
        for decision in decisions:
            del self.out[decision.node_id]
        if now < self._next_sweep:
            return decisions
        self._next_sweep = now + self._rules.interval_s
        decisions += self._compare_success_rates(now)
        decisions += self._compare_latencies(now)
        for node_id, record in self._records.items():
            if record.times and record.good and node_id not in self.out:
                record.times -= 1
            record.clear()
        return decisions

    def next_look(self) -> float:
        """When to call `sweep` next."""
        return min(self._next_sweep, min(self.out.values(), default=math.inf))

    def _compare_success_rates(self, now: float) -> Iterator[EjectionDecision]:
        rules = self._rules
        if rules.success_rate_stdev is None:
            return
        rates = sorted(
            (record.good / (record.good + record.bad), node_id)
            for node_id, record in self._records.items()
            if record.good + record.bad >= rules.min_requests
        )
        if len(rates) < rules.min_hosts:
            return
        average = statistics.fmean(rate for rate, _ in rates)
        deviation = statistics.pstdev(rate for rate, _ in rates)
        least = average - max(rules.success_rate_stdev * deviation, rules.success_rate_margin)
        for rate, node_id in rates:  # the worst first, since the number of ejections is limited
            if rate < least:
                why = f"{rate:.1%} of its calls succeeded, {average:.1%} on the average of {len(rates)} nodes"
                decision = self._eject(node_id, now, why)
                if decision is not None:
                    yield decision

    def _compare_latencies(self, now: float) -> Iterator[EjectionDecision]:
        rules = self._rules
        if rules.slow_factor is None:
            return
        means_s = sorted(
            (
                (record.total_s / record.good, node_id)
                for node_id, record in self._records.items()
                if record.good >= _SLOW_CALLS
            ),
            reverse=True,
        )
        if len(means_s) < _SLOW_HOSTS:
            return
        median_s = statistics.median(mean_s for mean_s, _ in means_s)
        for mean_s, node_id in means_s:
            if mean_s > rules.slow_factor * median_s and mean_s >= rules.slow_least_s:
                why = (
                    f"its calls took {mean_s * 1000:.1f} ms on the average, "
                    f"{median_s * 1000:.1f} ms on the median of {len(means_s)} nodes"
                )
                decision = self._eject(node_id, now, why)
                if decision is not None:
                    yield decision

    def _eject(self, node_id: str, now: float, why: str) -> EjectionDecision | None:
        """Eject a node, unless too many are ejected already."""
        if sum(now < until for until in self.out.values()) >= self._most():
            return None
        rules, record = self._rules, self._records[node_id]
        record.times = min(record.times + 1, math.ceil(rules.max_ejection_s / rules.ejection_s))
        record.streak = 0
        record.clear()
        until = now + min(rules.ejection_s * record.times, rules.max_ejection_s)
        self.out[node_id] = until
        return EjectionDecision(node_id, True, until, f"{why}; it gets no calls for {until - now:.0f} s")

    def _most(self) -> int:
        """The number of nodes that may be ejected."""
        total = len(self._records)
        return min(max(1, int(total * self._rules.max_ejected)), total - 1) if total else 0
