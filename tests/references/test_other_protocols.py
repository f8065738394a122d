"""Methods with references over HTTP, gRPC and datagrams, and in the registry and the metrics."""

import asyncio
import dataclasses
import logging
from typing import Protocol

import httpx
import pytest

import rpcfw
import rpcfw.grpc
import rpcfw.http
from rpcfw import Code, Ref, RpcError, naming
from rpcfw.generic import generic_stub, schema_from
from rpcfw.telemetry.owners import Owners


@rpcfw.service
class Ticket(Protocol):
    async def number(self) -> int: ...


class Seven:
    async def number(self):
        return 7


@dataclasses.dataclass
class Envelope:
    tickets: dict[str, Ref[Ticket] | None]


@rpcfw.service
class Desk:
    async def hello(self) -> str:
        return "hello"

    @rpcfw.http.get("/tickets")
    async def take_one(self) -> Ref[Ticket]:
        return Seven()

    async def show(self, envelope: Envelope) -> int:
        self.kept = envelope.tickets["a"]
        return await self.kept.number()

    @rpcfw.method(oneway=True)
    async def drop(self, ticket: Ref[Ticket]) -> None: ...


@rpcfw.service
class Dispenser:
    async def take(self) -> Ref[Ticket]:
        return Seven()


@rpcfw.service("Desk")
class PlainDesk(Protocol):
    async def take_one(self) -> str: ...


def omitted_in(caplog, level):
    messages = [record.getMessage() for record in caplog.records if record.levelno == level]
    return sorted(message.split()[0] for message in messages if "by reference" in message)


async def test_http_omits_methods_with_references(caplog):
    caplog.set_level(logging.INFO)
    http = rpcfw.http.Http()
    async with (
        rpcfw.serve(Desk(), protocols=[http]),
        httpx.AsyncClient(base_url=http.endpoints[0], trust_env=False) as web,
    ):
        assert (await web.post("/Desk/hello", json={})).json() == "hello"
        for response in (await web.get("/tickets"), await web.post("/Desk/show", json={})):
            assert response.status_code == 501
            assert "is not available over HTTP" in response.text
        assert list((await web.get("/openapi.json")).json()["paths"]) == ["/Desk/hello"]
    assert omitted_in(caplog, logging.INFO) == ["Desk/drop", "Desk/show"]
    assert omitted_in(caplog, logging.WARNING) == ["Desk/take_one"]  # its route has no effect


async def test_grpc_omits_methods_with_references(caplog):
    caplog.set_level(logging.INFO)
    grpc = rpcfw.grpc.Grpc()
    async with rpcfw.serve(Desk(), Dispenser(), protocols=[grpc]), rpcfw.connect(grpc.endpoints[0]) as client:
        assert await client.stub(Desk).hello() == "hello"
        for interface in (Desk, PlainDesk):  # rejected by the client, and by the server
            with pytest.raises(RpcError, match="passes objects by reference") as raised:
                await client.stub(interface).take_one()
            assert raised.value.code is Code.UNIMPLEMENTED
        assert list((await schema_from(client, "Desk"))["methods"]) == ["Hello"]
        assert not (await schema_from(client, "Dispenser"))["methods"]
    assert omitted_in(caplog, logging.INFO) == ["Desk/drop", "Desk/show", "Desk/take_one", "Dispenser/take"]
    assert omitted_in(caplog, logging.WARNING) == []


async def test_datagram_endpoint_rejects_references():
    async with (
        rpcfw.serve(Desk(), listen="udp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        with pytest.raises(RpcError, match="by reference, which requires a connection") as raised:
            await client.stub(Desk).drop(Seven())
    assert raised.value.code is Code.UNIMPLEMENTED


@pytest.mark.parametrize("method", ["take_one", "show", "drop"])
async def test_generic_stub_rejects_references(method):
    async with rpcfw.serve(Desk()) as server, rpcfw.connect(server.endpoint) as client:
        desk = await generic_stub(client, "Desk")
        assert await desk.call("hello") == "hello"
        with pytest.raises(RpcError, match="call it from Python with a stub"):
            await desk.call(method)


async def test_references_from_a_lookup_outlive_the_name_and_the_registry():
    callbacks = []

    def record(handler):
        def handle(call):
            callbacks.append(call.method.path)
            return handler(call)

        return handle

    async with naming.serve("tcp://127.0.0.1:0") as registry, rpcfw.serve(Desk()) as server:
        url = f"{registry.endpoint.address.replace('tcp', 'rpcfw')}/desk"
        async with (
            naming.bind(url, server) as binding,
            naming.lookup(url, Desk, callback_middleware=[record]) as desk,
        ):
            ticket = await desk.take_one()
            await binding.leave()
            await registry.close()
            assert await ticket.number() == 7
            assert await desk.show(Envelope({"a": Seven()})) == 7
        with pytest.raises(rpcfw.ReferenceLost):
            await ticket.number()
    assert callbacks == ["Ticket/number"]


async def test_metrics_count_exported_and_held_references():
    owners = Owners()

    def gauges():
        return {
            (each.name, point.attributes["role"]): point.value
            for each in owners.measure()
            if each.name.endswith(".references")
            for point in each.points
        }

    async with rpcfw.serve(Desk()) as server, rpcfw.connect(server.endpoint) as client:
        owners.add(server)
        owners.add(client)
        desk = client.stub(Desk)
        tickets = [await desk.take_one(), await desk.take_one()]
        await desk.show(Envelope({"a": Seven()}))
        assert await asyncio.gather(*(ticket.number() for ticket in tickets)) == [7, 7]
        assert gauges() == {
            ("rpcfw.server.references", "exported"): 2,
            ("rpcfw.server.references", "held"): 1,
            ("rpcfw.client.references", "exported"): 1,
            ("rpcfw.client.references", "held"): 2,
        }
    assert list(gauges().values()) == [0, 0, 0, 0]
