"""A concurrency limit that adapts to the server's capacity.

It uses two signals: latency relative to the no-load latency (see `limiter.gradient`), and event loop lag. The lag
detects CPU-bound handlers, whose latency does not rise because they run one at a time.
"""

import asyncio
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_instance, check_number
from rpcfw._core.failures.public import with_advice
from rpcfw._core.interface import CallKind
from rpcfw.errors import Code, RpcError
from rpcfw.limiter import Concurrency
from rpcfw.limiter.gradient import Gradient
from rpcfw.limiter.lag import LagMeter
from rpcfw.limiter.priority import Priority, priority_of
from rpcfw.limiter.refusal import has_run_out, refusal
from rpcfw.limiter.turns import Turns

_OFFLOAD_ADVICE = "move CPU-bound handlers to a thread with @rpcfw.method(offload='thread')"
_OVERLOAD_CODES = (Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED)
"""Error codes that indicate overload, in this server or in a downstream service."""
_LAG_TOLERANCE = (2.0, 1.0, 0.5)
"""The maximum event loop lag for critical, normal and sheddable calls, as multiples of `max_lag_s`."""
_TARGET_SHARE, _INTERVAL_SHARE = 0.1, 0.5
"""The settings of `Turns`, which applies the stricter threshold of `AdaptiveLimit`, as fractions of `max_lag_s`.

Once the loop has been busy for the interval, calls that have waited longer than the target are rejected.
"""
_NORMAL, _UNARY = Priority.NORMAL, CallKind.UNARY


class AdaptiveLimit:
    """Middleware that adjusts a concurrency limit based on latency and event loop lag.

    All methods share one limit, but each method's latency is compared with its own no-load latency. Calls over the
    limit are rejected with `RESOURCE_EXHAUSTED` and `executed=False`. Sheddable calls may use 80% of the limit. Once a
    critical call has been seen, normal calls may use 90%.

    Calls are also rejected while the event loop lags by more than `max_lag_s`. This threshold is halved for sheddable
    calls and doubled for critical calls.

    A stricter threshold applies once the event loop has been continuously busy for half of `max_lag_s`. A call is then
    rejected if it starts more than a tenth of `max_lag_s` after the current loop iteration began. As a result, short
    bursts are queued and sustained overload is rejected. Note that a CPU-heavy call can delay a fast call enough for it
    to be rejected.

    Streaming calls can be rejected when they start, but do not count towards the limit afterwards. Use
    `ConcurrencyLimit` to limit them.

    Args:
        gradient: The algorithm that computes the limit. Defaults to `Gradient()`.
        lag: The meter for event loop lag. The default meter runs while there are calls. If you pass your own, you must
            start it.
        max_lag_s: The maximum event loop lag in seconds. Pass `None` on a client, where the lag is unrelated to the
            server's load.

    Example:
        ```python
        rpcfw.serve(Shop(), middleware=[AdaptiveLimit()])
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(
        self,
        gradient: Gradient | None = None,
        *,
        lag: LagMeter | None = None,
        max_lag_s: float | None = 0.1,
    ) -> None:
        if gradient is not None:
            example = "AdaptiveLimit(Gradient(max_limit=200)), or ConcurrencyLimit(200) for a fixed limit"
            check_instance(gradient, "gradient", Gradient, example)
        if lag is not None:
            check_instance(lag, "lag", LagMeter, "LagMeter()")
        if max_lag_s is not None:
            check_number(max_lag_s, "max_lag_s")
        if max_lag_s is not None and not max_lag_s > 0:
            raise ValueError(f"max_lag_s must be a positive number or None, got {max_lag_s!r}")
        self._gradient = gradient or Gradient()
        self._slots = Concurrency(self._gradient.limit)
        self._lag = lag if lag is not None else LagMeter()
        self._owns_lag = lag is None and max_lag_s is not None
        self._max_lag_s = max_lag_s
        self._turns: Turns | None = None
        if max_lag_s is not None:
            self._turns = Turns(max_lag_s * _TARGET_SHARE, max_lag_s * _INTERVAL_SHARE)

    @property
    def limit(self) -> int:
        """The current concurrency limit."""
        return self._slots.limit

    @property
    def running(self) -> int:
        """Number of calls in progress."""
        return self._slots.running

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler. All handlers wrapped by this instance share one limit."""
        slots, lag, owns_lag, max_lag_s = self._slots, self._lag, self._owns_lag, self._max_lag_s
        turns = self._turns

        async def limited(call: Call) -> Any:
            loop = asyncio.get_running_loop()
            now = loop.time()
            priority = priority_of(call) if call.metadata_bytes else _NORMAL
            if owns_lag:
                lag.touch()
            if max_lag_s is not None and now - lag.due_at > max_lag_s * _LAG_TOLERANCE[priority]:
                raise self._lag_error(call, now)
            if turns is not None and not turns.enter(loop, now, _LAG_TOLERANCE[priority]):
                raise self._busy_error(call, turns.late_s(now))
            if not slots.enter(priority):
                raise self._limit_error(call, priority)
            if call.method.kind is not _UNARY:
                slots.leave()
                return await handler(call)
            try:
                result = await handler(call)
            except BaseException as error:
                if _is_overload(call, now, error):
                    self._sample(call, now, dropped=True)
                slots.leave()
                raise
            self._sample(call, now)
            slots.leave()
            return result

        return limited

    def _sample(self, call: Call, began_at: float, *, dropped: bool = False) -> None:
        gradient, slots, now = self._gradient, self._slots, asyncio.get_running_loop().time()
        gradient.sample(
            now,
            now - began_at,
            slots.running,
            dropped=dropped,
            lag_s=self._lag.lag_s,
            kind=call.method.path,
        )
        limit = gradient.limit
        if limit != slots.limit:
            slots.limit = limit

    def _lag_error(self, call: Call, now: float) -> RpcError:
        lag_s = self._lag.overdue_s(now)
        error = refusal(call, f"the event loop is lagging by {lag_s:.3g} s; retry later or on another server")
        return with_advice(error, f"the limit is max_lag_s={self._max_lag_s:g}, so {_OFFLOAD_ADVICE}")

    def _busy_error(self, call: Call, late_s: float) -> RpcError:
        why = f"the event loop is overloaded and this call has waited for {late_s:.3g} s"
        error = refusal(call, f"{why}; retry later or on another server")
        return with_advice(error, _OFFLOAD_ADVICE, separator=", or ")

    def _limit_error(self, call: Call, priority: Priority) -> RpcError:
        slots = self._slots
        share = f" ({slots.ceiling(priority):,} for {priority.name.lower()} calls)"
        return refusal(
            call,
            f"too many concurrent calls: {slots.running:,} are in progress and the adaptive limit is {slots.limit:,}"
            f"{share if slots.ceiling(priority) < slots.limit else ''}; "
            "retry later or on another server",
        )


def _is_overload(call: Call, began_at: float, error: BaseException) -> bool:
    """Return whether a failure indicates overload, based on its error code or an expired deadline."""
    if isinstance(error, RpcError):
        return error.code in _OVERLOAD_CODES
    return isinstance(error, asyncio.CancelledError) and has_run_out(
        call, began_at, asyncio.get_running_loop().time()
    )
