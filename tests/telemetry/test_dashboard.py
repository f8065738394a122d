"""A real Prometheus reads a real server: every query of the dashboard finds something, and the page is well formed."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import urllib.parse
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.telemetry import MetricsPage
from tests.registry.servers import RealServer
from tests.support.harness import Harness
from tests.telemetry.conftest import Metrics

DASHBOARD = Path(__file__).parents[2] / "docs/operations/grafana-dashboard.json"
PROMETHEUS, PROMTOOL = "prometheus", "promtool"
_POLL_S = 0.05


class Prometheus(RealServer):
    """A private one, that reads a page ten times a second."""

    def __init__(self, page: str) -> None:
        super().__init__()
        jobs = f"[{{job_name: shop, static_configs: [{{targets: ['{page}']}}]}}]"
        often = "{scrape_interval: 100ms, scrape_timeout: 100ms}"
        (self.folder / "prometheus.yml").write_text(f"global: {often}\nscrape_configs: {jobs}\n")

    def command(self) -> Sequence[str]:
        return (
            PROMETHEUS,
            f"--config.file={self.folder}/prometheus.yml",
            f"--storage.tsdb.path={self.folder}/data",
            f"--web.listen-address=127.0.0.1:{self.port}",
        )

    async def answers(self) -> bool:
        return b"200 OK" in await self.ask(b"GET /-/ready HTTP/1.0\r\n\r\n")

    async def query(self, session: aiohttp.ClientSession, query: str) -> list[dict[str, Any]]:
        """Return the current result of a query. Fail if the query is invalid."""
        url = f"http://127.0.0.1:{self.port}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        async with session.get(url) as reply:
            answer = await reply.json()
        assert answer["status"] == "success", (query, answer)
        found: list[dict[str, Any]] = answer["data"]["result"]
        return found


@rpcfw.service("shop.Orders")
class Orders:
    @rpcfw.method(raises=[LookupError])
    async def find(self) -> None:
        raise LookupError

    async def get(self, order_id: int) -> int:
        if order_id < 0:
            raise RpcError(Code.INTERNAL, "broken")
        return order_id

    @rpcfw.in_thread
    def report(self) -> None:
        pass

    async def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]:
        async for number in numbers:
            yield number * 2


def queries() -> Iterator[str]:
    """Those of all panels, with the variables filled in."""
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel.get("targets", ()):
            filled = target["expr"].replace("$__rate_interval", "1m")
            yield re.sub(r"\$(job|method)\b", ".*", filled)


def _names(page: str) -> set[str]:
    """Those in the table of all metrics, where a name may be cut short to its end."""
    names: set[str] = set()
    for row in re.findall(r"^\| (`rpc.*?) \|", page, re.MULTILINE):
        first, *others = re.findall(r"`([^`]+)`", row)
        side = first.replace("_server_", "_client_")
        names |= {first, *others, side}
        ends = [name.removeprefix("...") for name in others if name.startswith("...")]
        names |= {f"rpcfw_server{end}" for end in ends} | {f"rpcfw_client{end}" for end in ends}
    return names


async def _numbers() -> AsyncIterator[int]:
    yield 1


@pytest.mark.integration
async def test_every_query_of_the_dashboard_finds_something(harness: Harness, metrics: Metrics) -> None:
    servers = [await harness.serve(Orders(), observers=[metrics]) for _ in range(2)]
    client = harness.connect(*servers, observers=[metrics])
    orders = client.stub(Orders)

    async def shop() -> None:
        """All that there is to see, again and again: a rate needs two readings."""
        while True:
            await orders.get(1)
            await orders.report()
            assert [item async for item in orders.double(_numbers())] == [2]
            with pytest.raises(RpcError):
                await orders.get(-1)
            with pytest.raises(LookupError):
                await orders.find()
            with pytest.raises(RpcError):
                await rpcfw.with_options(orders, metadata={"x": "y" * 20_000}).get(1)
            await asyncio.sleep(_POLL_S)

    async with MetricsPage("127.0.0.1:0", metrics.registry) as page, aiohttp.ClientSession() as session:
        prometheus = Prometheus(page.address)
        shopping = asyncio.create_task(shop())
        try:
            await prometheus.start()
            missing = list(queries())
            assert len(missing) > 20
            async with asyncio.timeout(20):
                while missing := [query for query in missing if not await prometheus.query(session, query)]:
                    await asyncio.sleep(_POLL_S)
                    assert not shopping.done(), shopping.result()
            names = "{__name__='rpc_server_call_duration_seconds_count', rpc_status_code='OK'}"
            (get, *_) = await prometheus.query(session, names)
            assert get["metric"]["rpc_system_name"] == "rpcfw"
            assert "error_type" not in get["metric"]
        except TimeoutError:
            pytest.fail(f"nothing is found by {missing}")
        finally:
            shopping.cancel()
            await asyncio.wait([shopping])
            prometheus.kill()
            prometheus.forget()
        async with session.get(f"http://{page.address}/metrics") as reply:
            text = await reply.read()
    named = re.findall(r"^# HELP (rpc\w+)", text.decode(), re.MULTILINE)
    known = _names((DASHBOARD.parents[1] / "reference/metrics.md").read_text())
    assert len(named) > 20
    assert not [name for name in named if name not in known]
    checked = await asyncio.to_thread(
        subprocess.run, [PROMTOOL, "check", "metrics"], input=text, capture_output=True, check=False
    )
    assert not [line for line in checked.stderr.decode().splitlines() if "rpc" in line.partition(" ")[0]]
