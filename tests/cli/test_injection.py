"""`rpcfw run` passes stubs to constructors and factories."""

import asyncio
import contextlib
import functools
import os
import re
import signal
import sys
import urllib.request
from pathlib import Path

import pytest

import rpcfw
import rpcfw.raft
from rpcfw import naming
from rpcfw._cli.output import CommandError, Exit
from rpcfw._cli.serve.app_loader import load, opened
from rpcfw.telemetry.statistics import StatisticsService
from rpcfw.transport import MemoryTransport
from tests.cli.conftest import TIMEOUT_S, Start


@rpcfw.service("wired.Catalog")
class Catalog:
    async def price(self) -> int:
        return 4


@rpcfw.service("wired.Pricing")
class Pricing:
    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog

    async def quote(self) -> int:
        return 2 * await self.catalog.price()


@pytest.fixture
def events():
    return []


@pytest.fixture
async def open_app(events):
    """`opened`, with a client for a catalog."""
    async with rpcfw.serve(Catalog()) as server:

        @contextlib.asynccontextmanager
        async def connect():
            events.append("connect")
            async with rpcfw.connect(server.endpoint) as client:
                yield client
            events.append("close")

        yield functools.partial(opened, connect=connect)


def create(catalog: "Catalog") -> Pricing:
    return Pricing(catalog)


async def create_async(catalog: Catalog) -> Pricing:
    return Pricing(catalog)


@contextlib.asynccontextmanager
async def create_managed(catalog: "Catalog"):
    yield Pricing(catalog)


class Builder:
    def __call__(self, size: int, catalog: "Catalog") -> Pricing:
        return Pricing(catalog)

    @classmethod
    def build(cls, catalog: "Catalog") -> Pricing:
        return Pricing(catalog)


@pytest.mark.parametrize(
    "target",
    [Pricing, create, create_async, create_managed, Builder.build, functools.partial(Builder(), 3)],
)
async def test_a_class_or_a_factory_receives_stubs(open_app, target):
    async with open_app(target) as app:
        assert await app.served[0].quote() == 8


async def test_one_client_serves_all_and_closes_after_the_services(open_app, events):
    class Closing(Pricing):
        async def __aenter__(self) -> None: ...

        async def __aexit__(self, *exc_info: object) -> None:
            events.append(await self.quote())

    def create_all(catalog: Catalog) -> list[object]:
        return [Closing, Pricing]

    async with open_app(create_all):
        pass
    assert events == ["connect", 8, "close"]


async def test_a_fixed_address_is_not_tried_before_the_first_call():
    client = rpcfw.connect("mem://own", transports={"mem": MemoryTransport()}, cluster=rpcfw.ClusterOptions())
    async with opened(Pricing, connect=lambda: client):
        assert not client.nodes


async def test_no_client_is_opened_for_defaults(open_app, events):
    def create_alone(catalog: Catalog = Catalog()) -> Pricing:  # noqa: B008
        return Pricing(catalog)

    async with open_app(create_alone) as app:
        assert type(app.served[0].catalog) is Catalog
        assert not app.has_lifespan
    assert events == []


async def test_a_replicated_service_gets_no_stubs(open_app, events):
    @rpcfw.raft.replicated
    @rpcfw.service("wired.Seats")
    class Seats:
        def __init__(self, catalog: Catalog) -> None: ...

        async def take(self) -> None: ...

    with pytest.raises(CommandError, match=r"'catalog' of .*Seats: a replicated service"):
        await open_app(Seats).__aenter__()
    assert events == []


CONTRACT = """
from typing import Protocol
import rpcfw

@rpcfw.service("wired.Catalog")
class Catalog(Protocol):
    async def price(self) -> int: ...
"""
BASES = """
{future}
import dataclasses
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import wired_contract
    from wired_contract import Catalog

class Written:
    def __init__(self, catalog: wired_contract.Catalog) -> None:
        self.catalog = catalog

@dataclasses.dataclass
class Generated:
    catalog: Catalog
"""
DERIVED = """
import dataclasses, rpcfw, wired_bases

@rpcfw.service
class Written(wired_bases.Written):
    async def ping(self) -> None: ...

@rpcfw.service
@dataclasses.dataclass
class Generated(wired_bases.Generated):
    size: int = 0
    async def ping(self) -> None: ...
"""


@pytest.mark.parametrize("future", ["", "from __future__ import annotations"])
async def test_an_inherited_annotation_is_read_in_its_own_module(open_app, folder, monkeypatch, future):
    modules = {"wired_contract": CONTRACT, "wired_bases": BASES.format(future=future), "wired_app": DERIVED}
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(folder)
    try:
        async with open_app(load("wired_app")) as app:
            assert [await service.catalog.price() for service in app.served] == [4, 4]
    finally:
        for name in modules:
            sys.modules.pop(name, None)


