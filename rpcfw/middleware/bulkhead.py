"""Per-service concurrency limits, which prevent one service from using all of a server's capacity."""

import math
from collections.abc import Mapping
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.arguments import check_mapping, check_number
from rpcfw._core.failures.public import with_advice
from rpcfw._core.items import WatchedItems, through
from rpcfw.health import WATCH
from rpcfw.limiter.concurrency import Concurrency
from rpcfw.limiter.priority import Priority, priority_of
from rpcfw.limiter.refusal import refusal

DEFAULT_SHARE = 0.5
_NORMAL = Priority.NORMAL


class Bulkhead:
    """Middleware that limits each service's concurrent calls to a fraction of `max_running`.

    Calls over the limit are rejected with `RESOURCE_EXHAUSTED` and `executed=False`. The fractions may add up to more
    than 1, since services are rarely all busy at once. A streaming reply counts towards the limit until the stream
    ends. Within each service, priorities work as in `ConcurrencyLimit`.

    Args:
        max_running: The number of concurrent calls that the server can handle. Must be at least 1.
        share: The fraction available to each service, greater than 0 and at most 1. The limit is rounded up.
        shares: Overrides of `share`, by service name.

    Example:
        ```python
        bulkhead = Bulkhead(200, shares={"shop.Reports": 0.1})
        rpcfw.serve(Shop(), middleware=[bulkhead])
        ```
    """

    _is_built_in = True  # marks rpcfw's own middleware; see `_core.checks.built_in`

    def __init__(
        self,
        max_running: int,
        *,
        share: float = DEFAULT_SHARE,
        shares: Mapping[str, float] | None = None,
    ) -> None:
        check_number(max_running, "max_running")
        if shares is not None:
            check_mapping(shares, "shares", '{"shop.Reports": 0.1}')
        if max_running < 1:
            raise ValueError(f"max_running must be at least 1, got {max_running!r}")
        for name, value in {"share": share, **(shares or {})}.items():
            check_number(value, name)
            if not 0 < value <= 1:
                raise ValueError(
                    f"the fraction for {name!r} must be greater than 0 and at most 1, got {value!r}"
                )
        self._max_running = max_running
        self._share = share
        self._shares = dict(shares or {})
        self._slots: dict[str, Concurrency] = {}

    def running(self, service: str) -> int:
        """Return the number of calls in progress for a service."""
        slots = self._slots.get(service)
        return 0 if slots is None else slots.running

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler. All methods of a service share that service's limit."""
        known = self._slots

        async def limited(call: Call) -> Any:
            service = call.method.service
            slots = known.get(service)
            if slots is None:
                share = self._shares.get(service, self._share)
                slots = known[service] = Concurrency(math.ceil(self._max_running * share))
            priority = priority_of(call) if call.metadata_bytes else _NORMAL
            if not slots.enter(priority):
                why = (
                    f"too many concurrent calls to {service}: {slots.running:,} are in progress, and the service is "
                    f"limited to {slots.limit:,} of {self._max_running:,} slots. Try again later or use another server"
                )
                raise with_advice(
                    refusal(call, why), "increase the service's share in Bulkhead", separator=", or "
                )
            try:
                result = await handler(call)
            except BaseException:
                slots.leave()
                raise
            # A health watch stays open indefinitely, so it only keeps its slot if its service has an explicit share.
            if call.method.kind.streams_out and (call.method.path != WATCH or service in self._shares):
                return through(result, lambda items: WatchedItems(items, lambda _: slots.leave()))
            slots.leave()
            return result

        return limited
