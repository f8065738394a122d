"""Constructors that receive stubs in `in_memory`, and its blocking form."""

import asyncio
import dataclasses
import os
import threading
from collections.abc import AsyncIterator
from typing import Annotated, Any, Protocol
from unittest import mock

import msgspec
import pytest

import rpcfw
from rpcfw.auth import Login, Principal
from rpcfw.testing.memory import in_memory


@rpcfw.service("wired.Catalog")
class Catalog(Protocol):
    async def price(self, sku: str) -> int: ...

    def skus(self) -> AsyncIterator[str]: ...


class CatalogService(Catalog):
    async def price(self, sku: str) -> int:
        return 4

    async def skus(self) -> AsyncIterator[str]:
        yield "tea"
        await asyncio.Event().wait()


@rpcfw.service("wired.Stock")
class Stock(Protocol):
    def left(self) -> int: ...


class StockService(Stock):
    def left(self) -> int:
        return 3


@rpcfw.service("wired.Pricing")
class Pricing(Protocol):
    async def quote(self) -> int: ...


class Quoting:
    catalog: Any

    async def quote(self) -> int:
        return 2 * await self.catalog.price("tea")


class PricingService(Quoting, Pricing):
    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog


async def quote(*services: object, **options: Any) -> int:
    async with in_memory(*services, **options) as client:
        return await client.stub(Pricing).quote()


# Declarations


class Inherited(PricingService): ...


class HasCatalog(Quoting):
    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog


class AfterProtocol(Pricing, HasCatalog):
    quote = Quoting.quote


class Quoted(Quoting, Pricing):
    def __init__(self, *, catalog: "Catalog", other: "Undefined" = None, **more: Any) -> None:  # noqa: F821
        self.catalog = catalog


type Products = Catalog


class Aliased(Quoting, Pricing):
    def __init__(self, catalog: Products) -> None:
        self.catalog = catalog


@dataclasses.dataclass(frozen=True, slots=True)
class Fields(Quoting, Pricing):
    catalog: "Catalog"
    seen: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class InitOnly(Quoting, Pricing):
    products: dataclasses.InitVar[Catalog]

    def __post_init__(self, products: Catalog) -> None:
        self.catalog = products


@rpcfw.service("wired.Pricing")
class Struct(msgspec.Struct):
    catalog: "Catalog"

    async def quote(self) -> int:
        return 2 * await self.catalog.price("tea")


@pytest.mark.parametrize(
    "cls", [PricingService, Inherited, AfterProtocol, Quoted, Aliased, Fields, InitOnly, Struct]
)
async def test_a_constructor_receives_a_stub(cls):
    assert await quote(cls, CatalogService) == 8


async def test_a_parameter_with_a_default_keeps_it():
    class Optional(Pricing):
        def __init__(self, catalog: Catalog | None = None, stock: Stock = StockService()) -> None:  # noqa: B008
            self.given = catalog, type(stock)

        async def quote(self) -> int:
            return int(self.given == (None, StockService))

    assert await quote(Optional, CatalogService) == 1


async def test_a_built_in_base_class_needs_no_signature():
    class Table(Pricing, dict[str, int]):
        async def quote(self) -> int:
            return len(self)

    assert await quote(Table) == 0


@rpcfw.service("wired.Mixed")
class Mixed(Protocol):
    def first(self) -> int: ...

    async def second(self) -> int: ...


@rpcfw.service("wired.Depot")
class Depot(Protocol):
    def open(self) -> rpcfw.Ref[Stock]: ...


