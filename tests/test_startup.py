"""Pins what a process imports, and when: a client only what it uses, and a server everything before it listens."""

import os
import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.slow

INTERFACE = """
import asyncio, dataclasses, sys
from typing import Protocol
import rpcfw

@dataclasses.dataclass
class Order:
    id: int

class SoldOut(rpcfw.ServiceError):
    item: str

@rpcfw.service("tests.Shop")
class Shop(Protocol):
    async def get(self, order_id: int) -> Order: ...
    @rpcfw.method(raises=[SoldOut])
    async def buy(self, item: str) -> None: ...
    async def wait(self) -> None: ...
    async def imports(self) -> list[str]: ...

def imported_since(modules):
    return sorted({*sys.modules} - modules)
"""
REFERENCES = """
@rpcfw.service("tests.Cart")
class Cart(Protocol):
    async def total(self) -> int: ...

@rpcfw.service("tests.Carts")
class Carts(Protocol):
    async def cart(self) -> rpcfw.Ref[Cart]: ...
"""
SERVER = """
class Basket(Cart):
    async def total(self) -> int:
        return 3

class Store(Shop, Carts):
    async def get(self, order_id: int) -> Order:
        return Order(100 // order_id)
    async def buy(self, item: str) -> None:
        raise SoldOut(item)
    async def wait(self) -> None:
        await asyncio.Event().wait()
    async def cart(self) -> rpcfw.Ref[Cart]:
        return Basket()
    async def imports(self) -> list[str]:
        for package in (rpcfw, rpcfw.limiter, rpcfw.middleware, rpcfw.registry):
            for name in {*package.__all__} - {"lookup", "naming"}:
                getattr(package, name)
        async with rpcfw.connect(f"static://{server.endpoint.host}:{server.endpoint.port}") as client:
            await client.stub(Shop).get(1)
        return [name for name in imported_since(at_start) if name.startswith("rpcfw")]

async def main():
    global server, at_start
    async with rpcfw.serve(Store(), listen="tcp://127.0.0.1:0") as server:
        at_start = {*sys.modules}
        print(server.endpoint, flush=True)
        await server.wait_closed()

asyncio.run(main())
"""
UNUSED = (
    "pydantic",
    "rpcfw._client.cluster",
    "rpcfw._core.interface.implementation",
    "rpcfw._protocols.dispatcher",
    "rpcfw._protocols.grpc",
    "rpcfw._protocols.http",
    "rpcfw._protocols.native.datagram",
    "rpcfw._protocols.native.server",
    "rpcfw._protocols.protobuf",
    "rpcfw._server",
    "rpcfw.auth",
    "rpcfw.balancer",
    "rpcfw.breaker",
    "rpcfw.config",
    "rpcfw.detector",
    "rpcfw.health",
    "rpcfw.limiter.gradient",
    "rpcfw.middleware.hedge",
    "rpcfw.middleware.idempotency.cache",
    "rpcfw.naming",
    "rpcfw.raft",
    "rpcfw.registry.file",
    "rpcfw.registry.registration",
    "rpcfw.router",
    "rpcfw.telemetry",
    "rpcfw.transactions",
)
"""The packages and modules that a client with one address does not load."""


