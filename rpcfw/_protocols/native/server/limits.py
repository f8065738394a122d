"""The limits of a server."""

from __future__ import annotations

import dataclasses
import sys

from rpcfw._core.checks.argument_aliases import alias_field, resolve_aliases
from rpcfw._core.checks.arguments import check_instance
from rpcfw._core.checks.options import check_numbers
from rpcfw._core.limits import ConnectionLimits
from rpcfw._protocols.native.busy_poller import DEFAULT_TURNS


@dataclasses.dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a server. What is over one is refused, with the reason. Times in seconds, None for never.

    Attributes:
        max_connections: clients connected at a time; fewer where the process may not open as many files (ulimit -n).
        max_running: handlers running at a time, counted until they have really ended.
        max_memory_bytes: for large messages, arriving or being handled.
        threads: for methods that block (``offload="thread"``).
        processes: for methods that compute (``offload="process"``).
        handshake_timeout_s: a connection that has not said HELLO by then is closed.
        stall_s: a connection is closed when a large message on it has stalled for this long.
        keepalive_s: a silent client is pinged after this time,
        keepalive_timeout_s: and given up when the ping stays unanswered this long.
        min_ping_interval_s: a client that pings more often is sent away.
        idle_s: a connection without calls is closed after this time.
        max_age_s: a connection is asked to reconnect at this age, so that load spreads after a deployment.
        block_threshold_s: a loop turn longer than this is reported with the method and the stack.
        busy_poll_turns: how many turns of the loop the next call is looked out for before the loop sleeps, where that
            pays; a turn takes some 1.5 microseconds. 0: sleep at once.
        connection: limits of each connection: frames, messages, metadata, calls, stream windows.
    """

    max_connections: int = 10_000
    max_running: int = 10_000
    max_memory_bytes: int = 512 * 1024 * 1024
    threads: int = 32
    processes: int = 2
    handshake_timeout_s: float = 5.0
    stall_s: float = 30.0
    keepalive_s: float | None = 60.0
    keepalive_timeout_s: float = 20.0
    min_ping_interval_s: float = 1.0
    idle_s: float | None = 600.0
    max_age_s: float | None = None
    block_threshold_s: float | None = 0.5
    busy_poll_turns: int = DEFAULT_TURNS
    connection: ConnectionLimits = dataclasses.field(default_factory=ConnectionLimits)

    # older names
    spin_turns: int = alias_field()
    alias_values: tuple[int | float, ...] | None = alias_field()

    def __post_init__(self) -> None:
        resolve_aliases(self, spin_turns="busy_poll_turns")
        # None leaves the size of a pool to its executor.
        check_numbers(
            self, Limits, max_connections=sys.maxsize, min_ping_interval_s=0.0, threads=None, processes=None
        )
        check_instance(self.connection, "connection", ConnectionLimits, "ConnectionLimits(...)")
