"""The phi accrual failure detector, which detects failures sooner when heartbeats have been regular.

See Hayashibara, Defago, Yared and Katayama, "The phi accrual failure detector" (2004). The acceptable pause and the
minimum deviation come from Akka. With a threshold of 8 and normally distributed intervals, a healthy node is suspected
once in 10**8 heartbeats. The tail of the distribution is computed exactly, because the usual approximation is off by a
factor of ten at phi 8.
"""

import math
from collections import deque
from statistics import NormalDist

_BELOW_ONE = math.nextafter(1.0, 0.0)
_LN_10 = math.log(10.0)
_FAR = 35.0
"""Number of standard deviations above which the tail probability is approximated to avoid float underflow."""
_MAX_THRESHOLD = 300.0
"""Maximum phi threshold. It corresponds to a probability of 10**-300, which is close to the smallest float."""


class PhiAccrual:
    """A failure detector that adapts to the observed intervals between heartbeats.

    The suspicion level is phi divided by `threshold`. Report only periodic heartbeats, because the detector learns
    their intervals. An interval that reaches the threshold is treated as an outage and is excluded from the statistics.

    Args:
        interval_s: The initial estimate of the time between heartbeats, in seconds.
        threshold: The phi value at which the node is considered down, from 1 to 300. Cassandra and Akka use 8.
        window: The number of intervals to keep. Must be at least 2.
        min_std_s: The minimum standard deviation, which allows for delays in a busy event loop.
        acceptable_pause_s: How late a heartbeat can be without raising suspicion.

    Example:
        ```python
        detector = PhiAccrual(interval_s=1.0)
        detector.heartbeat(now=10.0)
        detector.suspicion(now=30.0) >= 1  # True
        ```
    """

    __slots__ = (
        "_deadline",
        "_expected_s",
        "_heard_at",
        "_intervals",
        "_intervals_since_recompute",
        "_mean_s",
        "_min_std_s",
        "_pause_s",
        "_squares",
        "_std_s",
        "_sum",
        "_threshold",
        "_threshold_in_stds",
    )

    def __init__(
        self,
        interval_s: float,
        *,
        threshold: float = 8.0,
        window: int = 200,
        min_std_s: float = 0.1,
        acceptable_pause_s: float = 3.0,
    ) -> None:
        if not 0 < interval_s < math.inf:
            raise ValueError(f"interval_s must be a positive, finite number, got {interval_s!r}")
        if not 1 <= threshold <= _MAX_THRESHOLD:
            raise ValueError(f"threshold must be between 1 and {_MAX_THRESHOLD:.0f}, got {threshold!r}")
        if window < 2:
            raise ValueError(f"window must be at least 2, got {window!r}")
        if not 0 < min_std_s < math.inf:
            raise ValueError(f"min_std_s must be a positive, finite number, got {min_std_s!r}")
        if not 0 <= acceptable_pause_s < math.inf:
            raise ValueError(
                f"acceptable_pause_s must be a finite, non-negative number, got {acceptable_pause_s!r}"
            )
        self._threshold = threshold
        self._threshold_in_stds = -NormalDist().inv_cdf(10.0**-threshold)
        self._min_std_s = min_std_s
        self._pause_s = acceptable_pause_s
        self._expected_s = interval_s
        self._heard_at = -math.inf
        self._deadline = math.inf
        # Start with Akka's initial estimate: the expected interval plus and minus 25%.
        self._intervals = deque((interval_s * 0.75, interval_s * 1.25), maxlen=window)
        self._sum = self._squares = 0.0  # sums over the differences from the expected interval
        self._intervals_since_recompute = 0
        self._mean_s = self._std_s = 0.0
        self._recompute_sums()
        self._update_mean_and_std()

    def heartbeat(self, now: float) -> None:
        """Record a heartbeat received at `now`."""
        if now <= self._heard_at:
            return
        # The first heartbeat has no interval (the deadline is infinite), and one after the deadline ends an outage.
        if now < self._deadline < math.inf:
            self._learn(now - self._heard_at)
        self._heard_at = now
        self._deadline = now + self._mean_s + self._pause_s + self._threshold_in_stds * self._std_s

    def suspicion(self, now: float) -> float:
        """Return the suspicion level, `phi / threshold`. The node is considered down if the level is 1 or more."""
        if self._deadline == math.inf or now <= self._heard_at:
            return 0.0
        share = self.phi(now) / self._threshold
        # Compare with the deadline, because rounding could push the result above or below 1.
        return max(1.0, share) if now >= self._deadline else min(_BELOW_ONE, share)

    def deadline(self) -> float:
        """Return the time at which the node will be considered down if no further heartbeat arrives."""
        return self._deadline

    def phi(self, now: float) -> float:
        """Return the phi value, which measures how likely it is that the node has failed.

        Phi is `-log10(p)`, where `p` is the probability that a healthy node's next heartbeat arrives later than `now`.
        Returns 0 before the first heartbeat.
        """
        if self._deadline == math.inf or now <= self._heard_at:
            return 0.0
        return _phi_of((now - self._heard_at - self._mean_s - self._pause_s) / self._std_s)

    def _learn(self, interval_s: float) -> None:
        intervals = self._intervals
        self._intervals_since_recompute += 1
        if self._intervals_since_recompute >= (intervals.maxlen or 0):
            intervals.append(interval_s)
            self._recompute_sums()
        else:
            if len(intervals) == intervals.maxlen:
                gone = intervals[0] - self._expected_s
                self._sum -= gone
                self._squares -= gone * gone
            intervals.append(interval_s)
            new = interval_s - self._expected_s
            self._sum += new
            self._squares += new * new
        self._update_mean_and_std()

    def _recompute_sums(self) -> None:
        """Recompute the running sums of the heartbeat intervals, so that rounding errors do not accumulate."""
        differences = [interval_s - self._expected_s for interval_s in self._intervals]
        self._sum = math.fsum(differences)
        self._squares = math.fsum(difference * difference for difference in differences)
        self._intervals_since_recompute = 0

    def _update_mean_and_std(self) -> None:
        count = len(self._intervals)
        mean = self._sum / count
        self._mean_s = self._expected_s + mean
        self._std_s = max(self._min_std_s, math.sqrt(max(0.0, self._squares / count - mean * mean)))


def _phi_of(y: float) -> float:
    """Return -log10 of the normal distribution's tail probability beyond `y` standard deviations."""
    if y < _FAR:
        return 0.0 - math.log10(math.erfc(y / math.sqrt(2)) / 2)  # a unary minus could give -0.0
    z = 1.0 / (y * y)
    # Use the asymptotic series, which is accurate this far into the tail.
    return (
        y * y / 2 + math.log(y * math.sqrt(2 * math.pi)) - math.log1p(z * (-1 + z * (3 - 15 * z)))
    ) / _LN_10
