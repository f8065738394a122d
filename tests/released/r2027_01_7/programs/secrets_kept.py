"""TLS by labels and in code, mutual TLS, and who calls."""

import asyncio

import trustme
from greeting import Greeter

import rpcfw
from rpcfw.transport import TLS_LABELS, TlsTransport


@rpcfw.service
class Door:
    async def who(self) -> str:
        return rpcfw.current_call().peer


def issue() -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    for name in ("127.0.0.1", "ada.shop"):
        certificate = authority.issue_cert(name, common_name=name)
        certificate.private_key_and_cert_chain_pem.write_to_path(f"{name}.pem")


async def main() -> None:
    issue()
    assert set(TLS_LABELS) == {"ca", "cert", "key", "verify_client", "hostname"}
    mutual = "tls://127.0.0.1:0?cert=127.0.0.1.pem&key=127.0.0.1.pem&ca=ca.pem&verify_client=1"
    async with rpcfw.serve(Greeter(), Door(), listen=mutual) as server:
        address = server.endpoint.address
        async with rpcfw.connect(f"{address}?ca=ca.pem&cert=ada.shop.pem&hostname=127.0.0.1") as client:
            assert "CN=ada.shop" in await client.stub(Door).who()
        config = rpcfw.TlsConfig(
            certificate="ada.shop.pem",
            key="ada.shop.pem",
            ca="ca.pem",
            require_client_certificate=False,
            server_hostname="127.0.0.1",
        )
        assert config == rpcfw.TlsConfig("ada.shop.pem", "ada.shop.pem", "ca.pem", False, "127.0.0.1")
        transport = TlsTransport(
            config, reuse_port=False, backlog=10, connect_timeout_s=3.0, handshake_timeout_s=5.0
        )
        async with rpcfw.connect(address, transports={"tls": transport}) as client:
            assert await client.stub(Greeter).hello("Ada") == "Hello, Ada!"
    labelled = rpcfw.TlsConfig.from_endpoint(rpcfw.Endpoint.parse("tls://a:1?ca=ca.pem"))
    assert str(labelled.ca) == "ca.pem"


if __name__ == "__main__":
    asyncio.run(main())
