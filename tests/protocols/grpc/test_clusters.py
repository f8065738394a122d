"""Several gRPC servers: service discovery, balancing, breakers, retries, telemetry and rolling restarts."""

import asyncio
import collections
import contextlib
import json

import grpc
import pytest
from prometheus_client import CollectorRegistry

import rpcfw
from examples.ports import free_url
from rpcfw import Code, RpcError
from rpcfw.balancer import RoundRobin
from rpcfw.breaker import ConsecutiveFailures
from rpcfw.grpc import Grpc
from rpcfw.registry import FileRegistry, MemoryRegistry, Registration, StaticRegistry
from rpcfw.telemetry import PrometheusMetrics
from tests.protocols.grpc.raw import codec_of
from tests.protocols.grpc.service import Lab, error_of, grpc_url, listed, served, stream_of
from tests.support.harness import QUIET
from tests.support.virtual_time import virtual_time


@contextlib.asynccontextmanager
async def fleet(*labs):
    """Yield a list with a server for each service object."""
    servers = [rpcfw.serve(lab, listen=free_url(), protocols=[Grpc()], limits=QUIET) for lab in labs]
    try:
        for server in servers:
            await server.start()
        yield servers
    finally:
        for server in servers:
            await server.close()


@pytest.mark.parametrize("kind", ["static", "file", "memory"])
async def test_calls_are_balanced_over_the_grpc_and_native_servers_in_a_registry(kind, tmp_path):
    async with fleet(Lab("a"), Lab("b"), Lab("c")) as servers, contextlib.AsyncExitStack() as stack:
        urls = [*(grpc_url(server.endpoint) for server in servers[:2]), servers[2].endpoint.address]
        (path := tmp_path / "services.json").write_text(json.dumps({"services": {"t.Lab": urls}}))
        registry = {"static": StaticRegistry(urls), "file": FileRegistry(path), "memory": MemoryRegistry()}[
            kind
        ]
        stack.push_async_callback(registry.close)
        for url in urls if kind == "memory" else ():
            await stack.enter_async_context(
                registry.register(Registration("t.Lab", rpcfw.Endpoint.parse(url)))
            )
        async with rpcfw.connect(registry, balancer=RoundRobin()) as client:
            await client.ready(Lab, 3)
            assert {await client.stub(Lab).who() for _ in range(30)} == {"a", "b", "c"}


@virtual_time
async def test_a_breaker_takes_a_failing_server_out_of_rotation_and_retries_hide_its_errors():
    counts = collections.Counter()

    async def failing():
        counts["failed"] += 1
        raise RpcError(Code.UNAVAILABLE, "broken")

    async def working():
        return "ok"

    options = rpcfw.ClusterOptions(breaker=lambda: ConsecutiveFailures(3))
    async with (
        served(failing) as bad,
        rpcfw.serve(
            Lab("", working), listen="mem://good", transports=bad.transports, protocols=[Grpc()]
        ) as good,
        rpcfw.connect(
            grpc_url(bad.server.endpoint),
            grpc_url(good.endpoint),
            transports=bad.transports,
            balancer=RoundRobin(),
            cluster=options,
        ) as client,
    ):
        await client.ready(Lab, 2)
        assert [await client.stub(Lab).read() for _ in range(30)] == ["ok"] * 30
        assert counts["failed"] == 3


@virtual_time
async def test_only_idempotent_methods_are_retried_after_their_handler_ran():
    runs = []

    async def action():
        runs.append(rpcfw.current_call().method.name)
        raise RpcError(Code.UNAVAILABLE, "broken")

    async with served(action) as setup:
        stub = setup.connect(retry=rpcfw.middleware.Retry(3))
        await error_of(stub.act())
        await error_of(stub.read())
    assert runs == ["act", "read", "read", "read"]


