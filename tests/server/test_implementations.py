"""A served class must implement its methods. An interface's empty method does not count."""

from __future__ import annotations

import abc
import asyncio
import functools
import gc
from collections.abc import AsyncIterator
from typing import Any, Protocol, TypeVar

import pytest

import rpcfw
from rpcfw import InterfaceError

T_contra = TypeVar("T_contra", contravariant=True)


class Store(Protocol[T_contra]):
    async def put(self, item: T_contra) -> None: ...


@rpcfw.service("tests.Orders")
class Orders(Store[int], Protocol):
    async def get(self, order_id: int) -> int | None:
        """The order, None where there is none."""

    def watch(self, user: str) -> AsyncIterator[int]: ...

    def count(self) -> int | None:
        pass

    async def limit(self) -> int:
        return 5

    async def all(self) -> AsyncIterator[int]:
        """None, unless written otherwise."""
        if False:
            yield 0


class Whole(Orders):
    async def put(self, item: int) -> None:
        """Nothing is kept here, and that is on purpose."""

    async def get(self, order_id: int) -> int | None:
        return order_id

    async def watch(self, user: str) -> AsyncIterator[int]:
        yield 1

    def count(self) -> int:
        return 1


METHODS = {"put": "Store", "get": "Orders", "watch": "Orders", "count": "Orders"}
"""Those without a body, and where they are declared."""


async def refusal(implementation: Any) -> str:
    with pytest.raises(InterfaceError) as caught:
        rpcfw.serve(implementation)
    return str(caught.value)


@pytest.mark.parametrize(("attribute", "owner"), METHODS.items())
async def test_a_method_left_to_its_interface_is_rejected_by_name(attribute: str, owner: str) -> None:
    half = type("Half", (Orders,), {name: vars(Whole)[name] for name in METHODS if name != attribute})
    assert await refusal(half()) == (
        f"Half does not implement the method {attribute!r} of tests.Orders: the definition in {owner} has no body; "
        "override it in Half"
    )


async def test_a_default_with_a_body_may_be_kept() -> None:
    async with rpcfw.serve(Whole()) as server, rpcfw.connect(server.endpoint) as client:
        stub = client.stub(Orders)  # type: ignore[type-abstract,unused-ignore]
        assert await stub.limit() == 5
        await stub.put(3)
        everything: Any = stub.all()
        assert [item async for item in everything] == []


@rpcfw.service("tests.Empty")
class Empty:
    async def ping(self) -> None:
        """Answering is all it does."""


async def test_a_concrete_class_is_its_own_implementation() -> None:
    async with rpcfw.serve(Empty()) as server, rpcfw.connect(server.endpoint) as client:
        await client.stub(Empty).ping()


@rpcfw.service("tests.Abstract")
class Abstract:
    @abc.abstractmethod
    async def get(self) -> int:
        return 1


async def test_an_abstract_method_is_rejected_where_python_does_not_reject_it() -> None:
    lax: Any = type("Lax", (Abstract,), {})  # Abstract is no ABC, so Python makes an instance
    assert "does not implement the method 'get' of tests.Abstract" in await refusal(lax())


async def test_a_method_given_to_the_instance_counts() -> None:
    class Borrowing(Whole):
        get = Orders.get

        def __init__(self) -> None:
            async def get(order_id: int) -> int:
                return -order_id

            self.get = get  # type: ignore[method-assign,assignment,unused-ignore]

    async with rpcfw.serve(Borrowing()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Orders).get(3) == -3  # type: ignore[type-abstract,unused-ignore]


@rpcfw.service("tests.Sales")
class Sales(Protocol):
    async def sell(self, sku: str, note: str, *, loud: bool = False) -> list[Any]: ...


