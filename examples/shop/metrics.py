"""Read call statistics from the services' Prometheus endpoints."""

import dataclasses
from collections import defaultdict
from collections.abc import Iterator, Sequence

import httpx
from prometheus_client.parser import text_string_to_metric_families

DURATION = "rpc_server_call_duration_seconds"


@dataclasses.dataclass(frozen=True, slots=True)
class MethodCalls:
    """The calls to one method that finished with the same status, summed over all workers."""

    method: str
    status: str
    count: int
    mean_ms: float


async def read_metrics(urls: Sequence[str]) -> list[MethodCalls]:
    """Fetch and parse the metrics at each URL."""
    async with httpx.AsyncClient() as browser:
        return [calls for url in urls for calls in calls_in((await browser.get(url)).text)]


def calls_in(page: str) -> Iterator[MethodCalls]:
    """Yield the call count and mean duration for each method and status."""
    totals: dict[tuple[str, str, str], float] = defaultdict(float)
    for family in text_string_to_metric_families(page):
        for sample in family.samples:
            if sample.name.startswith(DURATION):
                what = sample.name.removeprefix(DURATION)
                totals[sample.labels["rpc_method"], sample.labels["rpc_status_code"], what] += sample.value
    for (method, status, what), count in totals.items():
        if what == "_count":
            mean_ms = 1000 * totals[method, status, "_sum"] / count
            yield MethodCalls(method, status, int(count), mean_ms)
