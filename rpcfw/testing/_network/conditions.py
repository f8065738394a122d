"""The properties of a connection between two simulated hosts: latency, bandwidth, loss, duplicates and reordering.

Only values; `Medium` applies them. Measured latencies of data centres and of the internet are about log-normal.
"""

from __future__ import annotations

import dataclasses
import math
import random
from typing import Protocol

_log = math.log
_RATIO = 4 * math.exp(-0.5) / math.sqrt(2.0)


class Delay(Protocol):
    """A distribution of delays."""

    def draw(self, rng: random.Random) -> float:
        """One delay, in seconds, 0 or more."""
        ...


@dataclasses.dataclass(frozen=True, slots=True)
class Latency:
    """A log-normal latency: half of all trips take less than `median_s`, two thirds are within a factor of e**sigma of
    it.

    Raises:
        ValueError: the median is not a time, or sigma is negative.
    """

    median_s: float
    sigma: float = 0.25

    def __post_init__(self) -> None:
        if not (0 < self.median_s < math.inf and 0 <= self.sigma < math.inf):
            raise ValueError(
                f"{self} needs median_s above 0 and sigma of 0 or more; for no delay say latency_s=0.0"
            )

    def draw(self, rng: random.Random) -> float:
        """One delay, in seconds."""
        uniform = rng.random
        while True:  # like rng.lognormvariate, but faster: Kinderman and Monahan's ratio of uniforms
            first = uniform()
            second = 1.0 - uniform()
            normal = _RATIO * (first - 0.5) / second
            if normal * normal / 4.0 <= -_log(second):
                return math.exp(_log(self.median_s) + normal * self.sigma)


def draw(delay: Delay | float, rng: random.Random) -> float:
    """A delay in seconds, from a number or a distribution."""
    return delay if isinstance(delay, (int, float)) else delay.draw(rng)


def check_probabilities(**values: float) -> None:
    """Raise ValueError for what is not a probability."""
    for name, value in values.items():
        if not 0 <= value <= 1:
            raise ValueError(f"{name}={value!r} is a probability: give 0.0 to 1.0")


def check_delays(**values: Delay | float) -> None:
    """Raise ValueError for numbers that are not a delay."""
    for name, value in values.items():
        if isinstance(value, (int, float)) and not 0 <= value < math.inf:
            raise ValueError(f"{name}={value!r} must be seconds, 0 or more")


@dataclasses.dataclass(frozen=True, slots=True)
class Conditions:
    """The properties of one direction between two hosts.

    Attributes:
        latency_s: of a trip: a number, or a distribution such as `Latency(0.020, sigma=0.3)`.
        bandwidth_bytes_s: bytes per second, for all traffic in this direction; None for no limit.
        loss: the probability that one segment of a link, or one datagram, is lost. A link sends it again later; resets
            are never lost.
        duplicate: the probability that a datagram arrives twice.
        reorder_s: a random additional delay of each datagram, up to this number of seconds.
        segment_bytes: the most bytes in one segment of a link; with small segments partial reads are common.

    Raises:
        ValueError: a value is out of its range.
    """

    latency_s: Delay | float = Latency(0.0005)
    bandwidth_bytes_s: float | None = None
    loss: float = 0.0
    duplicate: float = 0.0
    reorder_s: float = 0.0
    segment_bytes: int = 65_536

    def __post_init__(self) -> None:
        check_probabilities(loss=self.loss, duplicate=self.duplicate)
        check_delays(latency_s=self.latency_s, reorder_s=self.reorder_s)
        if self.bandwidth_bytes_s is not None and not self.bandwidth_bytes_s > 0:
            raise ValueError(
                f"bandwidth_bytes_s={self.bandwidth_bytes_s!r} must be above 0, or None for no limit"
            )
        if not 1 <= self.segment_bytes <= 65_536:
            raise ValueError(f"segment_bytes={self.segment_bytes!r} must be 1 to 65536")

    def draw_latency(self, rng: random.Random) -> float:
        """The delay of one trip, in seconds."""
        return draw(self.latency_s, rng)


LOOPBACK = Conditions(latency_s=0.000_02)
"""From a host to itself, which no partition affects."""
