"""Observers for metrics, tracing and access logging. Pass them to a server or client as `observers=[...]`.

`AccessLog` and `Statistics` have no extra dependencies. For the others, install `rpcfw[metrics]` or `rpcfw[tracing]`.

Example:
    ```python
    metrics = PrometheusMetrics()
    async with rpcfw.serve(Shop(), observers=[metrics, Tracing(), AccessLog()]), MetricsPage("127.0.0.1:9100"):
        ...
    ```
"""

import importlib.util
import sys
from typing import TYPE_CHECKING, Any

from rpcfw._imports import _keeper
from rpcfw.telemetry.access_log import AccessLog, JsonFormatter

if TYPE_CHECKING:
    from rpcfw.telemetry.opentelemetry_metrics import OpenTelemetryMetrics as OpenTelemetryMetrics
    from rpcfw.telemetry.page import MetricsPage as MetricsPage
    from rpcfw.telemetry.prometheus import PrometheusMetrics as PrometheusMetrics
    from rpcfw.telemetry.statistics import Statistics as Statistics
    from rpcfw.telemetry.tracing import Tracing as Tracing

__all__ = [
    "AccessLog",
    "JsonFormatter",
    "MetricsPage",
    "OpenTelemetryMetrics",
    "PrometheusMetrics",
    "Statistics",
    "Tracing",
]

_OPTIONAL = {
    "MetricsPage": ("rpcfw.telemetry.page", "prometheus_client", "pip install 'rpcfw[metrics]'"),
    "PrometheusMetrics": ("rpcfw.telemetry.prometheus", "prometheus_client", "pip install 'rpcfw[metrics]'"),
    "OpenTelemetryMetrics": (
        "rpcfw.telemetry.opentelemetry_metrics",
        "opentelemetry",
        "pip install 'rpcfw[tracing]' opentelemetry-sdk",
    ),
    # msgspec is always installed. This entry only defers the import, which loads the server.
    "Statistics": ("rpcfw.telemetry.statistics", "msgspec", "pip install rpcfw"),
    "Tracing": ("rpcfw.telemetry.tracing", "opentelemetry", "pip install 'rpcfw[tracing]'"),
}
"""The module of each lazily imported class, the library that it needs, and the command that installs that library."""


def __getattr__(name: str) -> Any:
    """Lazily import the classes that have optional dependencies."""
    if name not in _OPTIONAL:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, library, how = _OPTIONAL[name]
    try:
        return getattr(importlib.import_module(module), name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != library:
            raise
        raise ImportError(
            f"{name} requires the {library} package; install it with: {how}", name=library
        ) from error


def __dir__() -> list[str]:
    """Omit the classes whose library is missing, because `help` reads every listed name."""
    libraries = {name: library for name, (_, library, _) in _OPTIONAL.items()}
    # Check `sys.modules` first, because `find_spec` raises ValueError for a loaded module without a
    # spec, such as a mock.
    found = [
        name for name, each in libraries.items() if sys.modules.get(each) or importlib.util.find_spec(each)
    ]
    return [*{*globals(), *found}]


_keeper.keep(__name__)