@pytest.mark.parametrize(
    ("annotation", "reason"),
    [
        (int, "int is not a service interface"),
        (Catalog | None, "is not a service interface"),
        (rpcfw.Stub, "Stub is not a service interface"),
        (Annotated[Catalog, rpcfw.Depends(CatalogService)], "remove Annotated"),
        ("Missing", "refers to 'Missing', which is not defined"),
        (CatalogService, "CatalogService is an implementation; annotate the parameter with Catalog"),
        (Mixed, "both def and async methods.*MixedStub or MixedBlockingStub"),
        (Depot, "wired.Depot/open returns a reference.*DepotStub"),
    ],
)
async def test_a_parameter_that_cannot_be_provided_is_named(annotation, reason):
    class Needy(Quoting, Pricing):
        def __init__(self, catalog: Catalog, other: annotation) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=f"parameter 'other' of .*Needy: .*{reason}"):
        await quote(Needy)


async def test_a_parameter_needs_an_annotation_and_a_keyword():
    class Bare(Quoting, Pricing):
        def __init__(self, catalog) -> None: ...

    class Positional(Quoting, Pricing):
        def __init__(self, catalog: Catalog, /) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match=r"'catalog'.*has no annotation"):
        await quote(Bare)
    with pytest.raises(rpcfw.InterfaceError, match=r"'catalog'.*positional-only"):
        await quote(Positional)


async def test_an_interface_is_not_instantiated():
    with pytest.raises(
        rpcfw.InterfaceError, match="Catalog is an interface; pass a class that implements it"
    ):
        await quote(PricingService, Catalog)


# Fakes and cycles


async def test_a_mock_replaces_a_service():
    fake = mock.create_autospec(Catalog, instance=True)
    fake.price.return_value = 50
    assert await quote(PricingService, fake) == 100


async def test_a_fake_class_may_omit_methods():
    class Fake(Catalog):
        async def price(self, sku: str) -> int:
            return 1

    assert await quote(PricingService, Fake) == 2


async def test_a_missing_service_is_unimplemented():
    class Asking(PricingService):
        async def quote(self) -> int:
            with pytest.raises(rpcfw.RpcError) as caught:
                await self.catalog.price("tea")
            return caught.value.code

    assert await quote(Asking) == rpcfw.Code.UNIMPLEMENTED


async def test_services_can_call_each_other():
    class Circular(Catalog):
        def __init__(self, pricing: Pricing) -> None:
            self.pricing, self.calls = pricing, 0

        async def price(self, sku: str) -> int:
            self.calls += 1
            return await self.pricing.quote() if self.calls == 1 else 1

    assert await quote(PricingService, Circular) == 4


async def test_services_do_not_send_the_credentials_of_the_test():
    tokens = []

    def authenticate(call: rpcfw.Call) -> Principal:
        tokens.append(call.metadata.get("token"))
        return Principal("ada")

    def sign(handler):
        return lambda call: handler(call.with_metadata({"token": "secret"}))

    await quote(PricingService, CatalogService, middleware=[Login(authenticate)], client_middleware=[sign])
    assert tokens == ["secret", None]


# Blocking stubs and pools


async def test_a_def_method_calls_a_def_interface():
    class Counting(Pricing):
        def __init__(self, stock: Stock) -> None:
            self.stock = stock

        def quote(self) -> int:
            return 2 * self.stock.left()

    assert await quote(Counting, StockService) == 6


async def test_a_blocking_stub_on_the_event_loop_names_the_fix():
    class Impatient(Quoting, Pricing):
        def __init__(self, stock: Stock) -> None:
            stock.left()

    with pytest.raises(rpcfw.RpcError, match=r"from a def method.*asyncio\.to_thread") as caught:
        await quote(Impatient, StockService)
    assert caught.value.code is rpcfw.Code.FAILED_PRECONDITION


async def test_a_blocking_stub_fails_after_the_block():
    stubs = []

    class Leaking(Quoting, Pricing):
        def __init__(self, stock: Stock) -> None:
            stubs.append(stock)

    async with in_memory(Leaking, StockService):
        assert await asyncio.to_thread(stubs[0].left) == 3
    with pytest.raises(rpcfw.RpcError, match="closed"):
        await asyncio.to_thread(stubs[0].left)