def passing(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        return function(self, *args, **kwargs)

    return wrapper


def with_session(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        return function(self, "session", *args, **kwargs)

    return wrapper


def selling(source: str, decorate: Any = lambda function: function) -> Any:
    """An implementation whose method has these parameters; it gives back those of the interface."""
    scope: dict[str, Any] = {}
    exec(
        f"async def sell(self, {source}): return [*map(str, {{k: v for k, v in locals().items()}}.values())][1:]",
        scope,
    )
    return type("Shop", (Sales,), {"sell": decorate(scope["sell"])})()


@pytest.mark.parametrize(
    ("source", "decorate", "got"),
    [
        ("sku, note, *, loud", None, ["tea", "quick", "True"]),
        ("article, remark, *, loud", None, ["tea", "quick", "True"]),
        ("article, remark, /, loud", None, ["tea", "quick", "True"]),
        ("sku, note, loud, price=3", None, ["tea", "quick", "True", "3"]),
        ("sku, note, *, price=3, loud=False", None, ["tea", "quick", "3", "True"]),
        ("*args, **kwargs", None, ["('tea', 'quick')", "{'loud': True}"]),
        ("sku, *rest, loud", None, ["tea", "True", "('quick',)"]),
        ("sku, note, loud", passing, ["tea", "quick", "True"]),
        ("session, sku, note, loud", with_session, ["session", "tea", "quick", "True"]),
    ],
)
async def test_an_implementation_that_takes_the_arguments_is_served_whatever_it_calls_them(
    source: str, decorate: Any, got: list[str]
) -> None:
    shop = selling(source, decorate or (lambda function: function))
    async with rpcfw.serve(shop) as server, rpcfw.connect(server.endpoint) as client:
        stub: Any = client.stub(Sales)  # type: ignore[type-abstract,unused-ignore]
        assert sorted(await stub.sell("tea", note="quick", loud=True)) == sorted(got)


@pytest.mark.parametrize(
    ("source", "decorate", "has", "why"),
    [
        ("sku, *, loud", None, "sku, *, loud", "too many positional arguments"),
        ("sku, note", None, "sku, note", "got an unexpected keyword argument 'loud'"),
        ("sku, note, price, loud", None, "sku, note, price, loud", "missing a required argument: 'price'"),
        ("sku, *, note, loud", None, "sku, *, note, loud", "too many positional arguments"),
        ("note, sku, loud", None, "note, sku, loud", "argument 'sku' would be passed to parameter 'note'"),
        ("note, sku, loud", passing, "note, sku, loud", "argument 'sku' would be passed to parameter 'note'"),
        (
            "sku, price=3, note='', *, loud",
            None,
            "sku, price=3, note='', *, loud",
            "argument 'note' would be passed to parameter 'price'",
        ),
    ],
)
async def test_an_implementation_that_takes_other_arguments_is_rejected_with_both_signatures(
    source: str, decorate: Any, has: str, why: str
) -> None:
    assert await refusal(selling(source, decorate or (lambda function: function))) == (
        f"Shop.sell(self, {has}) is incompatible with tests.Sales.sell(self, sku, note, *, loud=False): "
        f"{why}; change the signature to sell(self, sku, note, *, loud=False)"
    )


@rpcfw.service("tests.Peers")
class Peers(Protocol):
    async def beat(self) -> int: ...

    def cube(self, number: int) -> int: ...


class Node(Peers, Sales):
    async def beat(self) -> int:
        return 1

    def cube(self, number: int) -> int:
        return number**3

    async def sell(self, sku: str, note: str, *, loud: bool = False) -> list[Any]:
        return [sku]


async def test_a_class_that_implements_two_interfaces_serves_both() -> None:
    async with rpcfw.serve(Node()) as server, rpcfw.connect(server.endpoint) as client:
        assert [spec.name for spec in server.specs] == ["tests.Peers", "tests.Sales"]
        peers: Any = client.stub(Peers)  # type: ignore[type-abstract,unused-ignore]
        sales: Any = client.stub(Sales)  # type: ignore[type-abstract,unused-ignore]
        assert [await peers.beat(), await peers.cube(2), await sales.sell("tea", "")] == [1, 8, ["tea"]]


async def test_a_stub_of_a_class_with_two_interfaces_has_the_methods_of_both() -> None:
    async with rpcfw.serve(Node()) as server, rpcfw.connect(server.endpoint) as client:
        assert [await client.stub(Node).beat(), await client.stub(Node).sell("tea", "")] == [1, ["tea"]]
        with rpcfw.blocking.connect(server.endpoint) as blocking:
            stub = blocking.stub(Node)
            assert await asyncio.to_thread(lambda: [stub.beat(), stub.sell("tea", "")]) == [1, ["tea"]]


async def test_a_further_interface_is_left_to_an_implementation_of_its_own() -> None:
    class Shop(Sales):
        async def sell(self, sku: str, note: str, *, loud: bool = False) -> list[Any]:
            return ["of the shop"]

    async with rpcfw.serve(Node(), Shop()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Node).sell("tea", "") == ["of the shop"]


async def test_an_interface_that_extends_another_is_served_alone() -> None:
    @rpcfw.service("tests.Extended")
    class Extended(Node):
        async def more(self) -> int:
            return 2

    server = rpcfw.serve(Extended())
    assert [spec.name for spec in server.specs] == ["tests.Extended"]


async def test_serving_does_not_use_asyncio_apis_removed_in_python_3_16(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(asyncio, "iscoroutinefunction")
    async with rpcfw.serve(Whole()) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Orders).get(7) == 7


async def test_serving_an_object_does_not_materialize_its_dict() -> None:
    """Reading `__dict__` moves the attributes into a dictionary, which slows every later access."""

    class Counting(Whole):
        def __init__(self) -> None:
            self.asked = ["a list, which the collector sees"]

    served = Counting()
    async with rpcfw.serve(served) as server, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Orders).limit() == 5
        assert any(held is served.asked for held in gc.get_referents(served))
