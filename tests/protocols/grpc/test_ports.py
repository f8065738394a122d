"""A port can speak only gRPC, and a port without reflection describes no interface."""

import grpc
import httpx
import pytest
import trustme

import rpcfw
import rpcfw.http
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.registry import MemoryRegistry

GRPC = "grpc://127.0.0.1:0"
TCP = "tcp://127.0.0.1:0"


@rpcfw.service("shop.Stock")
class Stock:
    async def count(self, sku: str = "") -> int:
        return 3


async def count_at(url):
    async with rpcfw.connect(url, retry=None) as client:
        return await client.stub(Stock).count()


async def describe_over_http(web, url):
    """Return the status of each request that would reveal an interface."""
    responses = [
        await web.get(f"{url}/openapi.json"),
        await web.post(f"{url}/rpcfw.Reflection/list"),
        await web.post(f"{url}/rpcfw.Reflection/describe", json={"service": "shop.Stock"}),
    ]
    return {response.status_code for response in responses}


async def test_a_grpc_address_serves_grpcio_and_is_registered_as_grpc():
    registry = MemoryRegistry()
    async with (
        rpcfw.serve(Stock(), listen=GRPC, protocols=[Grpc()]) as server,
        rpcfw.register(server, registry),
    ):
        assert str(server.endpoint) == f"grpc://127.0.0.1:{server.endpoint.port}"
        assert await count_at(registry) == 3
        async with grpc.aio.insecure_channel(f"127.0.0.1:{server.endpoint.port}") as channel:
            assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01"


async def test_the_other_protocols_are_only_served_at_the_other_addresses():
    http = Http()
    async with rpcfw.serve(Stock(), listen=[GRPC, TCP], protocols=[Grpc(), http]) as server:
        only_grpc, shared = (f"127.0.0.1:{endpoint.port}" for endpoint in server.endpoints)
        assert http.endpoints == [f"http://{shared}"]
        assert await count_at(f"tcp://{shared}") == 3
        with pytest.raises(rpcfw.RpcError):
            await count_at(f"tcp://{only_grpc}")
        async with httpx.AsyncClient(timeout=None, verify=False) as web:
            with pytest.raises(httpx.TransportError):
                await web.post(f"http://{only_grpc}/shop.Stock/count", json={})
        async with httpx.AsyncClient(http1=False, http2=True, timeout=None, verify=False) as web:
            for method, content_type, body in [
                ("count", "application/json", b"{}"),
                ("Count", "application/json", b"{}"),
                ("Count", "application/proto", b""),
                ("Count", "application/grpc-web", bytes(5)),
            ]:
                request = {"content": body, "headers": {"content-type": content_type}}
                assert (await web.post(f"http://{shared}/shop.Stock/{method}", **request)).status_code == 200
                assert (
                    await web.post(f"http://{only_grpc}/shop.Stock/{method}", **request)
                ).status_code == 415


