"""Peers of different versions exchange the values that both know, and reject the others by name."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
from collections.abc import AsyncIterator
from typing import Any, Literal, NamedTuple

import msgspec
import pytest

import rpcfw
from rpcfw import Call, Code, Handler, RpcError
from tests.support.harness import Harness, until


class Red(enum.Enum):
    RED = "red"


class RedAndGreen(enum.Enum):
    RED = "red"
    GREEN = "green"


def paint(colour: Any) -> Any:
    """Return a version of the interface with these colours."""

    @rpcfw.service("tests.Paint")
    class Paint:
        async def mix(self, colour: colour) -> str:
            return colour.value

        async def last(self, name: str) -> colour:
            return colour(name)

        async def pour(self, colours: AsyncIterator[colour]) -> list[str]:
            return [one.value async for one in colours]

        async def all(self) -> AsyncIterator[colour]:
            for one in colour:
                yield one

    return Paint


async def stream(*items: Any) -> AsyncIterator[Any]:
    for item in items:
        yield item


async def test_a_server_rejects_only_the_value_that_it_does_not_know(tcp_harness: Harness) -> None:
    stub = tcp_harness.connect(await tcp_harness.serve(paint(Red)())).stub(paint(RedAndGreen))
    assert await stub.mix(RedAndGreen.RED) == "red"
    assert await stub.pour(stream(RedAndGreen.RED)) == ["red"]
    assert await stub.last("red") is RedAndGreen.RED
    told = r"'green'.*RedAndGreen: the server does not know the value 'green', which this client may send"
    with pytest.raises(RpcError, match=told) as caught:
        await stub.mix(RedAndGreen.GREEN)
    assert (caught.value.code, caught.value.executed) == (Code.INVALID_ARGUMENT, False)
    with pytest.raises(RpcError, match=told):
        await stub.pour(stream(RedAndGreen.RED, RedAndGreen.GREEN))


async def test_a_client_rejects_only_the_value_that_it_does_not_know(tcp_harness: Harness) -> None:
    stub = tcp_harness.connect(await tcp_harness.serve(paint(RedAndGreen)())).stub(paint(Red))
    assert await stub.last("red") is Red.RED
    told = r"'green'.*Red: this client does not know the value 'green', which the server may send"
    with pytest.raises(RpcError, match=told) as caught:
        await stub.last("green")
    assert (caught.value.code, caught.value.executed) == (Code.INTERNAL, True)
    with pytest.raises(RpcError, match=told):
        assert [one async for one in stub.all()]


async def test_an_error_about_something_else_does_not_blame_the_versions(tcp_harness: Harness) -> None:
    @rpcfw.service("tests.Paint")
    class Picky:
        async def mix(self, colour: Red) -> str:
            raise RpcError(Code.INVALID_ARGUMENT, "no brush")

    stub = tcp_harness.connect(await tcp_harness.serve(Picky())).stub(paint(RedAndGreen))
    with pytest.raises(RpcError, match=r"^INVALID_ARGUMENT: no brush$"):
        await stub.mix(RedAndGreen.RED)


async def test_an_old_client_calls_a_server_whose_parameter_got_a_default(tcp_harness: Harness) -> None:
    @rpcfw.service("tests.F")
    class Old:
        async def f(self, a: int) -> int:
            return a

    @rpcfw.service("tests.F")
    class New:
        async def f(self, a: int = 1) -> int:
            return a

    assert await tcp_harness.connect(await tcp_harness.serve(New())).stub(Old).f(5) == 5
    assert await tcp_harness.connect(await tcp_harness.serve(Old())).stub(New).f() == 1


async def test_a_difference_refers_to_client_and_server_instead_of_old_and_new(tcp_harness: Harness) -> None:
    @rpcfw.service("tests.Stock")
    class Wide:
        async def get(self, sku: str, region: str) -> str:
            return sku

    @rpcfw.service("tests.Stock")
    class Narrow:
        async def get(self, sku: str) -> int:
            return 1

    with pytest.raises(RpcError) as caught:
        await tcp_harness.connect(await tcp_harness.serve(Wide())).stub(Narrow).get("tea")
    _, _, told = caught.value.message.partition("127.0.0.1:")
    assert told.partition(": ")[2] == (
        "region: the server requires a parameter that this client does not have; "
        "the result: this client expects int, and the server sends str"
    )
    with pytest.raises(RpcError, match=r": the result: this client expects str, and the server sends int$"):
        await tcp_harness.connect(await tcp_harness.serve(Narrow())).stub(Wide).get("tea", "north")


async def test_each_direction_is_judged_by_itself(tcp_harness: Harness) -> None:
    """An int is read as a float, but not the other way round."""

    def declare(given: Any, got: Any) -> Any:
        @rpcfw.service("tests.Scale")
        class Scale:
            async def weigh(self, weight: given) -> got:
                return got(weight)

        return Scale

    served = await tcp_harness.serve(declare(float, int)())
    assert await tcp_harness.connect(served).stub(declare(int, float)).weigh(3) == 3.0
    served = await tcp_harness.serve(declare(int, float)())
    with pytest.raises(RpcError, match="weight: the server expects int, and this client sends float"):
        await tcp_harness.connect(served).stub(declare(float, int)).weigh(3.0)


class LatitudeFirst(NamedTuple):
    lat: float
    lon: float


class LongitudeFirst(NamedTuple):
    lon: float
    lat: float


async def test_fields_that_changed_places_are_not_swapped_silently(tcp_harness: Harness) -> None:
    def declare(point: Any) -> Any:
        @rpcfw.service("tests.Map")
        class Map:
            async def look(self, at: point) -> float:
                return at.lat

        return Map

    stub = tcp_harness.connect(await tcp_harness.serve(declare(LongitudeFirst)())).stub(
        declare(LatitudeFirst)
    )
    with pytest.raises(RpcError, match=r"the server reads the fields by position, as lon, lat") as caught:
        await stub.look(LatitudeFirst(1.0, 2.0))
    assert (caught.value.code, caught.value.executed) == (Code.FAILED_PRECONDITION, False)


async def test_equal_interfaces_skip_comparison_unless_the_server_omits_field_positions(
    tcp_harness: Harness,
) -> None:
    @rpcfw.service("tests.Map")
    class Map:
        async def look(self, at: LatitudeFirst) -> float:
            return at.lat

    gate = Gate()
    gate.open.set()
    server = await tcp_harness.serve(Map(), middleware=[gate])
    assert await tcp_harness.connect(server).stub(Map).look(LatitudeFirst(1.0, 2.0)) == 1.0
    assert gate.described == 0
    hello = server._connections.table.hello
    version, methods = hello.services["tests.Map"]
    assert methods["look"].places
    released = {name: msgspec.structs.replace(entry, places="") for name, entry in methods.items()}
    hello = msgspec.structs.replace(hello, services={**hello.services, "tests.Map": (version, released)})
    server._connections.table = dataclasses.replace(server._connections.table, hello=hello)
    assert await tcp_harness.connect(server).stub(Map).look(LatitudeFirst(1.0, 2.0)) == 1.0
    assert gate.described == 1


@dataclasses.dataclass
class PlainGift:
    text: str


@dataclasses.dataclass
class PaperGift:
    text: str
    paper: str


async def test_an_incompatible_optional_part_fails_only_calls_that_use_it(tcp_harness: Harness) -> None:
    def declare(gift: Any) -> Any:
        @rpcfw.service("tests.Shop")
        class Shop:
            async def buy(self, sku: str, gift: gift | None = None) -> str:
                return sku

            async def gift_of(self, sku: str) -> gift | None:
                return None

        return Shop

    stub = tcp_harness.connect(await tcp_harness.serve(declare(PaperGift)())).stub(declare(PlainGift))
    assert await stub.buy("tea") == "tea"
    with pytest.raises(
        RpcError, match=r"PlainGift\.paper: the server requires a field that this client does not"
    ):
        await stub.buy("tea", PlainGift("for you"))
    assert await stub.gift_of("tea") is None
    other_way = tcp_harness.connect(await tcp_harness.serve(declare(PlainGift)())).stub(declare(PaperGift))
    with pytest.raises(RpcError, match=r"PaperGift\.paper: this client requires a field") as caught:
        await other_way.gift_of("tea")  # it could be read only where it is None
    assert caught.value.code is Code.FAILED_PRECONDITION


def large(values: Any) -> Any:
    """An interface of many methods."""
    methods: dict[str, Any] = {}
    for index in range(20):

        async def call(self: Any, value: Any) -> str:
            return str(value)

        call.__name__ = f"call_{index}"
        call.__annotations__ = {"value": values, "return": str}
        methods[call.__name__] = call
    return rpcfw.service("tests.Large")(type("Large", (), methods))


class Gate:
    """Middleware that counts descriptions, and holds or refuses them."""

    def __init__(self, code: Code | None = None) -> None:
        self.described = 0
        self.open = asyncio.Event()
        self._code = code

    def __call__(self, handler: Handler) -> Handler:
        async def passed(call: Call) -> Any:
            if call.method.name == "describe":
                self.described += 1
                await self.open.wait()
                if self._code is not None:
                    raise RpcError(self._code, "not for you")
            return await handler(call)

        return passed


async def test_a_server_is_asked_once_however_many_methods_differ(tcp_harness: Harness) -> None:
    gate = Gate()
    stub = tcp_harness.connect(await tcp_harness.serve(large(Literal["a"])(), middleware=[gate])).stub(
        large(Literal["a", "b"])
    )
    calls = [asyncio.create_task(getattr(stub, f"call_{index}")("a")) for index in range(20)]
    await until(lambda: gate.described)
    calls[0].cancel()  # the one that asked: another does
    await until(lambda: gate.described == 2)
    gate.open.set()
    assert await asyncio.gather(*calls[1:]) == ["a"] * 19
    described = gate.described
    assert await stub.call_0("a") == "a"
    assert gate.described == described


async def test_a_call_waits_for_a_description_no_longer_than_it_may(tcp_harness: Harness) -> None:
    gate = Gate()
    stub = tcp_harness.connect(await tcp_harness.serve(large(Literal["a"])(), middleware=[gate])).stub(
        large(Literal["a", "b"])
    )
    asks = asyncio.create_task(stub.call_0("a"))
    await until(lambda: gate.described)
    with pytest.raises(RpcError) as caught:
        await rpcfw.with_options(stub, timeout_s=0.001).call_1("a")
    assert (caught.value.code, caught.value.executed) == (Code.DEADLINE_EXCEEDED, False)
    gate.open.set()
    assert await asks == "a"


@pytest.mark.parametrize("code", [Code.PERMISSION_DENIED, Code.UNAUTHENTICATED])
async def test_a_server_that_does_not_describe_itself_is_called_anyway(
    tcp_harness: Harness, code: Code
) -> None:
    gate = Gate(code)
    gate.open.set()
    stub = tcp_harness.connect(await tcp_harness.serve(large(Literal["a"])(), middleware=[gate])).stub(
        large(Literal["a", "b"])
    )
    assert await stub.call_0("a") == "a"


async def test_the_description_request_carries_the_calls_token(tcp_harness: Harness) -> None:
    def with_token(handler: Handler) -> Handler:
        async def passed(call: Call) -> Any:
            if call.metadata.get("token") != "t":
                raise RpcError(Code.RESOURCE_EXHAUSTED, f"no token for {call.method.path}")
            return await handler(call)

        return passed

    served = await tcp_harness.serve(large(Literal["a"])(), middleware=[with_token])
    stub = tcp_harness.connect(served).stub(large(Literal["a", "b"]))
    assert await rpcfw.with_options(stub, metadata={"token": "t"}).call_0("a") == "a"


async def test_a_call_is_retried_if_the_connection_is_lost_before_the_description_arrives(
    tcp_harness: Harness,
) -> None:
    asked: list[str] = []

    def cut_once(handler: Handler) -> Handler:
        async def passed(call: Call) -> Any:
            asked.append(call.method.name)
            if asked == ["describe"]:
                for connection in list(served._connections):
                    connection.session.link.abort()
            return await handler(call)

        return passed

    served = await tcp_harness.serve(large(Literal["a"])(), middleware=[cut_once])
    stub = tcp_harness.connect(served).stub(large(Literal["a", "b"]))
    assert await stub.call_0("a") == "a"
    assert asked == ["describe", "describe", "call_0"]