@virtual_time
async def test_both_sides_record_metrics():
    registry = CollectorRegistry()
    metrics = PrometheusMetrics(registry)
    async with served(observers=[metrics]) as setup:
        stub = setup.connect(observers=[metrics])
        await stub.echo()
        await stub.echo()
        await listed(stub.produce(2))
        await error_of(listed(stub.chat(stream_of([b"stop"]))))
    for side in ("client", "server"):
        counts = {
            (sample.labels["rpc_method"], sample.labels["rpc_status_code"]): sample.value
            for metric in registry.collect()
            for sample in metric.samples
            if sample.name == f"rpc_{side}_call_duration_seconds_count" and sample.value
        }
        assert counts == {("t.Lab/echo", "OK"): 2, ("t.Lab/produce", "OK"): 1, ("t.Lab/chat", "ABORTED"): 1}


async def restart_under_load(servers, labs, calls):
    """Replace each server twice while `calls` run in loops. Raises the error of the first call that fails."""

    async def repeat(call):
        while not done.is_set():
            await call()

    done = asyncio.Event()
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        for call in calls * 4:
            group.create_task(repeat(call))
        for index in [*range(len(servers))] * 2:
            await labs[index].event_log.until("echo", 20)
            address, labs[index] = servers[index].endpoint.address, Lab()
            await servers[index].drain()
            servers[index] = rpcfw.serve(labs[index], listen=address, protocols=[Grpc()], limits=QUIET)
            await servers[index].start()
            await labs[index].event_log.until("echo", 20)
        done.set()


@pytest.mark.slow
@pytest.mark.both_loops
async def test_no_call_fails_during_a_rolling_restart():
    labs = [Lab(), Lab()]
    async with fleet(*labs) as servers:
        urls = [grpc_url(server.endpoint) for server in servers]
        async with rpcfw.connect(*urls, retry=None, balancer=RoundRobin()) as client:
            stub = client.stub(Lab)
            calls = [
                stub.echo,
                lambda: stub.echo(bytes(300_000)),
                lambda: stub.sleep(0.01),
                lambda: listed(stub.produce(3)),
                lambda: stub.consume(0, stream_of([b"a", b"b"])),
            ]
            await restart_under_load(servers, labs, calls)
    assert all(lab.event_log.counts["echo"] >= 20 for lab in labs)


@pytest.mark.slow
async def test_no_call_of_a_grpcio_client_fails_during_a_rolling_restart():
    labs = [Lab(), Lab()]
    options = [
        ("grpc.lb_policy_name", "round_robin"),
        ("grpc.enable_http_proxy", 0),
        ("grpc.initial_reconnect_backoff_ms", 100),
    ]
    async with fleet(*labs) as servers:
        target = "ipv4:" + ",".join(f"127.0.0.1:{server.endpoint.port}" for server in servers)
        async with grpc.aio.insecure_channel(target, options) as channel:
            echo, produce = codec_of(Lab, "echo"), codec_of(Lab, "produce")
            unary = channel.unary_unary(echo.path, echo.encode_request)
            stream = channel.unary_stream(produce.path, produce.encode_request)
            calls = [lambda: unary((b"a",), timeout=60), lambda: listed(stream((3, 1), timeout=60))]
            await restart_under_load(servers, labs, calls)
    assert all(lab.event_log.counts["echo"] >= 20 for lab in labs)


@pytest.mark.slow
async def test_a_grpcio_server_accepts_the_pings_of_a_cluster_during_silent_calls():
    async def handle(request, context):
        await finished.wait()
        return b""

    finished, server = asyncio.Event(), grpc.aio.server()
    handlers = {"Echo": grpc.unary_unary_rpc_method_handler(handle)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t.Lab", handlers)])
    url = f"grpc://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with rpcfw.connect(url, cluster=rpcfw.ClusterOptions(), retry=None, timeout_s=60) as client:
            calls = []
            for silence_s in (1, 2.5):  # a native connection would be pinged several times a second
                calls.append(asyncio.ensure_future(client.stub(Lab).echo()))
                await asyncio.sleep(silence_s)
            finished.set()
            assert await asyncio.gather(*calls) == [b""] * 2
    finally:
        await server.stop(None)