async def test_a_grpcs_address_uses_tls(tmp_path):
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    credentials = grpc.ssl_channel_credentials(authority.cert_pem.bytes())
    listen = f"grpcs://127.0.0.1:0?cert={tmp_path}/own.pem"
    async with (
        rpcfw.serve(Stock(), listen=listen, protocols=[Grpc()]) as server,
        grpc.aio.secure_channel(f"127.0.0.1:{server.endpoint.port}", credentials) as channel,
    ):
        assert str(server.endpoint) == f"grpcs://127.0.0.1:{server.endpoint.port}"
        assert await channel.unary_unary("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01"


@pytest.mark.posix("Unix sockets")
async def test_a_unix_socket_can_speak_only_grpc(tmp_path_factory):
    url = f"unix://{tmp_path_factory.mktemp('s')}/s"
    async with rpcfw.serve(Stock(), listen=f"{url}?protocol=grpc", protocols=[Grpc()]) as server:
        assert str(server.endpoint) == f"{url}?protocol=grpc"
        assert await count_at(server.endpoint) == 3
        with pytest.raises(rpcfw.RpcError):
            await count_at(url)


async def test_a_grpc_address_requires_the_protocol():
    for protocols in ([], [Grpc("127.0.0.1:0")]):
        with pytest.raises(ValueError, match=r"cannot listen on grpc://127.0.0.1:0.*Grpc\(\)"):
            await rpcfw.serve(Stock(), listen=GRPC, protocols=protocols).start()


def test_a_certificate_on_an_unencrypted_address_is_an_error():
    with pytest.raises(ValueError, match="has the option cert=; use grpcs://"):
        rpcfw.serve(Stock(), listen=f"{GRPC}?cert=own.pem", protocols=[Grpc()])


@pytest.mark.parametrize("option", ["cert", "ca"])
def test_a_certificate_on_a_tcp_address_is_an_error(option):
    with pytest.raises(ValueError, match=f"has the option {option}=; use tls://"):
        rpcfw.serve(Stock(), listen=f"tcp://127.0.0.1:0?{option}=own.pem")


async def test_a_grpc_server_cannot_advertise_a_native_address():
    async with rpcfw.serve(Stock(), listen=GRPC, protocols=[Grpc()]) as server:
        with pytest.raises(ValueError, match="advertise a grpc:// or grpcs:// address"):
            async with rpcfw.register(server, MemoryRegistry(), advertise="tcp://127.0.0.1:7000"):
                pass


async def test_a_protocol_without_a_port_is_an_error():
    with pytest.raises(ValueError, match=r"Http has no port, because grpc://127.0.0.1:0 only serves gRPC"):
        await rpcfw.serve(Stock(), listen=GRPC, protocols=[Grpc(), Http()]).start()


@pytest.mark.parametrize("order", [1, -1])
async def test_reflection_is_off_for_every_protocol_on_the_port(order):
    shared, separate = Http(), Http("127.0.0.1:0")
    async with (
        rpcfw.serve(Stock(), protocols=[Grpc(reflection=False), shared, separate][::order]) as server,
        rpcfw.connect(server.endpoint) as client,
        httpx.AsyncClient(timeout=None, verify=False) as web,
    ):
        with pytest.raises(rpcfw.RpcError, match="UNIMPLEMENTED"):
            await client.stub(rpcfw.Reflection).describe("shop.Stock")
        assert await describe_over_http(web, shared.endpoints[0]) == {404}
        assert await describe_over_http(web, separate.endpoints[0]) == {200}
        assert (await web.post(f"{shared.endpoints[0]}/shop.Stock/count", json={})).json() == 3


async def test_a_client_cannot_call_reflection_by_its_number():
    server = rpcfw.serve(Stock(), protocols=[Grpc(reflection=False)])
    announced = server._methods.table.hello.services
    with_reflection = dict(announced)
    async with server:
        announced.update(with_reflection)
        async with rpcfw.connect(server.endpoint) as client:
            for _ in range(2):
                with pytest.raises(rpcfw.RpcError, match="UNIMPLEMENTED"):
                    await client.stub(rpcfw.Reflection).list()


async def test_a_client_with_an_older_interface_works_without_reflection():
    @rpcfw.service("shop.Stock")
    class OlderStock:
        async def count(self) -> int: ...

    async with (
        rpcfw.serve(Stock(), protocols=[Grpc(reflection=False)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(OlderStock).count() == 3


async def test_other_ports_keep_their_reflection():
    async with (
        rpcfw.serve(Stock(), protocols=[Grpc("127.0.0.1:0", reflection=False)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert [each.name for each in await client.stub(rpcfw.Reflection).list()] == ["shop.Stock"]


async def test_an_asgi_application_keeps_its_document_beside_a_grpc_address():
    app = rpcfw.http.asgi(Stock(), listen=GRPC, protocols=[Grpc(reflection=False)])
    async with app.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as web:
        assert await describe_over_http(web, "http://localhost") == {200}