@rpcfw.service("wired.Crunching")
class Crunching:
    def __init__(self, catalog: Catalog, stock: Stock) -> None:
        self.catalog, self.stock = catalog, stock

    async def price(self) -> int:
        return await self.catalog.price("tea")

    @rpcfw.in_process
    def pid(self) -> int:
        return os.getpid()

    @rpcfw.in_process
    def problem(self, attribute: str) -> str:
        try:
            getattr(self, attribute).with_options()
        except TypeError as error:
            return str(error)
        return ""


@pytest.mark.slow
async def test_a_pool_process_works_without_the_stubs():
    limits = rpcfw.Limits(processes=1, block_threshold_s=None)
    async with in_memory(Crunching, CatalogService, StockService, limits=limits) as client:
        crunching = client.stub(Crunching)
        assert await crunching.pid() != os.getpid()
        assert await crunching.price() == 4
        for attribute in ("catalog", "stock"):
            problem = await crunching.problem(attribute)
            assert f"{attribute} cannot be pickled" in problem
            assert "@rpcfw.in_thread" in problem


# Startup and shutdown


def recording(events: list[object]) -> type:
    class Recording(PricingService):
        async def __aenter__(self) -> None:
            self.skus = self.catalog.skus()
            events.append(await anext(self.skus))

        async def __aexit__(self, *exc_info: object) -> None:
            await self.skus.aclose()
            events.append(("exit", await self.catalog.price("tea")))

        async def quote(self) -> int:
            rpcfw.after_reply(self._later)
            return 0

        async def _later(self) -> None:
            await rpcfw.wait_for_shutdown()
            await asyncio.sleep(0.02)
            events.append(("later", await self.catalog.price("tea")))

    return Recording


async def test_stubs_work_from_enter_to_exit_which_follows_background_work():
    events = []
    await quote(recording(events), CatalogService)
    assert events == ["tea", ("later", 4), ("exit", 4)]


async def test_a_one_way_call_can_still_use_stubs_when_the_block_ends():
    prices = []

    @rpcfw.service("wired.Notices")
    class Notices:
        def __init__(self, catalog: Catalog) -> None:
            self.catalog = catalog

        @rpcfw.method(oneway=True)
        async def notify(self) -> None:
            await asyncio.sleep(0.02)
            prices.append(await self.catalog.price("tea"))

    async with in_memory(Notices, CatalogService) as client:
        await client.stub(Notices).notify()
    assert prices == [4]


async def test_objects_are_not_entered_and_a_lifespan_takes_over():
    events = []
    async with in_memory(recording(events)(CatalogService())):
        pass
    async with in_memory(recording(events), CatalogService, lifespan=asyncio.Lock()):
        pass
    assert events == []


# The blocking form


def test_a_plain_block_yields_a_blocking_client_and_leaves_no_thread():
    before = set(threading.enumerate())
    with in_memory(PricingService, CatalogService) as client:
        pricing = client.stub(Pricing)
        assert pricing.quote() == 8
    assert set(threading.enumerate()) <= before
    with pytest.raises(rpcfw.RpcError, match="closed"):
        pricing.quote()


def test_a_plain_block_receives_blocking_references():
    class DepotService(Depot):
        def open(self) -> rpcfw.Ref[Stock]:
            return StockService()

    with in_memory(DepotService) as client, client.stub(Depot).open() as stock:
        assert stock.left() == 3


def test_a_plain_block_survives_a_closed_client():
    with in_memory(PricingService, CatalogService) as client:
        client.close()


@pytest.mark.parametrize("method", ["__aenter__", "__aexit__"])
def test_a_plain_block_raises_the_errors_of_startup_and_shutdown(method):
    class Failing(PricingService):
        async def __aenter__(self) -> None: ...

        async def __aexit__(self, *exc_info: object) -> None: ...

    before = set(threading.enumerate())
    with (
        mock.patch.object(Failing, method, side_effect=OSError("no database")),
        pytest.raises(OSError, match="no database"),
        in_memory(Failing),
    ):
        pass
    assert set(threading.enumerate()) <= before
