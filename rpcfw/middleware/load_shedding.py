"""LoadShedding: refuses calls that cannot end before their deadline, so that others can.

After the deadline-aware shedding of Google's "Site Reliability Engineering" (chapter 22, "Addressing Cascading
Failures": work for a caller who has given up is worse than none).
"""

from __future__ import annotations

import asyncio
import math
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.interface import CallKind
from rpcfw.limiter.durations import Durations
from rpcfw.limiter.refusal import has_run_out, refusal

_UNARY, _FOREVER = CallKind.UNARY, math.inf
_PROBE_EVERY = 100
_PROBE_S = 1.0
_CUT_OFF = 1.25
"""A call that was cut off would have taken longer: its time counts this many times."""


class LoadShedding:
    """Middleware that refuses a call if its deadline leaves less than the median duration of its method's recent calls.

    The duration is that of all that this wraps: before a `ConcurrencyLimit` it includes the wait for a slot. A call
    that is cut off at its deadline counts as well. Calls are refused once 20 calls of the last minute are known. One
    call in a hundred passes as a probe, and at least one a second; if it ends in time, the measurement begins anew.

    Refused calls fail with RESOURCE_EXHAUSTED and ``executed=False``, so that `Retry` may find a faster server. Calls
    with streams or without a deadline always pass.
    """

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler; each has measurements of its own."""
        expectations: dict[str, _Expectation] = {}

        async def shed(call: Call) -> Any:
            if call.method.kind is not _UNARY or call.deadline == _FOREVER:
                return await handler(call)
            path = call.method.path
            expectation = expectations.get(path)
            if expectation is None:
                expectation = expectations[path] = _Expectation()
            loop = asyncio.get_running_loop()
            began_at, durations = loop.time(), expectation.durations
            expected_s, remaining_s = durations.expected_s(began_at), call.deadline - began_at
            probe = remaining_s < expected_s
            if probe and not expectation.lets_pass(began_at):
                raise refusal(
                    call,
                    f"{max(0.0, remaining_s):.3g} s are left of its time, and half of these calls took "
                    f"{expected_s:.3g} s or more of late; give it more time, or try another server",
                )
            try:
                result = await handler(call)
            except BaseException:
                now = loop.time()
                if has_run_out(call, began_at, now):
                    durations.add(now, (now - began_at) * _CUT_OFF)
                raise
            now = loop.time()
            if probe and now < call.deadline:
                durations.forget()
            durations.add(now, now - began_at)
            return result

        return shed


Shed = LoadShedding  # the older name


class _Expectation:
    """The durations of one method, and which calls pass as probes."""

    __slots__ = ("_passed_at", "_refused", "durations")

    def __init__(self) -> None:
        self.durations = Durations()
        self._refused = 0
        self._passed_at = -math.inf

    def lets_pass(self, now: float) -> bool:
        if self._refused + 1 >= _PROBE_EVERY or now - self._passed_at >= _PROBE_S:
            self._refused, self._passed_at = 0, now
            return True
        self._refused += 1
        return False
