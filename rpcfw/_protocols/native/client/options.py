"""The options of a client's connections."""

from __future__ import annotations

import dataclasses

from rpcfw._core.checks.argument_aliases import alias_field, resolve_aliases
from rpcfw._core.checks.arguments import check_instance
from rpcfw._core.checks.options import check_numbers
from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.busy_poller import DEFAULT_TURNS


@dataclasses.dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """How a client keeps its connections. Times in seconds, None for never.

    Attributes:
        handshake_timeout_s: for the server's first answer, after the transport has connected.
        attempt_s: for an attempt to connect as a whole, beside what the transport and the handshake are given.
        keepalive_s: a silent connection is pinged after this time.
        keepalive_timeout_s: it is given up when the ping stays unanswered this long.
        idle_s: a connection without calls is closed after this time.
        max_age_s: a connection is replaced at this age, give or take a tenth; calls in progress end on the old one.
        first_backoff_s: wait after a failed connect; grows by 1.6 up to `max_backoff_s`, with a jitter of a fifth.
        max_backoff_s: the longest wait between two attempts to connect.
        pool_size: connections to each endpoint; one is enough but for very large or TLS traffic.
        max_waiting: calls that wait for their turn on a connection which has as many in progress as the server takes
            (its `max_streams`); further ones fail.
        settings: sizes this client accepts.
        max_memory_bytes: for large messages on their way to this client.
        busy_poll_turns: how many turns of the loop a reply is looked out for before the loop sleeps, where that pays; a
            turn takes some 1.5 microseconds. 0: sleep at once.
    """

    handshake_timeout_s: float = 5.0
    attempt_s: float | None = None
    keepalive_s: float | None = 15.0
    keepalive_timeout_s: float = 5.0
    idle_s: float | None = 300.0
    max_age_s: float | None = None
    first_backoff_s: float = 0.1
    max_backoff_s: float = 10.0
    pool_size: int = 1
    settings: ConnectionLimits = dataclasses.field(default_factory=ConnectionLimits)
    max_memory_bytes: int = 512 * 1024 * 1024
    busy_poll_turns: int = DEFAULT_TURNS
    max_waiting: int = 65_536

    # older names
    spin_turns: int = alias_field()
    alias_values: tuple[int | float, ...] | None = alias_field()

    def __post_init__(self) -> None:
        resolve_aliases(self, spin_turns="busy_poll_turns")
        check_numbers(self, ConnectionOptions)
        if not self.pool_size:
            raise ValueError("pool_size=0 must be 1 or more")
        check_instance(self.settings, "settings", ConnectionLimits, "ConnectionLimits(...)")
