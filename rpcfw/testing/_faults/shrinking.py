"""Simplifies a fault schedule that causes a test failure, while making sure that the test still fails.

The caller provides the function that runs the system. Faults are removed by delta debugging (the ddmin algorithm in
Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", IEEE TSE 2002).
"""

import dataclasses
import itertools
from collections.abc import Callable

from rpcfw.testing._faults.schedule import Fault, Schedule, Targets

Faults = tuple[Fault, ...]

_DURATIONS_S = tuple(round(digit * 10.0**power, 3) for power in range(-3, 5) for digit in (1, 2, 5))
"""The fault durations to try, in seconds: round numbers from 1 millisecond to about 14 hours."""
_DIGITS = (-1, 0, 1, 2)
"""The precisions to try when rounding times, from tens of seconds to hundredths."""


def shrink(schedule: Schedule, fails: Callable[[Schedule], bool], *, attempts: int = 200) -> Schedule:
    """Return a simpler fault schedule that still reproduces a failure.

    Faults and hosts are removed, durations are shortened, and times are rounded. The result is deterministic, and no
    fault ends later than in the original.

    Args:
        schedule: a schedule that causes the failure.
        fails: a function that runs the system with a schedule and returns whether the failure occurs. It is called at
            most once per schedule.
        attempts: the maximum number of calls to `fails`. At the limit, the best schedule so far is returned.

    Raises:
        ValueError: if `attempts` is less than 1, or if `schedule` does not fail, which means that the failure is not
            determined by the seed and the schedule alone.
    """
    if attempts < 1:
        raise ValueError(f"attempts must be at least 1, got {attempts}")
    oracle = _Oracle(fails, attempts)
    if not oracle.reproduces(schedule.faults):
        raise ValueError(f"cannot shrink the schedule because it does not reproduce the failure:\n{schedule}")
    if oracle.reproduces(()):
        return Schedule()
    faults = _fewest(schedule.faults, oracle)
    for index in range(len(faults)):
        faults = _with_fewer_hosts(faults, index, oracle)
    # Repeat until nothing changes. If the failure requires fault A to outlast fault B, then A can be shortened further
    # once B has been shortened.
    while True:
        previous = faults
        for index in range(len(faults)):
            faults = _shorter(faults, index, oracle)
        if faults == previous:
            break
    faults = _rounder_together(faults, oracle)
    for index in range(len(faults)):
        faults = _rounder(faults, index, oracle)
    return Schedule(faults)


class _Oracle:
    """Tests whether a set of faults reproduces the failure, and caches the results.

    Once the attempt limit is reached, untested sets are reported as not failing.
    """

    def __init__(self, fails: Callable[[Schedule], bool], attempts: int) -> None:
        self._fails = fails
        self._left = attempts
        self._answers: dict[Schedule, bool] = {}

    def reproduces(self, faults: Faults) -> bool:
        schedule = Schedule(faults)
        if schedule not in self._answers:
            if not self._left:
                return False
            self._left -= 1
            self._answers[schedule] = bool(self._fails(schedule))
        return self._answers[schedule]


def _fewest(faults: Faults, oracle: _Oracle) -> Faults:
    """Remove faults with the ddmin algorithm until every remaining fault is needed or the attempt limit is reached."""
    parts = 2
    while len(faults) > 1:
        bounds = [len(faults) * part // parts for part in range(parts + 1)]
        slices = [slice(*pair) for pair in itertools.pairwise(bounds)]
        alone = next((faults[part] for part in slices if oracle.reproduces(faults[part])), None)
        if alone is not None:
            faults, parts = alone, 2
            continue
        others = (faults[: part.start] + faults[part.stop :] for part in slices)
        without = next((rest for rest in others if oracle.reproduces(rest)), None)
        if without is not None:
            faults, parts = without, max(parts - 1, 2)
        elif parts < len(faults):
            parts = min(2 * parts, len(faults))
        else:
            break
    return faults


def _with_fewer_hosts(faults: Faults, index: int, oracle: _Oracle) -> Faults:
    """Try to remove each host from a fault, keeping the removals that still reproduce the failure."""
    for host in faults[index].hosts:
        targets = _targets_without(faults[index], host)
        if targets is not None:
            simpler = _replaced(faults, index, dataclasses.replace(faults[index], targets=targets))
            if oracle.reproduces(simpler):
                faults = simpler
    return faults


def _targets_without(fault: Fault, host: str) -> Targets | None:
    """Return the targets of a fault without the given host, or None if that would leave a group empty."""
    if fault.kind in ("partition", "one_way"):
        one, other = (tuple(name for name in group if name != host) for group in fault.groups)
        if one and other:
            return one, other
    elif len(fault.hosts) > 1:
        return tuple(name for name in fault.hosts if name != host)
    return None


def _shorter(faults: Faults, index: int, oracle: _Oracle) -> Faults:
    """Shorten one fault to the smallest duration in `_DURATIONS_S` that still reproduces the failure.

    The search assumes that all longer durations also reproduce it.
    """
    fault = faults[index]
    durations = [duration_s for duration_s in _DURATIONS_S if duration_s < fault.lasts_s]
    low, high = 0, len(durations)
    while low < high:
        middle = (low + high) // 2
        simpler = _replaced(faults, index, dataclasses.replace(fault, lasts_s=durations[middle]))
        if oracle.reproduces(simpler):
            faults, high = simpler, middle
        else:
            low = middle + 1
    return faults


def _rounder_together(faults: Faults, oracle: _Oracle) -> Faults:
    """Round the start times of all faults as coarsely as possible while still reproducing the failure."""
    for digits in _DIGITS:
        simpler = tuple(dataclasses.replace(fault, at_s=_floor(fault.at_s, digits)) for fault in faults)
        if oracle.reproduces(simpler):
            return simpler
    return faults


def _rounder(faults: Faults, index: int, oracle: _Oracle) -> Faults:
    """Round a fault's start time and duration down as coarsely as possible while still reproducing the failure."""
    for digits in _DIGITS:
        fault = dataclasses.replace(faults[index], at_s=_floor(faults[index].at_s, digits))
        if oracle.reproduces(_replaced(faults, index, fault)):
            faults = _replaced(faults, index, fault)
            break
    for digits in _DIGITS:
        lasts_s = _floor(faults[index].lasts_s, digits)
        if lasts_s > 0.0:
            simpler = _replaced(faults, index, dataclasses.replace(faults[index], lasts_s=lasts_s))
            if oracle.reproduces(simpler):
                return simpler
    return faults


def _replaced(faults: Faults, index: int, fault: Fault) -> Faults:
    return (*faults[:index], fault, *faults[index + 1 :])


def _floor(number: float, digits: int) -> float:
    """Round a time down, so that rounding never makes a fault end later."""
    rounded = round(number, digits)
    return rounded if rounded <= number else round(rounded - 10.0**-digits, digits)