FRONT = """
import sys, rpcfw
from rpcfw.auth import Login, Principal
from stubs import CatalogBlockingStub, CatalogStub

@rpcfw.service("wired.Pricing")
class Pricing:
    def __init__(self, catalog: CatalogBlockingStub) -> None:
        self.catalog = catalog

    def quote(self) -> int:
        return 2 * self.catalog.price()

def create(catalog: CatalogBlockingStub, other: CatalogStub) -> rpcfw.Server:
    assert isinstance(other, CatalogStub)
    assert "rpcfw://" not in str(sys.argv), "the URL of a registry may contain a password"
    return rpcfw.serve(Pricing(catalog), middleware=[Login(lambda call: Principal("ada"))])
"""
ALONE = """
import sys
import rpcfw

@rpcfw.service
class Alone:
    def __init__(self) -> None:
        print("has a client:", "rpcfw._client.client" in sys.modules)

    async def ping(self) -> None: ...
"""
LISTEN = ("--listen", "tcp://127.0.0.1:0")


@pytest.fixture
def front(folder: Path, rpcfw) -> Path:
    (folder / "wired_contract.py").write_text(CONTRACT)
    try:
        assert rpcfw("gen", "wired_contract", "-o", "stubs").code == 0
    finally:
        sys.modules.pop("wired_contract", None)
    (folder / "front.py").write_text(FRONT)
    return folder / "front.py"


async def quote(endpoint: str) -> int:
    async with rpcfw.connect(endpoint) as client:
        return await client.stub(Pricing).quote()


@pytest.mark.slow
async def test_workers_start_first_and_report_their_calls(front: Path, start: Start):
    token = "sixteen-letters-or-more"
    Path("token").write_text(token)
    options = ["--workers", "2", "--metrics", "127.0.0.1:0", "--statistics-token-file", "token"]
    async with naming.serve("tcp://127.0.0.1:0") as registry:
        url = str(registry.endpoint).replace("tcp:", "rpcfw:")
        running = start("run", "front:create", *LISTEN, "--register", url, *options)
        page = (await asyncio.to_thread(running.wait_for, "metrics: ")).partition("metrics: ")[2]
        endpoint, _ = await asyncio.to_thread(running.serving)
        await asyncio.to_thread(running.wait_for, "2 workers serve")
        async with rpcfw.serve(Catalog()) as catalog, rpcfw.register(catalog, url):
            async with rpcfw.connect(endpoint) as client, asyncio.timeout(TIMEOUT_S):
                while True:  # until the worker has discovered the catalog
                    with contextlib.suppress(rpcfw.RpcError):
                        assert await client.stub(Pricing).quote() == 8
                        break
                metadata = {"authorization": f"Bearer {token}"}
                reports = await rpcfw.with_options(client.stub(StatisticsService), metadata=metadata).read()
            assert any("wired.Catalog/price" in report.outgoing for report in reports)
            text = await asyncio.to_thread(lambda: urllib.request.urlopen(page, timeout=TIMEOUT_S).read())
            assert re.search(rb'rpc_client_call_duration_seconds_count{.*"wired.Catalog/price"', text)
            running.signal(signal.SIGTERM)
            assert await asyncio.to_thread(running.code) == 0
    assert "Traceback" not in running.text


@pytest.mark.slow
async def test_a_reloaded_service_receives_new_stubs(front: Path, start: Start):
    async with rpcfw.serve(Catalog()) as catalog:
        Path("rpcfw.toml").write_text(f'[rpcfw.client]\nservers = ["{catalog.endpoint}"]\n')
        running = start("run", "front:Pricing", *LISTEN, "--reload", "--config", "rpcfw.toml")
        endpoint, _ = await asyncio.to_thread(running.serving)
        assert await quote(endpoint) == 8
        front.write_text(FRONT.replace("2 *", "10 *"))
        endpoint, _ = await asyncio.to_thread(running.serving)
        assert await quote(endpoint) == 40
        running.signal(signal.SIGINT)
        assert await asyncio.to_thread(running.code) == 0


@pytest.mark.slow
def test_a_stub_without_servers_is_a_usage_error(front: Path, start: Start):
    running = start("run", "front:Pricing", *LISTEN)
    assert running.code() == Exit.USAGE
    assert re.search(r"'catalog' of Pricing.*rpcfw\.client\.servers", running.text)


@pytest.mark.slow
def test_a_service_without_stubs_does_not_import_the_client(folder: Path, start: Start):
    (folder / "alone.py").write_text(ALONE)
    assert "False" in start("run", "alone:Alone", *LISTEN).wait_for("has a client:")


@pytest.mark.slow
def test_a_missing_metrics_package_is_reported_as_without_stubs(front: Path, start: Start, monkeypatch):
    (front.parent / "prometheus_client.py").write_text("raise ModuleNotFoundError(name='prometheus_client')")
    monkeypatch.setenv("PYTHONPATH", str(front.parent), prepend=os.pathsep)
    monkeypatch.setenv("RPCFW_CLIENT__SERVERS", "tcp://127.0.0.1:7000")  # never called
    running = start("run", "front:Pricing", *LISTEN, "--metrics", "127.0.0.1:0")
    assert running.code() == Exit.FAILED
    assert "error: --metrics: PrometheusMetrics requires" in running.text
