"""Network conditions between two simulated hosts: latency, bandwidth, loss, duplication and reordering.

`Medium` applies them. Latencies measured in data centres and on the internet are roughly log-normal.
"""

import dataclasses
import math
import random
from typing import Protocol

_log = math.log
# The constant of the ratio-of-uniforms method in `Latency.draw`. It equals `random.NV_MAGICCONST`.
_RATIO = 4 * math.exp(-0.5) / math.sqrt(2.0)


class Delay(Protocol):
    """A distribution of delays."""

    def draw(self, rng: random.Random) -> float:
        """Return a random, non-negative delay in seconds."""
        ...


@dataclasses.dataclass(frozen=True, slots=True)
class Latency:
    """A log-normal latency distribution.

    Attributes:
        median_s: the median latency in seconds.
        sigma: the spread. About two thirds of the samples are within a factor of `e ** sigma` of the median.

    Raises:
        ValueError: if `median_s` is not positive and finite, or `sigma` is negative.
    """

    median_s: float
    sigma: float = 0.25

    def __post_init__(self) -> None:
        if not (0 < self.median_s < math.inf and 0 <= self.sigma < math.inf):
            raise ValueError(
                "median_s must be a finite, positive number and sigma must be a finite, non-negative number, got "
                f"{self}; use `latency_s=0.0` for no delay"
            )

    def draw(self, rng: random.Random) -> float:
        """Return a random latency in seconds."""
        uniform = rng.random
        while True:  # like rng.lognormvariate, but faster: Kinderman and Monahan's ratio of uniforms
            first = uniform()
            second = 1.0 - uniform()
            normal = _RATIO * (first - 0.5) / second
            if normal * normal / 4.0 <= -_log(second):
                return math.exp(_log(self.median_s) + normal * self.sigma)


def draw(delay: Delay | float, rng: random.Random) -> float:
    """Return a delay in seconds from a constant or a distribution."""
    return delay if isinstance(delay, (int, float)) else delay.draw(rng)


def check_probabilities(**values: float) -> None:
    """Raise `ValueError` if a value is not between 0 and 1."""
    for name, value in values.items():
        if not 0 <= value <= 1:
            raise ValueError(f"{name} must be a probability between 0.0 and 1.0, got {value!r}")


def check_delays(**values: Delay | float) -> None:
    """Raise `ValueError` if a delay is negative or not finite."""
    for name, value in values.items():
        if isinstance(value, (int, float)) and not 0 <= value < math.inf:
            raise ValueError(f"{name} must be a finite, non-negative number of seconds, got {value!r}")


@dataclasses.dataclass(frozen=True, slots=True)
class Conditions:
    """The network conditions in one direction between two simulated hosts.

    Attributes:
        latency_s: the one-way latency, as a number or a distribution such as `Latency(0.020, sigma=0.3)`.
        bandwidth_bytes_s: the bytes per second shared by all traffic in this direction, or None for no limit.
        loss: the probability that a TCP segment or a datagram is lost. TCP retransmits lost segments, and resets are
            never lost.
        duplicate: the probability that a datagram arrives twice.
        reorder_s: the maximum random extra delay of a datagram, in seconds.
        segment_bytes: the maximum size of a TCP segment. Small segments make partial reads common.

    Raises:
        ValueError: if a value is out of range.

    Example:
        ```python
        simulate(scenario, conditions=Conditions(latency_s=Latency(0.020), loss=0.01))
        ```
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
                f"bandwidth_bytes_s must be a positive number or None, got {self.bandwidth_bytes_s!r}"
            )
        if not 1 <= self.segment_bytes <= 65_536:
            raise ValueError(f"segment_bytes must be between 1 and 65536, got {self.segment_bytes!r}")

    def draw_latency(self, rng: random.Random) -> float:
        """Return a random one-way latency in seconds."""
        return draw(self.latency_s, rng)


LOOPBACK = Conditions(latency_s=0.000_02)
"""The network conditions for loopback traffic, which is not affected by partitions."""
