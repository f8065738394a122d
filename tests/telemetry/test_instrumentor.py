"""`opentelemetry-instrument` traces each call once, and none of rpcfw's own traffic."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import redis.asyncio
from opentelemetry.instrumentation.utils import is_instrumentation_enabled

import rpcfw
from examples.ports import free_port
from rpcfw import naming, raft
from rpcfw.config import Source, open_source
from rpcfw.health import Health
from rpcfw.naming import replicated
from rpcfw.telemetry import AccessLog, Tracing
from rpcfw.telemetry.instrumentor import RpcfwInstrumentor
from rpcfw.telemetry.statistics import Statistics, StatisticsService
from tests.registry.servers import Etcd, RealServer, Redis, owned
from tests.support.harness import Harness
from tests.telemetry.conftest import Spans

ONE_CALL = ["CLIENT shop.Stock/left", "  SERVER shop.Stock/left"]


@rpcfw.service("shop.Stock")
class Stock:
    async def left(self) -> int:
        return 3


@pytest.fixture
def traced(spans: Spans) -> Iterator[Spans]:
    instrumentor = RpcfwInstrumentor()
    instrumentor.instrument(tracer_provider=spans.provider)
    yield spans
    instrumentor.uninstrument()


def local_urls(count: int) -> list[str]:
    return [f"tcp://127.0.0.1:{free_port()}" for _ in range(count)]


async def test_a_client_from_the_constructor_is_traced(harness: Harness, traced: Spans) -> None:
    server = await harness.serve(Stock())
    async with rpcfw.Client([server.endpoint], transports=harness.transports) as client:
        await client.stub(Stock).left()
    assert traced.tree() == ONE_CALL


async def test_a_program_keeps_its_own_tracing(harness: Harness, traced: Spans) -> None:
    own = Spans()
    server = await harness.serve(Stock(), observers=[Tracing(own.provider)])
    await harness.connect(server, observers=[Tracing(own.provider)]).stub(Stock).left()
    assert own.tree() == ONE_CALL
    assert traced.tree() == []


async def test_tracing_from_reconfigure_replaces_the_default(harness: Harness, traced: Spans) -> None:
    server = await harness.serve(Stock())
    server.reconfigure(observers=[Tracing(traced.provider)])
    await harness.connect(server).stub(Stock).left()
    assert traced.tree() == ONE_CALL


async def test_other_observers_from_reconfigure_keep_the_default(harness: Harness, traced: Spans) -> None:
    server = await harness.serve(Stock())
    server.reconfigure(observers=[AccessLog()])
    await harness.connect(server).stub(Stock).left()
    assert traced.tree() == ONE_CALL


async def test_nothing_is_traced_after_uninstrument(harness: Harness, spans: Spans) -> None:
    RpcfwInstrumentor().instrument(tracer_provider=spans.provider)
    RpcfwInstrumentor().uninstrument()
    await harness.connect(await harness.serve(Stock())).stub(Stock).left()
    assert spans.tree() == []


async def test_health_checks_and_statistics_leave_no_trace(harness: Harness, traced: Spans) -> None:
    server = await harness.serve(Stock(), observers=[Statistics("0123456789abcdef")])
    client = harness.connect(server)
    with traced.provider.get_tracer("test").start_as_current_span("request"):
        await client.stub(Health).check()
        with pytest.raises(rpcfw.RpcError):
            await client.stub(StatisticsService).read()  # has no token
    assert traced.tree() == ["INTERNAL request"]
    assert not traced.ended()[0].events


async def test_a_replicated_registry_is_not_traced(traced: Spans, tmp_path: Path) -> None:
    peers = local_urls(2)
    url = "rpcfw://" + ",".join(peer.removeprefix("tcp://") for peer in peers)
    async with (
        replicated.serve(peers[0], peers=peers, data=tmp_path / "0", grace_s=0),
        replicated.serve(peers[1], peers=peers, data=tmp_path / "1", grace_s=0),
        rpcfw.serve(Stock()) as server,
        naming.bind(f"{url}/stock", server),
        naming.lookup(f"{url}/stock", Stock) as stock,
    ):
        await stock.left()
    assert traced.tree() == ONE_CALL


@raft.replicated
@rpcfw.service("shop.Counter")
class Counter:
    count: int = 0

    async def add(self) -> None:
        self.count += 1


async def test_raft_members_only_trace_the_calls_of_clients(traced: Spans, tmp_path: Path) -> None:
    peers = local_urls(2)
    async with (
        raft.serve(Counter, peers[0], peers=peers, data=tmp_path / "0", grace_s=0),
        raft.serve(Counter, peers[1], peers=peers, data=tmp_path / "1", grace_s=0),
        rpcfw.connect(*peers) as client,
    ):
        await client.stub(Counter).add()
    assert {span.name.removesuffix(" attempt") for span in traced.ended()} == {"shop.Counter/add"}


@pytest.mark.parametrize(("kind", "scheme"), [(Redis, "redis"), (Etcd, "etcd")])
@pytest.mark.integration
async def test_requests_to_registries_and_configuration_stores_suppress_instrumentation(
    traced: Spans, monkeypatch: pytest.MonkeyPatch, kind: type[RealServer], scheme: str
) -> None:
    enabled: set[bool] = set()

    def instrument(cls: type, name: str) -> None:
        """Check what the instrumentations of redis-py and aiohttp check before they create a span."""
        original = getattr(cls, name)

        def wrapper(*arguments: Any, **options: Any) -> Any:
            enabled.add(is_instrumentation_enabled())
            return original(*arguments, **options)

        monkeypatch.setattr(cls, name, wrapper)

    instrument(redis.asyncio.Redis, "execute_command")
    instrument(aiohttp.ClientSession, "_request")
    with owned(kind()) as store:
        await store.start()
        url = f"{scheme}://127.0.0.1:{store.port}"
        async with (
            closing(open_source(f"{url}/shop.json")) as source,
            rpcfw.serve(Stock()) as server,
            rpcfw.register(server, url),
            rpcfw.connect(url) as client,
        ):
            await source.read()
            await client.stub(Stock).left()
    assert enabled == {False}
    assert traced.tree() == ONE_CALL


@contextlib.asynccontextmanager
async def closing(source: Source) -> AsyncIterator[Source]:
    try:
        yield source
    finally:
        await source.close()


APP = """

