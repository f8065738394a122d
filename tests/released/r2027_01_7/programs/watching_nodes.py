"""Failure detectors, ejection and circuit breakers: by themselves, and a program's own in a client."""

import asyncio
import math
import random

from greeting import Greeter

import rpcfw
from rpcfw.breaker import (
    FAILURE_CODES,
    AdaptiveThrottle,
    Breaker,
    ConsecutiveFailures,
    FailureClassifier,
    FailureRatio,
    Listener,
    Recovery,
    State,
    failure_codes,
    is_failure,
    is_failure_or_overload,
)
from rpcfw.detector import EjectionDecision, FailureDetector, HeartbeatTimeout, Outlier, OutlierRules, PhiAccrual

RNG = random.Random(1)


class Patient:
    """A detector that gives up after a minute."""

    def __init__(self) -> None:
        self.last = math.nan

    def heartbeat(self, now: float) -> None:
        self.last = now

    def suspicion(self, now: float) -> float:
        return 0.0 if math.isnan(self.last) else (now - self.last) / 60

    def deadline(self) -> float:
        return math.inf if math.isnan(self.last) else self.last + 60


class Tally:
    """A breaker that refuses nothing and counts."""

    def __init__(self) -> None:
        self.entered = self.left = 0
        made.append(self)

    def state(self, now: float) -> State:
        return State.CLOSED

    def permits(self, now: float) -> bool:
        return True

    def enter(self, now: float) -> int:
        self.entered += 1
        return self.entered

    def leave(self, now: float, ticket: int, failed: bool | None) -> None:
        assert ticket == self.entered
        self.left += 1

    def retry_at(self, now: float) -> float:
        return now

    def on_change(self, listener: Listener | None) -> None:
        pass


made: list[Tally] = []


def detectors() -> None:
    phi = PhiAccrual(3.0, threshold=8.0, window=200, min_std_s=0.1, acceptable_pause_s=3.0)
    for detector in (HeartbeatTimeout(interval_s=3.0, max_missed_heartbeats=3), phi, Patient()):
        assert detector.deadline() == math.inf
        for beat in range(10):
            detector.heartbeat(beat * 3.0)
        assert detector.suspicion(27.0) == 0 or detector is phi
        assert detector.suspicion(detector.deadline() + 1) >= 1
    assert HeartbeatTimeout(3.0, 3).deadline() == math.inf
    assert phi.phi(1000.0) > 8


def ejection() -> None:
    rules = OutlierRules(
        consecutive=5,
        interval_s=10.0,
        ejection_s=30.0,
        max_ejection_s=300.0,
        max_ejected=0.5,
        success_rate_stdev=1.9,
        success_rate_margin=0.05,
        min_hosts=5,
        min_requests=100,
        slow_factor=None,
        slow_least_s=0.01,
        panic=0.5,
    )
    assert (
        rules == OutlierRules() == OutlierRules(5, 10.0, 30.0, 300.0, 0.5, 1.9, 0.05, 5, 100, None, 0.01, 0.5)
    )
    outlier = Outlier(rules)
    for name in ("a", "b", "c"):
        outlier.add(name)
        outlier.succeeded(name, 1.0, 0.01, calls=1)
    judged = [outlier.failed("a", 2.0) for _ in range(5)][-1]
    assert isinstance(judged, EjectionDecision)
    assert (judged.node_id, judged.ejected, judged.until) == ("a", True, 32.0)
    assert "5" in judged.why
    assert outlier.is_ejected("a", 3.0)
    assert set(outlier.ejected(3.0)) == {"a"}
    assert not outlier.panicking(3, 2)
    assert outlier.next_look() <= 32.0
    assert [judgement.ejected for judgement in outlier.sweep(33.0)] == [False]
    outlier.forget("a")


def breakers() -> None:
    recovery = Recovery(open_s=5.0, max_open_s=300.0, probes=1, successes_to_close=2, probe_timeout_s=60.0)
    assert recovery == Recovery() == Recovery(5.0, 300.0, 1, 2, 60.0)
    ratio = FailureRatio(0.5, window_s=10.0, last=None, min_calls=5, recovery=recovery, rng=RNG)
    for breaker in (ConsecutiveFailures(5, recovery=recovery, rng=RNG), ratio):
        changes: list[tuple[State, State, str]] = []
        breaker.on_change(lambda old, new, why, changes=changes: changes.append((old, new, why)))
        for _ in range(5):
            breaker.leave(1.0, breaker.enter(1.0), True)
        assert breaker.state(1.0) is State.OPEN
        assert not breaker.permits(1.0)
        assert breaker.enter(1.0) == 0
        assert breaker.retry_at(1.0) > 1.0
        later = breaker.retry_at(1.0) + 0.1
        for _ in range(2):
            breaker.leave(later, breaker.enter(later), False)
        assert breaker.state(later) is State.CLOSED
        assert [new for _, new, _ in changes] == [State.OPEN, State.HALF_OPEN, State.CLOSED]
    adaptive = AdaptiveThrottle(2.0, window_s=3.0, min_requests=20, rng=RNG)
    assert adaptive.refused_share(1.0) == 0
    assert adaptive.permits(1.0)


def judges() -> None:
    def error(code: rpcfw.Code) -> rpcfw.RpcError:
        return rpcfw.RpcError(code, "no", origin=rpcfw.Origin.REMOTE)

    strict: FailureClassifier = failure_codes(rpcfw.Code.ABORTED)
    assert rpcfw.Code.INTERNAL in FAILURE_CODES
    assert is_failure(error(rpcfw.Code.INTERNAL)) is True
    assert is_failure(error(rpcfw.Code.NOT_FOUND)) is False
    assert is_failure(error(rpcfw.Code.RESOURCE_EXHAUSTED)) is None
    assert is_failure_or_overload(error(rpcfw.Code.RESOURCE_EXHAUSTED)) is True
    assert strict(error(rpcfw.Code.ABORTED)) is True


async def in_a_client() -> None:
    detector: type[FailureDetector] = Patient
    breaker: type[Breaker] = Tally
    options = rpcfw.ClusterOptions(detector=detector, breaker=breaker, method_breaker=breaker, attempt_s=5.0)
    async with (
        rpcfw.serve(Greeter("a")) as server,
        rpcfw.connect(server.endpoint, cluster=options) as client,
    ):
        for _ in range(3):
            assert await client.stub(Greeter).where() == "a"
    assert [(tally.entered, tally.left) for tally in made] == [(3, 3), (3, 3)]


async def main() -> None:
    detectors()
    ejection()
    breakers()
    judges()
    await in_a_client()


if __name__ == "__main__":
    asyncio.run(main())
