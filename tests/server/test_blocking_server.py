"""A program without asyncio can start a server, wait for it and stop it."""

import asyncio
import contextlib
import inspect
import threading
from annotationlib import Format
from concurrent.futures import ThreadPoolExecutor

import pytest

import rpcfw
from rpcfw.blocking import connect, serve
from rpcfw.grpc import Grpc
from rpcfw.health import Health, Status


@rpcfw.service("shop.Till")
class Till:
    def __init__(self):
        self.entered = threading.Event()
        self.released = threading.Event()

    async def total(self) -> int:
        return 3

    async def forever(self) -> None:
        self.entered.set()
        await asyncio.Event().wait()

    @rpcfw.in_thread
    def slow_total(self) -> int:
        self.entered.set()
        self.released.wait(60)
        return 3

    @rpcfw.in_thread
    def shut_down(self) -> str:
        self.server.drain()
        return "stopping"


def test_it_takes_the_arguments_of_the_async_server():
    blocking, ordinary = (
        inspect.signature(each, annotation_format=Format.STRING) for each in (serve, rpcfw.serve)
    )
    assert blocking.parameters == ordinary.parameters


def test_it_serves_until_the_block_ends():
    with serve(Till()) as server, connect(server.endpoint) as client:
        assert server.start() is server
        assert client.stub(Till).total() == 3
        assert server.wait_closed(0.01) is False
    assert server.wait_closed(0) is True
    server.close()
    with pytest.raises(RuntimeError, match="cannot be restarted"):
        server.start()


def test_start_raises_the_error_of_a_port_that_is_in_use():
    with serve(Till()) as first, pytest.raises(OSError, match="address already in use"):
        serve(Till(), listen=first.endpoint).start()


def test_a_server_that_has_not_started_can_be_stopped():
    server = serve(Till())
    with pytest.raises(RuntimeError, match=r"call start\(\)"):
        _ = server.endpoint
    server.drain()
    assert server.wait_closed(0)


def test_drain_lets_a_running_call_finish():
    till = Till()
    with serve(till) as server, connect(server.endpoint) as client, ThreadPoolExecutor() as threads:
        statuses = client.stub(Health).watch()
        assert next(statuses) is Status.SERVING
        call = threads.submit(client.stub(Till).slow_total)
        assert till.entered.wait(60)
        draining = threads.submit(server.drain, 60)
        assert list(statuses) == [Status.NOT_SERVING]
        assert not draining.done()
        till.released.set()
        assert call.result() == 3


def test_close_ends_a_graceful_shutdown():
    till = Till()
    with (
        serve(till) as server,
        connect(server.endpoint, timeout_s=None) as client,
        ThreadPoolExecutor() as threads,
    ):
        statuses = client.stub(Health).watch()
        next(statuses)
        call = threads.submit(client.stub(Till).forever)
        assert till.entered.wait(60)
        threads.submit(server.drain, 3600)
        assert list(statuses) == [Status.NOT_SERVING]
        server.close()
        assert call.exception().code is rpcfw.Code.UNAVAILABLE


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
def test_a_handler_can_stop_its_own_server(scheme):
    till = Till()
    with serve(till, listen=f"{scheme}://127.0.0.1:0", protocols=[Grpc()]) as till.server:
        with connect(till.server.endpoint) as client:
            assert client.stub(Till).shut_down() == "stopping"
        assert till.server.wait_closed(60)


def test_an_error_of_the_lifespan_reaches_the_program():
    @contextlib.asynccontextmanager
    async def lifespan():
        yield
        raise TimeoutError("the pool did not close")

    with pytest.raises(TimeoutError, match="the pool did not close"), serve(Till(), lifespan=lifespan):
        pass


def test_the_health_status_can_be_set_from_another_thread(monkeypatch):
    monkeypatch.setenv("PYTHONASYNCIODEBUG", "1")  # rejects calls to the event loop from other threads
    with (
        serve(Till()) as server,
        connect(server.endpoint) as client,
        contextlib.closing(client.stub(Health).watch()) as statuses,
    ):
        assert next(statuses) is Status.SERVING
        client.stub(Till).total()  # by now, the stream waits for a change
        server.health.set("", Status.NOT_SERVING)
        assert next(statuses) is Status.NOT_SERVING
