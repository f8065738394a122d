"""The workload of each seed: a server's limits, its one-way methods, and the bursts that it receives.

The order of the random draws defines the workloads. If you change it, every seed gets a different one.
"""

import dataclasses
import math
import random
from dataclasses import dataclass

import rpcfw

_DEFAULT_THREADS = rpcfw.Limits().threads
_DEFAULT_STREAMS = rpcfw.ConnectionLimits().max_streams
_DEFAULT_TIMEOUT_S = 10.0
_MIN_DURATION_S = 0.001
_MAX_DURATION_S = 3
_MAX_CALLS = 3000
_MAX_WORK_S = 120.0
"""A burst is at most about this much work for the workers that it may use."""


@dataclass(frozen=True)
class Method:
    """A one-way method. Its duration varies by the fraction `jitter`. A `timeout_s` of None means the default."""

    name: str
    is_sync: bool
    duration_s: float
    jitter: float
    timeout_s: float | None


@dataclass(frozen=True)
class Limiter:
    """The arguments of a `ConcurrencyLimit`, and the methods that share it."""

    methods: tuple[str, ...]
    max_running: int
    queue: int
    max_wait_s: float


@dataclass(frozen=True)
class Burst:
    """Calls that a connection sends without waiting, after a pause. Several methods take turns."""

    connection: int
    pause_s: float
    methods: tuple[str, ...]
    calls: int


@dataclass(frozen=True)
class Workload:
    """A server and its traffic. Beside the bursts, another connection makes an ordinary call every second."""

    seed: int
    threads: int
    max_streams: int
    methods: tuple[Method, ...]
    limiter: Limiter | None
    bursts: tuple[Burst, ...]
    is_ordinary_sync: bool


def new_workload(seed: int) -> Workload:
    """Return the workload of a seed.

    An even seed combines everything freely, so a limiter and a backlog rarely interact. An odd seed is contended:
    it begins with a sync burst that fits into its limiter, and then exceeds `max_streams` with another sync method.
    """
    return _Generator(seed).generate()


class _Generator:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._rng = random.Random(seed)
        self._is_contended = seed % 2 == 1
        self._threads = self._rng.choice([_DEFAULT_THREADS, _DEFAULT_THREADS, 8, 4])
        self._max_streams = self._rng.choice([_DEFAULT_STREAMS, 200, 40])
        self._connections = self._rng.choice([1, 1, 2, 3])
        counts = [2, 2, 3] if self._is_contended else [1, 2, 2, 3, 3]
        self._names = ("a", "b", "c")[: self._rng.choice(counts)]
        self._methods = [self._new_method(name) for name in self._names]
        self._limiter: Limiter | None = None
        self._bursts: list[Burst] = []

    def generate(self) -> Workload:
        if self._is_contended:
            self._add_contended_bursts()
        elif self._rng.random() < 0.6:
            self._limiter = self._new_limiter(queues=[100, 1000, 10_000, 10_000], max_waits_s=[1, 30, 600])
        self._add_free_bursts()
        return Workload(
            seed=self._seed,
            threads=self._threads,
            max_streams=self._max_streams,
            methods=tuple(self._methods),
            limiter=self._limiter,
            bursts=tuple(self._bursts),
            is_ordinary_sync=self._rng.random() < 0.7,
        )

    def _new_method(self, name: str) -> Method:
        must_be_sync = self._is_contended and name != "c"
        is_sync = must_be_sync or self._rng.random() < 0.8
        duration_s = round(self._log_uniform(_MIN_DURATION_S, _MAX_DURATION_S), 3)
        default_share = 0.7 if duration_s < 0.2 else 0.3  # a slow method more often has a longer timeout
        timeout_s = None
        if self._rng.random() >= default_share:
            timeout_s = self._rng.choice([60, 600, 600])
        jitter = self._rng.choice([0, 0.3])
        return Method(name, is_sync, duration_s, jitter, timeout_s)

    def _new_limiter(self, queues: list[int], max_waits_s: list[float]) -> Limiter:
        """Return a limiter for the first method, or one that all one-way methods share."""
        first = self._names[:1]
        return Limiter(
            methods=self._rng.choice([first, first, self._names]),
            max_running=self._rng.choice([1, 2, 4, 8]),
            queue=self._rng.choice(queues),
            max_wait_s=self._rng.choice(max_waits_s),
        )

    def _add_contended_bursts(self) -> None:
        limited, other = self._methods[:2]
        self._limiter = self._new_limiter(
            queues=[self._max_streams, 10_000, 10_000], max_waits_s=[30, 600, 600]
        )
        calls = int(self._max_streams * self._rng.uniform(0.5, 1))
        timeout_s = limited.timeout_s or _DEFAULT_TIMEOUT_S
        # A limiter lets a call wait for half of its timeout.
        longest_wait_s = min(self._limiter.max_wait_s, timeout_s / 2, _MAX_WORK_S)
        duration_s = self._rng.uniform(0.1, 0.8) * longest_wait_s * self._workers_for(limited) / calls
        duration_s = min(max(duration_s, _MIN_DURATION_S), _MAX_DURATION_S)
        self._methods[0] = dataclasses.replace(limited, duration_s=round(duration_s, 3))
        self._bursts.append(Burst(connection=0, pause_s=0, methods=(limited.name,), calls=calls))
        self._add_burst(0, [other], min_calls=self._max_streams - calls + 10)

    def _add_free_bursts(self) -> None:
        """Add a burst for each method that has none, and enough others to use every connection."""
        used_connections = 1 if self._is_contended else 0
        single_methods = [[method] for method in self._methods]
        groups = single_methods[len(self._bursts) :]
        idle_connections = self._connections - used_connections - len(groups)
        extra = max(idle_connections, self._rng.randrange(2))
        groups += [self._rng.choice([self._methods, *single_methods]) for _ in range(extra)]
        self._rng.shuffle(groups)
        for index, group in enumerate(groups, start=used_connections):
            is_large = self._max_streams == _DEFAULT_STREAMS and self._rng.random() < 0.5
            min_calls = 1000 if is_large else 10
            self._add_burst(index % self._connections, group, min_calls)

    def _add_burst(self, connection: int, group: list[Method], min_calls: int) -> None:
        max_calls = min(_MAX_WORK_S * self._workers_for(method) / method.duration_s for method in group)
        calls = int(min(self._log_uniform(min_calls, _MAX_CALLS), max_calls))
        pause_s = self._rng.choice([0, 0, 0, 0, 0.1, 2])
        names = tuple(method.name for method in group)
        self._bursts.append(Burst(connection, pause_s, names, calls))

    def _workers_for(self, method: Method) -> int:
        workers = self._threads if method.is_sync else self._max_streams
        if self._limiter and method.name in self._limiter.methods:
            return min(workers, self._limiter.max_running)
        return workers

    def _log_uniform(self, low: float, high: float) -> float:
        """Return a number for which every order of magnitude is equally likely."""
        return math.exp(self._rng.uniform(math.log(low), math.log(high)))
