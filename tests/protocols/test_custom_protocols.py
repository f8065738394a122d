"""A custom protocol shares the server's services, limits, middleware, deadlines and observers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from typing import Any, Self

import pytest

import rpcfw
from rpcfw import Code, Limits, ObservedCall, Observer, RefusedRequest
from tests.protocols.json_lines import JsonLines


class OutOfStock(rpcfw.ServiceError):
    sku: str


@rpcfw.service("shop.Orders")
class Orders:
    def __init__(self) -> None:
        self.event_log: asyncio.Queue[str] = asyncio.Queue()
        self.go_on = asyncio.Event()

    async def get(self, number: int, prefix: str = "order") -> str:
        return f"{prefix} {number} for {rpcfw.current_call().metadata.get('user', 'nobody')}"

    @rpcfw.method(raises=[OutOfStock])
    async def buy(self, sku: str) -> None:
        raise OutOfStock(sku)

    async def watch(self, count: int) -> AsyncIterator[int]:
        try:
            for number in range(count):
                yield number
            await self.go_on.wait()
        finally:
            self.event_log.put_nowait("watch ended")

    async def wait(self) -> str:
        self.event_log.put_nowait("begun")
        try:
            await self.go_on.wait()
        except asyncio.CancelledError:
            self.event_log.put_nowait("cancelled")
            raise
        return "done"


class Peer:
    """Writes lines, and reads them."""

    def __init__(self, protocol: JsonLines) -> None:
        self._port = int(protocol.endpoints[0].rpartition(":")[2])
        self._calls = 0

    async def __aenter__(self) -> Self:
        self._reader, self.writer = await asyncio.open_connection("127.0.0.1", self._port)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.close()

    async def ask(self, path: str, **options: Any) -> Any:
        self.tell(path, **options)
        return await self.hear()

    def tell(self, path: str, **options: Any) -> None:
        self._calls += 1
        self.writer.write(json.dumps({"id": self._calls, "call": path, **options}).encode() + b"\n")

    async def hear(self) -> Any:
        """The next line, without its number."""
        message = json.loads(await self._reader.readline())
        assert message.pop("id") <= self._calls
        return message


class OutcomeLog(Observer):
    """Notes how calls ended."""

    def __init__(self) -> None:
        self.ended: list[tuple[str, Code | None, int, bool]] = []
        self.refused: list[RefusedRequest] = []

    def end(self, seen: ObservedCall, token: Any) -> None:
        has_bytes = seen.request_bytes > 0 and seen.reply_bytes > 0 and ":" in seen.peer
        self.ended.append((seen.call.method.name, seen.code, seen.items_sent, has_bytes))

    def refuse(self, refused: RefusedRequest) -> None:
        self.refused.append(refused)


def only_members(handler: rpcfw.Handler) -> rpcfw.Handler:
    async def check(call: rpcfw.Call) -> Any:
        if call.metadata.get("user") == "eve":
            raise rpcfw.RpcError(Code.PERMISSION_DENIED, "not eve", executed=False)
        return await handler(call)

    return check


def serve(orders: Orders, **options: Any) -> tuple[rpcfw.Server, JsonLines]:
    protocol = JsonLines()
    options.setdefault("limits", Limits(block_threshold_s=None))
    return rpcfw.serve(orders, protocols=[protocol], **options), protocol


@pytest.mark.both_loops
async def test_another_protocol_serves_the_same_methods_through_the_dispatcher() -> None:
    orders, seen = Orders(), OutcomeLog()
    server, protocol = serve(orders, observers=[seen], middleware=[only_members])
    async with server, Peer(protocol) as peer, rpcfw.connect(server.endpoint) as client:
        assert await client.stub(Orders).get(1) == "order 1 for nobody"
        seen.ended.clear()
        answer = await peer.ask("shop.Orders/get", **{"with": {"number": 7}, "metadata": {"user": "ada"}})
        assert answer == {"result": "order 7 for ada"}
        assert await peer.ask("shop.Orders/watch", **{"with": {"count": 2}}) == {"item": 0}
        assert await peer.hear() == {"item": 1}
        orders.go_on.set()
        assert await peer.hear() == {"end": True}
        denied = await peer.ask("shop.Orders/get", **{"with": {"number": 7}, "metadata": {"user": "eve"}})
        assert denied == {"error": "PERMISSION_DENIED: not eve", "refused": True}
        sold_out = await peer.ask("shop.Orders/buy", **{"with": {"sku": "tea"}})
        assert sold_out == {"error": "OutOfStock: sku='tea'", "refused": False}
    assert seen.ended == [
        ("get", None, 0, True),
        ("watch", None, 2, True),
        ("get", Code.PERMISSION_DENIED, 0, True),
        ("buy", Code.UNKNOWN, 0, True),
    ]
    assert not seen.refused


@pytest.mark.both_loops(uvloop="scenarios")
async def test_invalid_and_over_limit_requests_are_rejected() -> None:
    orders, seen = Orders(), OutcomeLog()
    connection = rpcfw.ConnectionLimits(max_metadata_bytes=100)
    server, protocol = serve(
        orders, observers=[seen], limits=Limits(max_running=1, connection=connection, block_threshold_s=None)
    )
    requests: list[tuple[str, Mapping[str, Any], str]] = [
        ("shop.Orders/got", {}, "UNIMPLEMENTED: there is no method 'shop.Orders/got' here"),
        ("shop.Orders/get", {"with": {"number": "7"}}, "INVALID_ARGUMENT: shop.Orders/get: number"),
        ("shop.Orders/get", {"metadata": {"x": "y" * 100}}, "RESOURCE_EXHAUSTED: the metadata is 105 bytes"),
        (
            "shop.Orders/get",
            {"metadata": {"User": "ada"}},
            "INVALID_ARGUMENT: metadata key must be a non-empty lowercase string, got 'User'",
        ),
        ("shop.Orders/wait", {}, ""),
        (
            "shop.Orders/get",
            {"with": {"number": 7}},
            "RESOURCE_EXHAUSTED: the server has reached its limit of 1 concurrent calls",
        ),
    ]
    async with server, Peer(protocol) as peer:
        for path, options, error in requests:
            peer.tell(path, **options)
            if not error:
                assert await orders.event_log.get() == "begun"
                continue
            answer = await peer.hear()
            assert error in answer["error"]
            assert answer["refused"]
        orders.go_on.set()
        assert await peer.hear() == {"result": "done"}
        assert server.running == 0
    assert [refused.known for refused in seen.refused] == [False, True, True, True, True]


@pytest.mark.both_loops
@pytest.mark.slow
async def test_a_call_ends_with_its_deadline_and_with_its_client() -> None:
    orders = Orders()
    server, protocol = serve(orders)
    async with server:
        async with Peer(protocol) as peer:
            answer = await peer.ask("shop.Orders/wait", timeout_s=1.0)  # time for it to begin
            assert (
                "DEADLINE_EXCEEDED: shop.Orders/wait: the handler was cancelled because the deadline was exceeded"
                in answer["error"]
            )
            assert [await orders.event_log.get() for _ in range(2)] == ["begun", "cancelled"]
            peer.tell("shop.Orders/wait")
            assert await peer.ask("shop.Orders/watch", **{"with": {"count": 1}}) == {"item": 0}
        assert sorted([await orders.event_log.get() for _ in range(3)]) == [
            "begun",
            "cancelled",
            "watch ended",
        ]


async def test_a_drain_waits_for_the_calls_of_all_protocols_and_no_longer_than_its_grace() -> None:
    orders = Orders()
    server, protocol = serve(orders)
    await server.start()
    async with Peer(protocol) as peer:
        peer.tell("shop.Orders/wait")
        assert await orders.event_log.get() == "begun"
        draining = asyncio.create_task(server.drain())
        while protocol._server.is_serving():  # on Windows, asyncio leaks a connection that races with `close`
            await asyncio.sleep(0)
        with pytest.raises(ConnectionRefusedError):
            async with Peer(protocol):
                pass
        assert not draining.done()
        orders.go_on.set()
        assert await peer.hear() == {"result": "done"}
        await draining

    orders = Orders()
    server, protocol = serve(orders)
    await server.start()
    async with Peer(protocol) as peer:
        peer.tell("shop.Orders/wait")
        assert await orders.event_log.get() == "begun"
        await server.close()
        assert orders.event_log.get_nowait() == "cancelled"
        assert (await peer.hear())["error"] == "UNAVAILABLE: shop.Orders/wait: the server has shut down"
    assert server.running == 0


async def test_a_protocol_that_cannot_start_keeps_the_server_from_starting() -> None:
    class Taken(JsonLines):
        async def start(self, dispatcher: rpcfw.Dispatcher) -> None:
            raise OSError("the port is taken")

    first = JsonLines()
    server = rpcfw.serve(Orders(), protocols=[first, Taken()])
    with pytest.raises(OSError, match="the port is taken"):
        await server.start()
    with pytest.raises(ConnectionRefusedError):
        await Peer(first).__aenter__()
    with pytest.raises(TypeError, match=r"protocols\[0\]=<class JsonLines> is a class"):
        rpcfw.serve(Orders(), protocols=[JsonLines])  # type: ignore[list-item]  # the mistake


async def test_a_startup_error_is_reported_even_if_a_protocol_fails_to_close(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rpcfw._server.server.ENDING_S", 0.0)

    class Stuck(JsonLines):
        async def start(self, dispatcher: rpcfw.Dispatcher) -> None:
            raise OSError("no port is free")

        async def close(self) -> None:
            await asyncio.Event().wait()

    with pytest.raises(OSError, match="no port is free"):
        await asyncio.wait_for(rpcfw.serve(Orders(), protocols=[Stuck()]).start(), 5)