@pytest.fixture(scope="module")
def run():
    """Start a server, and yield a function that runs a client's code with its `url` and returns the printed words."""
    serving = [sys.executable, "-c", INTERFACE + REFERENCES + SERVER]
    with subprocess.Popen(serving, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        url = server.stdout.readline().strip()

        def run(code, declarations=""):
            command = [
                sys.executable,
                "-c",
                f"{INTERFACE}{declarations}url = {url!r}\n{textwrap.dedent(code)}",
            ]
            done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
            assert (done.returncode, done.stderr) == (0, "")
            return done.stdout.split()

        yield run
        server.kill()


def test_an_async_client_loads_neither_server_nor_cluster_nor_unused_middleware(run):
    modules = run("""
        async def main():
            async with rpcfw.connect(url) as client:
                assert await client.stub(Shop).get(1) == Order(100)
        asyncio.run(main())
        print(*sys.modules)
    """)
    assert "rpcfw._client.client" in modules
    assert not {*modules} & {*UNUSED}


def test_a_blocking_client_loads_neither_server_nor_cluster_nor_unused_middleware(run):
    modules = run("""
        with rpcfw.blocking.connect(url) as client:
            assert client.stub(Shop).get(1) == Order(100)
        print(*sys.modules)
    """)
    assert "rpcfw._client.client" in modules
    assert not {*modules} & {*UNUSED}


def test_a_client_imports_nothing_after_its_first_call_even_if_calls_fail(run):
    assert not run("""
        @rpcfw.service("tests.Shop")
        class NewerShop(Protocol):
            async def get(self, order_id: str) -> Order: ...
            async def refund(self) -> None: ...

        async def fails(call, error_type=rpcfw.RpcError):
            try:
                await call()
            except error_type:
                return
            raise AssertionError("the call has succeeded")

        async def main():
            async with rpcfw.connect(url) as client:
                shop = client.stub(Shop)
                await shop.get(1)
                modules = {*sys.modules}
                await fails(lambda: shop.buy("tea"), SoldOut)
                await fails(lambda: shop.get(0))
                await fails(lambda: shop.get(object()))
                await fails(lambda: shop.get(order=1), TypeError)
                await fails(rpcfw.with_options(shop, timeout_s=0.01).wait)
                await fails(lambda: client.stub(NewerShop).get("1"))
                await fails(client.stub(NewerShop).refund)
            await fails(lambda: shop.get(1))
            print(*imported_since(modules))
        asyncio.run(main())
    """)


def test_references_are_loaded_when_they_are_declared_and_not_during_a_call(run):
    code = """
        with rpcfw.blocking.connect(url) as client:
            client.stub(Shop).get(1)
            modules = {*sys.modules}
            with client.stub(Carts).cart() as cart:
                assert cart.total() == 3
        print(*imported_since(modules))
    """
    assert not run(code, REFERENCES)


def test_a_finalizer_can_catch_an_error_by_its_name_at_exit(run):
    assert run("""
        class Session:
            def __del__(self):
                print(rpcfw.RpcError.__name__)
        sys.modules["session"] = Session()  # Python removes it at exit, after the modules of rpcfw
    """) == ["RpcError"]


def test_a_server_has_nothing_left_to_import_once_it_listens(run):
    assert not run("""
        with rpcfw.blocking.connect(url) as client:
            print(*client.stub(Shop).imports())
    """)


def test_the_names_for_handlers_and_errors_need_no_import_once_a_client_exists(run):
    assert not run("""
        rpcfw.connect(url)
        modules = {*sys.modules}
        rpcfw.current_call, rpcfw.with_options, rpcfw.aclosing, rpcfw.detached, rpcfw.metadata_values
        rpcfw.set_reply_metadata, rpcfw.as_result, rpcfw.mark_started, rpcfw.wait_started, rpcfw.Principal
        print(*imported_since(modules))
    """)


@pytest.mark.parametrize(
    ("first_line", "check"),
    [
        ("import rpcfw", "{*rpcfw._imports._deferred} <= {*sys.modules}"),
        ("", "'rpcfw' not in sys.modules"),
    ],
    ids=["used", "only installed"],
)
def test_pytest_imports_the_deferred_modules_before_a_test_can_patch_anything(tmp_path, first_line, check):
    (tmp_path / "test_it.py").write_text(f"{first_line}\nimport sys\ndef test_it(): assert {check}\n")
    command = [sys.executable, "-m", "pytest", "-p", "pytest_rpcfw", str(tmp_path)]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout


def test_creating_a_server_without_services_imports_the_deferred_modules(run):
    assert not run("rpcfw.serve(); print(*{*rpcfw._imports._deferred} - {*sys.modules})")
