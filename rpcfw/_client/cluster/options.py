"""The options of a client for several nodes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

from rpcfw._client.cluster.events import EventListener, log_event
from rpcfw._core.checks.argument_aliases import alias_field, resolve_aliases
from rpcfw._core.checks.arguments import (
    check_function,
    check_instance,
    check_maker,
    check_number,
    check_objects,
)
from rpcfw._core.endpoint import Endpoint
from rpcfw.breaker import Breaker, FailureClassifier, is_failure
from rpcfw.detector import FailureDetector, HeartbeatTimeout, OutlierRules
from rpcfw.router import Router

_NUMBERS = (
    "heartbeat_s",
    "max_missed_heartbeats",
    "attempt_s",
    "max_backoff_s",
    "wait_s",
    "stale_node_grace_s",
    "warm_up_s",
)


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterOptions:
    """How nodes are watched and chosen. Times in seconds.

    Attributes:
        routers: narrow the nodes for each call, in this order, before the balancer picks.
        heartbeat_s: the interval between pings of a node; longer where its server permits only fewer.
        max_missed_heartbeats: a node is given up after this number of unanswered heartbeats; see `detector`.
        detector: makes the failure detector of a node; by default `HeartbeatTimeout`, by the two above.
        attempt_s: how long one attempt to connect may take, handshake included.
        max_backoff_s: the longest wait between two such attempts; a node is back at most `attempt_s` and this, with a
            jitter of a fifth, after it can be reached again.
        wait_s: how long a call waits for a node when none can be reached; it fails with UNAVAILABLE then.
        stale_node_grace_s: how long a node that answers its heartbeats stays although the registry lists it no longer.
            A registry that lost its data thus costs no call; a server that leaves says so itself.
        breaker: makes the circuit breaker of a node; None for none.
        method_breaker: makes the circuit breaker of each method of a node; None for none.
        is_failure: whether the error of a call counts as a failure of its node: True, False, or None to ignore it.
        outlier: when nodes whose calls fail or are slow are ejected, and for how long; None for no ejection.
        subset: the number of nodes of a service to connect to, the same ones each time; None for all.
        warm_up_s: the time over which the weight of a server that has just started grows; 0: at once.
        on_event: is told what happens to nodes; by default it is logged.
        redirect_to: whether a server may send calls on, with `Redirect`, to this endpoint, which neither the registry
            nor the caller has named; None for never. Arguments and metadata go there, tokens among them.
    """

    routers: Sequence[Router] = ()
    heartbeat_s: float = 3.0
    max_missed_heartbeats: int = 3
    detector: Callable[[], FailureDetector] | None = None
    attempt_s: float = 1.0
    max_backoff_s: float = 0.75
    wait_s: float = 2.0
    stale_node_grace_s: float = 10.0
    breaker: Callable[[], Breaker] | None = None
    method_breaker: Callable[[], Breaker] | None = None
    is_failure: FailureClassifier = is_failure
    outlier: OutlierRules | None = OutlierRules()  # noqa: RUF009  # it is frozen
    subset: int | None = None
    warm_up_s: float = 0.0
    on_event: EventListener = log_event
    redirect_to: Callable[[Endpoint], bool] | None = None

    # older names
    misses: int = alias_field()
    linger_s: float = alias_field()
    alias_values: tuple[int | float, ...] | None = alias_field()

    def __post_init__(self) -> None:
        resolve_aliases(self, misses="max_missed_heartbeats", linger_s="stale_node_grace_s")
        check_objects(self.routers, "routers", "route", 'PreferZone("eu")')
        for name in _NUMBERS:
            check_number(getattr(self, name), name)
        for name in ("breaker", "method_breaker"):
            if getattr(self, name) is not None:
                check_maker(getattr(self, name), name, "enter", "ConsecutiveFailures")
        if self.detector is not None:
            check_maker(self.detector, "detector", "heartbeat", "lambda: PhiAccrual(3.0)")
        if self.outlier is not None:
            check_instance(self.outlier, "outlier", OutlierRules, "OutlierRules(), or None")
        if self.subset is not None:
            check_number(self.subset, "subset")
        check_function(self.is_failure, "is_failure", "an error", "a function that gives True, False or None")
        if self.redirect_to is not None:
            example = 'lambda endpoint: endpoint.host.endswith(".shop.internal")'
            check_function(self.redirect_to, "redirect_to", "an endpoint", example)
        check_function(self.on_event, "on_event", "an event", "a function, such as a list's append")
        for name in ("heartbeat_s", "attempt_s", "max_backoff_s"):
            if not getattr(self, name) > 0:
                raise ValueError(f"{name}={getattr(self, name)!r} must be more than 0 seconds")
        for name in ("wait_s", "stale_node_grace_s", "warm_up_s"):
            if not getattr(self, name) >= 0:
                raise ValueError(f"{name}={getattr(self, name)!r} must be 0 seconds or more")
        if self.max_missed_heartbeats < 1:
            raise ValueError(f"max_missed_heartbeats={self.max_missed_heartbeats!r} must be at least 1")
        if self.subset is not None and self.subset < 1:
            raise ValueError(f"subset={self.subset!r} must be at least 1, or None for all nodes")

    def new_detector(self, every_s: float | None = None) -> FailureDetector:
        """The failure detector of one node.

        Args:
            every_s: the interval between heartbeats, where the node permits fewer than `heartbeat_s` says.
        """
        if self.detector is not None and every_s is None:
            return self.detector()
        return HeartbeatTimeout(every_s or self.heartbeat_s, self.max_missed_heartbeats)
