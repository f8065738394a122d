"""The rules that decide whether a measure of a load has become worse, despite the noise of real processes."""

import enum
import itertools
import math
from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple


class Tolerance(NamedTuple):
    """A measure looks worse if it exceeds the old value times the factor, plus the margin."""

    factor: float
    margin: float


TOLERANCES = {
    "failed": Tolerance(1.3, 0.5),
    "wrong": Tolerance(1, 0.5),
    "wait ms": Tolerance(2, 50),
    "CPU ms": Tolerance(1.15, 5),
    "MB": Tolerance(1.5, 20),
}
_GROSS_RUNS = 3
_SIGNIFICANT_Z = 3.3
"""A Mann-Whitney test needs at least eight runs of each side to reach this score."""


class Verdict(enum.Enum):
    """The result for one measure. An unclear one looks worse, but needs more runs."""

    NOT_WORSE = enum.auto()
    UNCLEAR = enum.auto()
    WORSE = enum.auto()


@dataclass
class Samples:
    """The values of one measure, from the same number of runs on each side."""

    old: list[float] = field(default_factory=list)
    new: list[float] = field(default_factory=list)


def judge(measure: str, samples: Samples) -> Verdict:
    """Return the verdict on a measure, such as ``failed`` or ``server CPU ms``."""
    tolerance = TOLERANCES[measure.removeprefix("client ").removeprefix("server ")]
    if median(samples.new) <= median(samples.old) * tolerance.factor + tolerance.margin:
        return Verdict.NOT_WORSE
    if measure == "wrong":  # noise never corrupts data
        return Verdict.WORSE
    if _is_gross(samples, tolerance) or _z_score(samples) > _SIGNIFICANT_Z:
        return Verdict.WORSE
    return Verdict.UNCLEAR


def _is_gross(samples: Samples, tolerance: Tolerance) -> bool:
    """Return whether every new run exceeds every old one by twice the factor."""
    if len(samples.old) < _GROSS_RUNS:
        return False
    return min(samples.new) > 2 * tolerance.factor * max(samples.old) + tolerance.margin


def _z_score(samples: Samples) -> float:
    """Return the score of a Mann-Whitney test, which is positive if the new values tend to be higher."""
    pairs = list(itertools.product(samples.old, samples.new))
    higher = sum(new > old for old, new in pairs)
    lower = sum(new < old for old, new in pairs)
    runs = len(samples.old)
    deviation = runs * math.sqrt((2 * runs + 1) / 12)
    return (higher - lower) / 2 / deviation
