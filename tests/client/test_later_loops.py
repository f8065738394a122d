"""A client that outlives its event loop disconnects when that loop ends, and works again on the next one."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

import pytest
import trustme

import rpcfw
import rpcfw.blocking
import rpcfw.grpc
import rpcfw.naming
from rpcfw._client.loop_thread import LoopThread
from rpcfw.config import TrafficRules
from rpcfw.middleware import ConcurrencyLimit, Hedge, RateLimit
from rpcfw.registry import open_registry
from rpcfw.transport import TlsTransport
from tests.platforms import LOOPS
from tests.transport.issue import write_certificate

Run = Callable[[Coroutine[Any, Any, Any]], Any]


@rpcfw.service
class Listener(Protocol):
    async def heard(self) -> int: ...


class Seven:
    async def heard(self) -> int:
        return 7


@rpcfw.service
class Stock:
    def __init__(self) -> None:
        self.noted = threading.Semaphore(0)

    @rpcfw.idempotent
    async def left(self) -> int:
        return 3

    async def budget_s(self) -> float:
        return rpcfw.current_call().deadline - asyncio.get_running_loop().time()

    @rpcfw.method(oneway=True)
    async def note(self) -> None:
        self.noted.release()


@rpcfw.service
class Bell:
    async def ring(self, listener: rpcfw.Ref[Listener]) -> int:
        return await listener.heard()


@pytest.fixture(params=LOOPS)
def new_loop(request: pytest.FixtureRequest) -> Callable[[], asyncio.AbstractEventLoop]:
    return LOOPS[request.param]


@pytest.fixture
def run(new_loop: Callable[[], asyncio.AbstractEventLoop], small_heap: None) -> Iterator[Run]:
    """Provide `asyncio.run` for each kind of loop. The test fails if a loop reports an error, or anything warns."""
    reported: list[object] = []

    def run_on_new_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.get_loop().set_exception_handler(lambda _, context: reported.append(context))
            return runner.run(coroutine)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield run_on_new_loop
        gc.collect()
    assert [str(each.message) for each in caught] == []
    assert reported == []


@pytest.fixture
def url() -> Iterator[str]:
    with rpcfw.blocking.serve(Stock(), Bell()) as server:
        yield server.endpoint.address


@contextlib.contextmanager
def registry_with_stock() -> Iterator[str]:
    """Run a registry that lists a server, both as a provider of `Stock` and under the name "stock"."""
    thread, registry = LoopThread(), rpcfw.naming.serve("tcp://127.0.0.1:0")
    thread.run(registry.__aenter__)
    try:
        address = f"rpcfw://127.0.0.1:{registry.endpoint.port}"
        with (
            rpcfw.blocking.serve(Stock()) as server,
            rpcfw.blocking.register(server, address),
            rpcfw.blocking.bind(f"{address}/stock", server),
        ):
            yield address
    finally:
        thread.close(lambda: registry.__aexit__(None, None, None))


async def left(stock: Stock) -> list[int]:
    return [*await asyncio.gather(stock.left(), stock.left())]


def check_works_on_each_loop(run: Run, client: rpcfw.Client) -> None:
    earlier = client.stub(Stock)
    with_options = rpcfw.with_options(earlier, timeout_s=60, wait_for_ready=True)
    for _ in range(2):
        for stock in (earlier, with_options, client.stub(Stock)):
            assert run(left(stock)) == [3, 3]


@pytest.mark.parametrize(
    "options",
    [
        dict,
        lambda: {"wait_for_ready": True},
        lambda: {"cluster": rpcfw.ClusterOptions()},
        lambda: {"options": rpcfw.ConnectionOptions(pool_size=2, max_age_s=60)},
        lambda: {"middleware": [RateLimit(1000), ConcurrencyLimit(1, queue=5, max_wait_s=60), Hedge(60)]},
    ],
    ids=["plain", "waiting", "cluster", "pool", "middleware"],
)
def test_a_client_of_one_address_works_on_each_loop(run: Run, url: str, options: Callable[[], Any]) -> None:
    check_works_on_each_loop(run, rpcfw.connect(url, **options()))


def test_a_client_of_several_addresses_works_on_each_loop(run: Run, url: str) -> None:
    with rpcfw.blocking.serve(Stock()) as other:
        check_works_on_each_loop(run, rpcfw.connect(url, other.endpoint))


@pytest.mark.parametrize("source", [str, "{}/stock".format, open_registry], ids=["url", "name", "object"])
def test_a_client_of_a_registry_works_on_each_loop(run: Run, source: Callable[[str], Any]) -> None:
    with registry_with_stock() as address:
        check_works_on_each_loop(run, rpcfw.connect(source(address), wait_for_ready=True))


@pytest.mark.parametrize("scheme", ["tls", "grpc", "grpcs"])
def test_tls_and_grpc_work_on_each_loop(run: Run, scheme: str, tmp_path: Path) -> None:
    transports = {**rpcfw.transport.default_transports()}
    transports["tls"] = TlsTransport(write_certificate(trustme.CA(), tmp_path, "127.0.0.1"))
    listen = f"{'tcp' if scheme == 'grpc' else 'tls'}://127.0.0.1:0"
    with rpcfw.blocking.serve(
        Stock(), listen=listen, transports=transports, protocols=[rpcfw.grpc.Grpc()]
    ) as server:
        client = rpcfw.connect(f"{scheme}://127.0.0.1:{server.endpoint.port}", transports=transports)
        check_works_on_each_loop(run, client)


@pytest.mark.parametrize("scheme", ["tcp", "udp"])
def test_the_one_way_calls_of_each_loop_arrive(run: Run, scheme: str) -> None:
    async def note() -> None:
        await stub.note()

    stock = Stock()
    with rpcfw.blocking.serve(stock, listen=f"{scheme}://127.0.0.1:0") as server:
        stub = rpcfw.connect(server.endpoint).stub(Stock)
        for _ in range(3):
            run(note())
            assert stock.noted.acquire(timeout=60)


@rpcfw.service
class Worker:
    def __init__(self) -> None:
        self.is_frozen, self.may_go_on = threading.Event(), threading.Event()
        self.finished = threading.Semaphore(0)

    async def freeze(self, ballast: bytes) -> None:
        self.is_frozen.set()
        self.may_go_on.wait()

    @rpcfw.method(oneway=True)
    async def work(self, ballast: bytes) -> None:
        while not self.may_go_on.is_set():  # another thread sets it
            await asyncio.sleep(0.01)
        self.finished.release()


@pytest.fixture(params=["tcp", "tls", "grpc", "grpcs", "tcp cluster", "grpcs cluster"])
def busy(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: Any) -> Iterator[tuple[Worker, Worker]]:
    """Provide a `Worker` and its stub. A client that waits for that server while it closes would hang."""
    monkeypatch.setattr("rpcfw._protocols.native.session._LINGER_S", 3600)
    monkeypatch.setattr("rpcfw._protocols.grpc.client.session._LINGER_S", 3600)
    scheme, _, cluster = request.param.partition(" ")
    transports = {**rpcfw.transport.default_transports()}
    transports["tls"] = TlsTransport(write_certificate(trustme.CA(), tmp_path, "127.0.0.1"))
    worker = Worker()
    with rpcfw.blocking.serve(
        worker,
        listen=f"{'tcp' if scheme in ('tcp', 'grpc') else 'tls'}://127.0.0.1:0",
        transports=transports,
        protocols=[rpcfw.grpc.Grpc()],
        limits=rpcfw.Limits(block_threshold_s=None),
    ) as server:
        url = f"{scheme}://127.0.0.1:{server.endpoint.port}"
        options = rpcfw.ClusterOptions() if cluster else None
        yield worker, rpcfw.connect(url, transports=transports, cluster=options).stub(Worker)
        worker.may_go_on.set()


def test_the_end_of_a_loop_does_not_wait_for_a_frozen_server(run: Run, busy: tuple[Worker, Worker]) -> None:
    async def fill_the_socket() -> None:
        calls.append(asyncio.ensure_future(stub.freeze(b"")))
        await asyncio.to_thread(worker.is_frozen.wait)
        calls.extend(asyncio.ensure_future(stub.freeze(bytes(900_000))) for _ in range(20))
        await asyncio.sleep(0.02)

    worker, stub = busy
    calls: list[asyncio.Future[None]] = []
    run(fill_the_socket())


def test_the_end_of_a_loop_delivers_one_way_calls_but_does_not_await_their_handlers(
    run: Run, busy: tuple[Worker, Worker], caplog: pytest.LogCaptureFixture
) -> None:
    async def pages() -> AsyncIterator[None]:
        try:
            yield
        finally:
            await asyncio.sleep(0.01)  # the connection's own exit hook comes first
            await send()

    async def send() -> None:
        for _ in range(20):
            await stub.work(bytes(5000))

    async def start() -> None:
        await anext(unfinished)
        await send()

    worker, stub = busy
    unfinished = pages()
    run(start())
    worker.may_go_on.set()
    assert all(worker.finished.acquire(timeout=60) for _ in range(40))
    assert [each.message for each in caplog.records if each.levelname == "WARNING"] == []


def test_an_idle_client_reports_no_lost_call_at_the_end_of_its_loop(
    run: Run, url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def note() -> None:
        await stock.note()

    monkeypatch.setattr("rpcfw._protocols.native.client.delivery._IDLE_S", 0)
    stock = rpcfw.connect(url).stub(Stock)
    run(note())
    assert "may be lost" not in caplog.text


def test_callbacks_work_on_each_loop(run: Run, url: str) -> None:
    async def ring() -> int:
        return await bell.ring(Seven())

    bell = rpcfw.connect(url).stub(Bell)
    assert [run(ring()) for _ in range(3)] == [7, 7, 7]


@pytest.mark.parametrize("cluster", [None, rpcfw.ClusterOptions()], ids=["single", "cluster"])
def test_each_loop_follows_the_traffic_rules(run: Run, url: str, tmp_path: Path, cluster: Any) -> None:
    def set_timeout(timeout_s: int) -> None:
        path.write_text(f'[rpcfw.rules.services."{rpcfw.spec_of(Stock).name}"]\ntimeout_s = {timeout_s}\n')

    async def budget_s() -> float:
        return await stock.budget_s()

    path = tmp_path / "rules.toml"
    set_timeout(1000)
    stock = rpcfw.connect(url, cluster=cluster, rules=TrafficRules(path)).stub(Stock)
    assert 500 < run(budget_s()) < 1001
    set_timeout(20_000)
    assert 10_000 < run(budget_s()) < 20_001


def test_a_stub_that_uses_its_fast_path_moves_too(run: Run, url: str) -> None:
    async def call_often() -> set[int]:
        return {await stock.left() for _ in range(150)}

    stock = rpcfw.connect(url).stub(Stock)
    assert [run(call_often()) for _ in range(2)] == [{3}, {3}]


@pytest.mark.parametrize("cluster", [None, rpcfw.ClusterOptions()], ids=["single", "cluster"])
@pytest.mark.parametrize("calls_first", [False, True])
def test_a_later_loop_can_close_the_client(run: Run, url: str, cluster: Any, *, calls_first: bool) -> None:
    async def close() -> None:
        if calls_first:
            await left(stock)
        await client.close()

    client = rpcfw.connect(url, cluster=cluster)
    stock = client.stub(Stock)
    run(left(stock))
    run(close())
    with pytest.raises(rpcfw.RpcError, match="this client is closed"):
        run(left(stock))
    run(client.close())


def test_another_thread_is_told_to_use_the_blocking_client(run: Run, url: str) -> None:
    stock = rpcfw.connect(url).stub(Stock)
    run(left(stock))
    with ThreadPoolExecutor(1) as pool, pytest.raises(rpcfw.RpcError, match=r"rpcfw\.blocking\.connect"):
        pool.submit(lambda: run(left(stock))).result()
    assert run(left(stock)) == [3, 3]


@pytest.mark.parametrize("cluster", [None, rpcfw.ClusterOptions()], ids=["single", "cluster"])
def test_an_unfinished_generator_can_call_while_the_loop_ends(run: Run, url: str, cluster: Any) -> None:
    async def pages() -> AsyncIterator[None]:
        try:
            yield
        finally:
            for stock in stocks * 2:
                results.append(await stock.left())

    async def start() -> None:
        for stock in stocks:
            await stock.left()
        unfinished.append(pages())
        await anext(unfinished[-1])

    stocks = [rpcfw.connect(url, cluster=cluster).stub(Stock) for _ in range(2)]
    unfinished, results = list[AsyncIterator[None]](), list[int]()
    for _ in range(3):
        run(start())
    assert results == [3] * 12


@pytest.mark.filterwarnings("ignore:asynchronous generator:ResourceWarning")  # connecting uses some
def test_a_loop_can_go_on_after_it_has_closed_its_generators(
    new_loop: Callable[[], asyncio.AbstractEventLoop], url: str
) -> None:
    client = rpcfw.connect(url)
    with contextlib.closing(new_loop()) as loop:
        assert loop.run_until_complete(left(client.stub(Stock))) == [3, 3]
        loop.run_until_complete(loop.shutdown_asyncgens())
        assert loop.run_until_complete(left(client.stub(Stock))) == [3, 3]
        loop.run_until_complete(client.close())


@pytest.mark.usefixtures("small_heap")
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # such a loop abandons every transport
def test_the_client_survives_a_loop_that_is_closed_without_a_shutdown(
    new_loop: Callable[[], asyncio.AbstractEventLoop], url: str
) -> None:
    client = rpcfw.connect(url)
    for _ in range(2):
        with contextlib.closing(new_loop()) as loop:
            assert loop.run_until_complete(left(client.stub(Stock))) == [3, 3]
    with contextlib.closing(new_loop()) as loop:
        loop.run_until_complete(client.close())
    gc.collect()


@pytest.mark.usefixtures("small_heap")
@pytest.mark.filterwarnings("ignore::ResourceWarning")  # the client cannot tell when it may disconnect
def test_a_task_factory_that_wraps_coroutines_does_not_break_a_generator(url: str) -> None:
    async def wrapped(coroutine: Any) -> Any:
        return await coroutine

    async def pages() -> AsyncIterator[None]:
        try:
            yield
        finally:
            results.extend(await left(stock))

    async def start() -> None:
        loop = asyncio.get_running_loop()
        loop.set_task_factory(lambda loop, work, **options: asyncio.Task(wrapped(work), loop=loop, **options))
        await stock.left()
        unfinished.append(pages())
        await anext(unfinished[-1])

    client = rpcfw.connect(url)
    stock, unfinished, results = client.stub(Stock), list[AsyncIterator[None]](), list[int]()
    for _ in range(2):
        asyncio.run(start())
    asyncio.run(client.close())
    gc.collect()
    assert results == [3] * 4
