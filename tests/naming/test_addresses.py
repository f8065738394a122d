"""A name reaches only its holder, although other processes answer at the holder's address."""

import asyncio
import contextlib

import pytest

import rpcfw
import rpcfw.blocking
from rpcfw import Code, RpcError, naming
from rpcfw._protocols.native.session import Session
from rpcfw.transport import TcpTransport
from tests.naming.places import QUIET, Shop, Stock
from tests.naming.test_holders import at_site

pytestmark = pytest.mark.usefixtures("caplog")  # unreachable servers are logged

ADDRESS = "tcp://shared:7000"


@contextlib.asynccontextmanager
async def following(url, interface, **options):
    async with rpcfw.connect(url, **options) as client:
        yield client.stub(interface)


both_ways = pytest.mark.parametrize("reach", [following, naming.lookup])


async def replace_server(site, label, enter):
    """Kill the server at `ADDRESS`, if any, and start another. It enters the result of `enter(server)`."""

    async def main(_):
        shop, enter = site.next_server
        async with rpcfw.serve(shop, listen=ADDRESS, limits=QUIET) as server, enter(server):
            await server.wait_closed()

    site.next_server = Shop(label), enter
    if host := site.simulation.hosts.get("shared"):
        host.crash()
        host.restart()
    else:
        site.simulation.host("shared", main)
    await asyncio.sleep(0.1)


@both_ways
@pytest.mark.parametrize("is_connected", [True, False])
def test_a_neighbour_at_the_address_of_a_crashed_holder_gets_no_calls(reach, is_connected):
    async def scenario(site):
        left, right = f"{site.url}/left", f"{site.url}/right"
        await replace_server(site, "left", lambda server: naming.bind(left, server))
        async with reach(left, Shop, options=rpcfw.ConnectionOptions(pool_size=2)) as shop:
            if is_connected:
                assert await shop.who() == "left"
            await replace_server(site, "right", lambda server: naming.bind(right, server))
            with pytest.raises(RpcError, match=f"{ADDRESS} does not hold the name 'left'") as raised:
                await shop.who()
            assert raised.value.code is Code.UNAVAILABLE
            await asyncio.sleep(10)
            with pytest.raises(RpcError):
                await shop.who()

    at_site("one", scenario)


@both_ways
def test_a_restarted_holder_gets_calls_once_it_has_rebound_the_name(reach):
    async def scenario(site):
        url = f"{site.url}/oven"
        await replace_server(site, "first", lambda server: naming.bind(url, server))
        async with reach(url, Shop) as shop:
            assert await shop.who() == "first"
            await replace_server(site, "second", lambda server: naming.rebind(url, server))
            assert await shop.who() == "second"

    at_site("one", scenario)


@both_ways
def test_a_new_server_gets_no_calls_while_no_registry_can_confirm_it(reach):
    async def scenario(site):
        url = f"{site.url}/oven"
        await replace_server(site, "first", lambda server: naming.bind(url, server))
        async with reach(url, Shop) as shop:
            assert await shop.who() == "first"
            await site.simulation.hosts["names1"].stop()
            await replace_server(site, "second", contextlib.nullcontext)
            with pytest.raises(RpcError, match="the name 'oven'"):
                await shop.who()

    at_site("one", scenario)


@both_ways
def test_a_client_reconnects_to_the_holder_without_a_registry(reach):
    async def scenario(site):
        await site.start("only", naming.bind)
        async with reach(f"{site.url}/oven", Shop, options=rpcfw.ConnectionOptions(max_age_s=1)) as shop:
            assert await shop.who() == "only"
            await site.simulation.crash("names1")
            await asyncio.sleep(5)
            assert await shop.who() == "only"

    at_site("one", scenario)


@both_ways
def test_a_name_that_is_bound_to_an_address_reaches_any_server_there(reach):
    async def scenario(site):
        url = f"{site.url}/oven"
        async with naming.bind(url, ADDRESS, Shop), reach(url, Shop) as shop:
            for label in ("first", "second"):
                await replace_server(site, label, contextlib.nullcontext)
                assert await shop.who() == label

    at_site("one", scenario)


@pytest.mark.parametrize("answers", [True, False], ids=["late", "never"])
def test_a_call_waits_for_the_heartbeat_that_identifies_the_server(answers, monkeypatch):
    answer_ping = Session._ping

    def answer_later(session, *frame):
        if answers:
            asyncio.get_running_loop().call_later(0.2, answer_ping, session, *frame)

    async def scenario(site):
        await site.start("only", naming.bind)
        async with naming.lookup(f"{site.url}/oven", Shop, timeout_s=None) as shop:
            monkeypatch.setattr(Session, "_ping", answer_later)
            if answers:
                assert await shop.who() == "only"
            else:
                with pytest.raises(RpcError, match="did not answer the first heartbeat"):
                    await shop.who()

    at_site("one", scenario)


def test_a_client_leaves_a_running_server_if_another_behind_the_same_proxy_takes_the_name():
    class Proxy(TcpTransport):
        target = "old"

        async def connect(self, endpoint, receiver):
            if endpoint.host == "shared":
                endpoint = rpcfw.Endpoint.parse(f"tcp://{self.target}:7000")
            return await super().connect(endpoint, receiver)

    def rebind(url, server):
        return naming.rebind(url, server, advertise=ADDRESS)

    async def scenario(site):
        proxy = Proxy()
        await site.start("old", rebind)
        async with following(f"{site.url}/oven", Shop, transports={"tcp": proxy}) as shop:
            assert await shop.who() == "old"
            proxy.target = "new"
            await site.start("new", rebind)
            await asyncio.sleep(1.5)
            assert await shop.who() == "new"

    at_site("one", scenario)


def test_a_blocking_lookup_does_not_reach_another_server_at_the_holders_address():
    with (
        rpcfw.blocking.BlockingServer(naming.serve("tcp://127.0.0.1:0")) as registry,
        rpcfw.blocking.serve(Stock()) as holder,
        rpcfw.blocking.serve(Stock()) as other,
    ):
        url = f"rpcfw://127.0.0.1:{registry.endpoint.port}/stock"
        with (
            rpcfw.blocking.bind(url, holder, advertise=other.endpoint),
            rpcfw.blocking.lookup(url, Stock) as stock,
            pytest.raises(RpcError, match="does not hold the name 'stock'"),
        ):
            stock.left()