import rpcfw
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

def line(span):
    return f"{span.kind.name} {span.name}\\n"

exporter = ConsoleSpanExporter(out=open("spans.txt", "a"), formatter=line)
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=60_000))  # exports at exit
trace.set_tracer_provider(provider)

@rpcfw.service("shop.Stock")
class Stock:
    async def left(self) -> int:
        return 3
"""
OWN_EXPORTER_ONLY = {
    "OTEL_PYTHON_CONFIGURATOR": "none",  # APP sets the provider
    "OTEL_TRACES_EXPORTER": "none",  # opentelemetry-distro defaults to OTLP
    "OTEL_METRICS_EXPORTER": "none",
    "OTEL_LOGS_EXPORTER": "none",
}


@pytest.mark.parametrize("flags", [["--workers", "2"], ["--reload"]], ids=["workers", "reload"])
async def test_the_real_program_traces_the_processes_of_rpcfw_run(tmp_path: Path, flags: list[str]) -> None:
    (tmp_path / "app.py").write_text(APP)
    (url,) = local_urls(1)
    process = await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("opentelemetry-instrument"),
        *(sys.executable, "-m", "rpcfw", "run", "app:Stock", "--listen", url, *flags),
        cwd=tmp_path,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | OWN_EXPORTER_ONLY,
    )
    try:
        assert process.stdout is not None
        await process.stdout.readline()  # the server is listening
        async with rpcfw.connect(url) as client:
            await client.stub(Stock).left()
            await client.stub(Health).check()
    finally:
        process.send_signal(signal.SIGTERM)
        await process.communicate()
    assert (tmp_path / "spans.txt").read_text() == "SERVER shop.Stock/left\n"
