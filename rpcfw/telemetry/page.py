"""`MetricsPage` serves ``/metrics`` over HTTP for Prometheus."""

# An optional extra may be missing:
# pyright: reportMissingImports=false

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from types import TracebackType
from typing import Self
from urllib.parse import parse_qs

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from rpcfw._protocols.http.encodings import accepts_gzip, compress
from rpcfw._protocols.http.exchange import Exchange
from rpcfw._protocols.http.page_server import Page, PageServer

SCRAPE_S = 15.0
"""Timeout in seconds for one request to the metrics endpoint. Prometheus's default scrape timeout is 10 seconds."""

Gather = Callable[[], Awaitable[Iterable[Metric]]]
"""An async function that returns the metrics to serve at `/metrics`."""


class MetricsPage:
    """An HTTP server that exposes a `prometheus_client` registry at `/metrics`.

    All metrics in the registry are served, including your own. There is no authentication, so take care when listening
    on an address other than loopback.

    Args:
        listen: The host and port to listen on. Use port 0 to pick a free port.
        registry: The registry to serve, or an async function that returns the metrics.

    Raises:
        ValueError: If `listen` is not a valid host and port.

    Example:
        ```python
        async with MetricsPage("127.0.0.1:9100"):
            await server.wait_closed()
        ```
    """

    def __init__(
        self, listen: str = "127.0.0.1:9100", registry: CollectorRegistry | Gather = REGISTRY
    ) -> None:
        self._registry = registry
        self._pages = PageServer(listen, {"/metrics": self._answer}, what="metrics", connection_s=SCRAPE_S)

    @property
    def address(self) -> str:
        """The listening address as `host:port`. Once the server has started, this includes the actual port."""
        return self._pages.address

    async def __aenter__(self) -> Self:
        await self._pages.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._pages.__aexit__(kind, error, trace)

    async def _answer(self, request: Exchange) -> Page:
        registry = self._registry
        # Collect on the event loop for a consistent snapshot. Encoding is slower, so it runs in a thread.
        found = list(await registry() if callable(registry) else registry.collect())
        wanted = frozenset(parse_qs(request.query).get("name[]", ()))
        if wanted:
            found = [chosen for metric in found if (chosen := _only(metric, wanted)) is not None]
        encode, kind = choose_encoder(request.headers.get("accept", ""))
        text = await asyncio.to_thread(encode, _FixedCollector(found))
        if not accepts_gzip(request.headers.get("accept-encoding", "")):
            return Page(text, headers=[("content-type", kind)])
        body = await asyncio.to_thread(compress, text)
        return Page(body, headers=[("content-type", kind), ("content-encoding", "gzip")])


def _only(metric: Metric, names: frozenset[str]) -> Metric | None:
    """Return a copy of a Prometheus metric that contains only the samples matching `names`.

    Returns `None` if no sample matches.
    """
    samples = [sample for sample in metric.samples if metric.name in names or sample.name in names]
    if not samples:
        return None
    chosen = Metric(metric.name, metric.documentation, metric.type, metric.unit)
    chosen.samples = samples
    return chosen


class _FixedCollector(Collector):
    """Wraps a fixed list of metrics in the collector interface of `prometheus_client`."""

    def __init__(self, metrics: Sequence[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        """Return the fixed list of Prometheus metrics that this collector wraps."""
        return self._metrics
