"""Load test results: latencies, errors and skipped calls. Results from several processes can be merged."""

import dataclasses
from collections.abc import Iterable

from rpcfw._cli.bench.histogram import Histogram
from rpcfw._cli.output import message_of
from rpcfw.errors import RpcError

MAX_ERRORS = 100
"""Maximum number of distinct errors to count separately. Additional errors are grouped under "others"."""
OTHER_ERRORS = "others"


@dataclasses.dataclass(slots=True)
class Failures:
    """Statistics for calls that failed with the same error.

    Attributes:
        example: The error message of one such call.
        total_s: The total duration of the calls.
    """

    count: int = 0
    example: str = ""
    total_s: float = 0.0


@dataclasses.dataclass(slots=True)
class Results:
    """The results of a load test.

    Attributes:
        latencies: Latencies of successful calls, in seconds.
        delays: Seconds between the scheduled and actual start of each call in a fixed-rate test.
        errors: Failures by error code, or by class name for declared errors.
        items: Number of stream items received.
        not_started: Number of scheduled calls skipped because too many were in flight.
        unfinished: Number of calls still running when the test ended.
        elapsed_s: Time until the last call ended.
        cpu_s: CPU time used by the client.
        nodes: Number of calls per server address, if there were several servers.
    """

    latencies: Histogram = dataclasses.field(default_factory=Histogram)
    delays: Histogram = dataclasses.field(default_factory=Histogram)
    errors: dict[str, Failures] = dataclasses.field(default_factory=dict)
    items: int = 0
    not_started: int = 0
    unfinished: int = 0
    elapsed_s: float = 0.0
    cpu_s: float = 0.0
    nodes: dict[str, int] = dataclasses.field(default_factory=dict)

    @property
    def failed(self) -> int:
        """Number of calls that ended in an error."""
        return sum(failures.count for failures in self.errors.values())

    @property
    def calls(self) -> int:
        """Number of completed calls, whether they succeeded or failed."""
        return self.latencies.count + self.failed

    def fail(self, error: Exception, took_s: float) -> None:
        """Record a call that ended in an error."""
        name, message = type(error).__name__, str(error)
        if isinstance(error, RpcError):
            name, message = error.code.name, message_of(error)
        failures = self._failures(name)
        failures.count += 1
        failures.total_s += took_s
        failures.example = failures.example or message

    def merge(self, other: Results) -> None:
        """Merge in the results of another load generator that ran at the same time."""
        self.latencies.merge(other.latencies)
        self.delays.merge(other.delays)
        for name, theirs in other.errors.items():
            failures = self._failures(name)
            failures.count += theirs.count
            failures.total_s += theirs.total_s
            failures.example = failures.example or theirs.example
        self.items += other.items
        self.not_started += other.not_started
        self.unfinished += other.unfinished
        self.elapsed_s = max(self.elapsed_s, other.elapsed_s)
        self.cpu_s += other.cpu_s
        for address, count in other.nodes.items():
            self.nodes[address] = self.nodes.get(address, 0) + count

    def _failures(self, name: str) -> Failures:
        if name not in self.errors and len(self.errors) >= MAX_ERRORS:
            name = OTHER_ERRORS
        return self.errors.setdefault(name, Failures())


def merged(parts: Iterable[Results]) -> Results:
    """Merge the results of several load generator processes."""
    total = Results()
    for part in parts:
        total.merge(part)
    return total
