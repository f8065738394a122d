"""Hides rpcfw's own requests to Redis, etcd and Kubernetes from the instrumentation of their client libraries.

`opentelemetry-instrument` also instruments redis-py and aiohttp, so each lease renewal and poll would start a trace.
"""

import contextlib
from collections.abc import Callable

suppressors: list[Callable[[], contextlib.AbstractContextManager[object]]] = []
"""Holds OpenTelemetry's `suppress_instrumentation` under `opentelemetry-instrument`, and is empty otherwise."""


def untraced() -> contextlib.AbstractContextManager[object]:
    """Return a context manager in which instrumented libraries create no spans. Do not `yield` inside it."""
    return suppressors[0]() if suppressors else contextlib.nullcontext()
