"""Several lifespans and readiness checks, with each way of creating a server."""

import asyncio
import contextlib
import functools
import logging
import queue
import threading

import psycopg
import pytest

import rpcfw
import rpcfw.raft
from rpcfw._server import readiness
from rpcfw.generic import generic_stub
from rpcfw.grpc import Grpc
from rpcfw.health import Health, Status
from rpcfw.http import asgi
from rpcfw.probes import ServerChecks
from rpcfw.testing.memory import in_memory
from rpcfw.transactions import Transactions
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.examples.transactions.conftest import Postgresql, owned
from tests.platforms import TICK_S


@rpcfw.service("test.Stock")
class Stock:
    async def left(self) -> int:
        return 3


@rpcfw.raft.replicated
@rpcfw.service("test.Counter")
class Counter:
    count: int = 0

    async def add(self) -> int:
        self.count += 1
        return self.count


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(readiness, "INTERVAL_S", 0.005)


@pytest.fixture(params=["serve", "asgi", "raft", "transactions", "in_memory"])
def create(request, tmp_path):
    return {
        "serve": functools.partial(rpcfw.serve, Stock()),
        "asgi": lambda **options: asgi(Stock(), **options).lifespan(),
        "raft": functools.partial(rpcfw.raft.serve, Counter, "mem://composed", data=tmp_path),
        "transactions": lambda **options: Transactions(
            "stock", SqlAlchemyStore(f"sqlite:///{tmp_path}/db")
        ).serve(Stock(), **options),
        "in_memory": functools.partial(in_memory, Stock()),
    }[request.param]


@contextlib.asynccontextmanager
async def resource(events, name):
    events.append(f"+{name}")
    try:
        yield
    finally:
        events.append(f"-{name}")


async def until(server, status):
    while server.health.status() is not status:
        await server.health.changed()


async def test_lifespans_nest_around_the_checks(create):
    events, stack = [], contextlib.AsyncExitStack()
    stack.callback(events.append, "-stack")

    async def check():
        events.append("check")

    async with create(
        lifespan=[resource(events, "a"), stack, lambda: resource(events, "b")], readiness=[check]
    ):
        assert events[:3] == ["+a", "+b", "check"]
    assert events[-3:] == ["-b", "-stack", "-a"]


async def test_a_lifespan_with_a_parameter_is_explained_and_earlier_ones_exit(create):
    events = []

    @contextlib.asynccontextmanager
    async def lifespan(app):
        yield

    with pytest.raises(TypeError, match=r"without arguments.*lambda: .*lifespan\(app\)"):
        await create(lifespan=[resource(events, "a"), lifespan]).__aenter__()
    assert events == ["+a", "-a"]


@pytest.mark.parametrize(
    "options",
    [
        {"lifespan": [None]},
        {"lifespan": {contextlib.nullcontext}},
        {"readiness": lambda: True},
        {"readiness": [True]},
        {"readiness": [lambda app: True]},
        {"readiness": [lambda: (yield)]},
    ],
)
def test_invalid_arguments_are_rejected(options):
    with pytest.raises(TypeError, match=next(iter(options))):
        rpcfw.serve(Stock(), **options)


@pytest.mark.sampled
@pytest.mark.parametrize("failure", [False, OSError("password=hunter2"), asyncio.CancelledError()])
@pytest.mark.parametrize("kind", ["sync", "async", "awaitable"])
async def test_all_health_reports_follow_a_check(kind, failure, caplog):
    caplog.set_level(logging.INFO, "rpcfw")
    outcome = failure

    def check():
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    async def async_check():
        return check()

    checks = {"sync": check, "async": async_check, "awaitable": lambda: async_check()}  # noqa: PLW0108  # under test
    server = rpcfw.serve(Stock(), readiness=[lambda: True, checks[kind]], protocols=[Grpc()])
    probes = ServerChecks(server, [])
    async with (
        server,
        rpcfw.connect(server.endpoint) as native,
        rpcfw.connect(server.protocols[0].endpoints[0]) as grpc,
    ):
        standard = await generic_stub(grpc, "grpc.health.v1.Health")
        for status in (Status.NOT_SERVING, Status.SERVING):
            for name in ("", "test.Stock"):
                assert await native.stub(Health).check(name) is status
                assert await standard.call("Check", service=name) == {"status": status}
            assert any(one.problem for one in probes.ready()) == (status is Status.NOT_SERVING)
            assert not any(one.problem for one in probes.alive())
            assert "hunter2" not in f"{probes.ready()}{caplog.text}"
            assert await native.stub(Stock).left() == 3
            outcome = None
            await until(server, Status.SERVING)
    assert caplog.text.count("readiness check") == 2
    assert server.health.status() is Status.NOT_SERVING


async def test_a_manual_status_and_a_check_do_not_override_each_other():
    ready = threading.Event()
    async with rpcfw.serve(Stock(), readiness=[ready.is_set]) as server:
        server.health.set("", Status.SERVING)
        assert server.health.status() is Status.NOT_SERVING
        server.health.set("", Status.NOT_SERVING)
        ready.set()
        await server.health.changed()
        assert server.health.status() is Status.NOT_SERVING


@pytest.mark.parametrize("is_sync", [True, False])
async def test_a_stuck_check_is_not_started_again(is_sync, monkeypatch):
    monkeypatch.setattr(readiness, "TIMEOUT_S", 0.01 + 2 * TICK_S)
    starts, rounds = [], asyncio.Queue()
    release = threading.Event() if is_sync else asyncio.Event()

    def blocked():
        starts.append(1)
        release.wait()

    async def stubborn():
        starts.append(1)
        while not release.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await release.wait()

    checks = [blocked if is_sync else stubborn, functools.partial(rounds.put, 1)]
    async with rpcfw.serve(Stock(), readiness=checks) as server:
        for _ in range(10):
            await rounds.get()
        seen = len(starts), server.health.status()
        release.set()
        await until(server, Status.SERVING)
    assert seen == (1, Status.NOT_SERVING)


async def test_the_coroutine_of_an_abandoned_check_is_closed(monkeypatch):
    monkeypatch.setattr(readiness, "TIMEOUT_S", 0.01)
    release, threads, coroutine = threading.Event(), queue.Queue(), asyncio.sleep(0)

    def check():
        threads.put(threading.current_thread())
        release.wait()
        return coroutine

    async with rpcfw.serve(Stock(), readiness=[check]):
        thread = await asyncio.to_thread(threads.get, timeout=60)
    release.set()
    await asyncio.to_thread(thread.join)
    assert coroutine.cr_frame is None


async def test_heartbeats_report_a_failed_check_except_for_a_raft_member(tmp_path):
    async with rpcfw.serve(Stock(), readiness=[lambda: False]) as server:
        assert server._report_load()["unhealthy"] == ["test.Stock"]
    async with rpcfw.raft.serve(Counter, "mem://unready", data=tmp_path, readiness=[lambda: False]) as server:
        assert "unhealthy" not in server._report_load()
        assert server.health.status("raft.Peer") is Status.SERVING


@pytest.mark.slow
async def test_readiness_follows_postgresql():
    with owned(Postgresql()) as database:
        await database.start()

        async def check():
            async with await psycopg.AsyncConnection.connect(database.url) as connection:
                await connection.execute("SELECT 1")

        async with rpcfw.serve(Stock(), readiness=[check]) as server:
            await until(server, Status.SERVING)
            database.kill()
            await until(server, Status.NOT_SERVING)
            await database.start()
            await until(server, Status.SERVING)
