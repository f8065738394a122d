"""`MetricsPage` serves ``/metrics`` over HTTP for Prometheus."""

# An optional extra may be missing:
# pyright: reportMissingImports=false
from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Self

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from rpcfw._protocols.http.page_server import PageServer

if TYPE_CHECKING:
    from aiohttp import web

SCRAPE_S = 15.0
"""The longest time for one request. Prometheus gives up after 10 seconds."""

Gather = Callable[[], Awaitable[Iterable[Metric]]]
"""A function that collects the metrics of a page."""


class MetricsPage:
    """Serves all metrics of a registry of prometheus_client, including the program's own. Use it as ``async with``.

        async with MetricsPage("127.0.0.1:9100"):
            ...

    It has no login: anybody who can connect can read it, so be careful with addresses other than loopback.

    Args:
        listen: host and port; port 0 asks for a free one.
        registry: has the metrics; or a function that collects them.

    Raises:
        ValueError: `listen` is not a host and a port.
        ImportError: aiohttp is not installed.
    """

    def __init__(
        self, listen: str = "127.0.0.1:9100", registry: CollectorRegistry | Gather = REGISTRY
    ) -> None:
        self._registry = registry
        self._pages = PageServer(listen, {"/metrics": self._answer}, what="metrics", connection_s=SCRAPE_S)

    @property
    def address(self) -> str:
        """Host and port, the actual one once it listens: ``127.0.0.1:9100``."""
        return self._pages.address

    async def __aenter__(self) -> Self:
        await self._pages.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._pages.__aexit__(kind, error, trace)

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        from aiohttp import web

        registry = self._registry
        # Collected on the loop, where nothing changes meanwhile. Encoding takes longer and runs in a thread.
        found = list(await registry() if callable(registry) else registry.collect())
        wanted = frozenset(request.query.getall("name[]", ()))
        if wanted:
            found = [chosen for metric in found if (chosen := _only(metric, wanted)) is not None]
        encode, kind = choose_encoder(request.headers.get("Accept", ""))
        text = await asyncio.to_thread(encode, _Found(found))
        response = web.Response(body=text, headers={"Content-Type": kind})
        response.enable_compression()
        return response


def _only(metric: Metric, names: frozenset[str]) -> Metric | None:
    """The part of a metric that has one of these names; None if there is none."""
    samples = [sample for sample in metric.samples if metric.name in names or sample.name in names]
    if not samples:
        return None
    chosen = Metric(metric.name, metric.documentation, metric.type, metric.unit)
    chosen.samples = samples
    return chosen


class _Found(Collector):
    """Metrics that have been collected already."""

    def __init__(self, metrics: Sequence[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterable[Metric]:
        """The metrics."""
        return self._metrics
