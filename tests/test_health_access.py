"""Health checks pass a server's rate limit, and do not reveal the services that a port hides."""

import json
import pkgutil
import re

import httpx
import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.health import Health, Status
from rpcfw.http import Http
from rpcfw.middleware import RateLimit, only_for
from tests.protocols.grpc.raw import framed

STANDARD = "/grpc.health.v1.Health"


@rpcfw.service
class Shop:
    health: Health

    async def ping(self) -> None: ...

    async def billing_status(self) -> Status:
        return await self.health.check("Billing")


@rpcfw.service
class Billing:
    async def charge(self) -> None: ...


@pytest.mark.both_loops(uvloop="scenarios")
async def test_health_checks_neither_use_nor_exceed_a_rate_limit():
    async with (
        rpcfw.serve(Shop(), middleware=[RateLimit(1e-6)]) as server,
        rpcfw.connect(server.endpoint, retry=None) as client,
    ):
        await client.stub(Health).check()
        await client.stub(Shop).ping()
        with pytest.raises(rpcfw.RpcError, match="rate limit"):
            await client.stub(Shop).ping()
        assert await client.stub(Health).check() is Status.SERVING


@pytest.mark.both_loops(uvloop="scenarios")
async def test_health_checks_can_have_their_own_rate_limit():
    async with (
        rpcfw.serve(Shop(), middleware=[only_for(Health, RateLimit(1e-6))]) as server,
        rpcfw.connect(server.endpoint, retry=None) as client,
    ):
        await client.stub(Health).check()
        with pytest.raises(rpcfw.RpcError, match="rate limit"):
            await client.stub(Health).check()


def build_request(web, way, service):
    message = json.dumps({"service": service})
    if way.endswith("Watch"):
        headers = {"content-type": "application/connect+json"}
        return web.build_request("POST", way, content=framed(message.encode()), headers=headers)
    return web.build_request("POST", way, json={"service": service})


@pytest.mark.parametrize(
    "way", ["/rpcfw.Health/check", "/rpcfw.Health/watch", f"{STANDARD}/Check", f"{STANDARD}/Watch"]
)
async def test_a_hidden_service_looks_like_an_unknown_one(way):
    shop = Shop()
    protocol = (Grpc if way.startswith(STANDARD) else Http)(listen="127.0.0.1:0", expose=[Shop])
    async with (
        rpcfw.serve(shop, Billing(), protocols=[protocol]) as server,
        httpx.AsyncClient(
            base_url=protocol.endpoints[0].replace("grpc:", "http:"),
            trust_env=False,
            verify=False,
            timeout=100,
        ) as web,
        rpcfw.connect(server.endpoint) as native,
    ):
        shop.health = server.health
        if isinstance(protocol, Http):
            assert (await web.post("/Shop/billing_status")).json() == "SERVING"
        assert await native.stub(Health).check("Billing") is Status.SERVING
        server.health.end()  # a watch now ends after its first item
        exposed, hidden, unknown = [
            (await web.send(build_request(web, way, name))).text for name in ("Shop", "Billing", "Nothing")
        ]
    assert "NOT_SERVING" in exposed
    assert "Billing" not in unknown
    assert hidden == unknown.replace("Nothing", "Billing")


def test_the_docstring_of_rate_limit_names_the_health_interface():
    [name] = re.findall(r"only_for\(([\w.]+),", RateLimit.__doc__)
    assert pkgutil.resolve_name(name) is Health
