"""`ca=` trusts an intermediate CA without its root, but not the root's other intermediate CAs."""

import asyncio

import trustme

import rpcfw


@rpcfw.service("shop.Door")
class Door:
    async def knock(self) -> str:
        return "come in"


def issue() -> None:
    root = trustme.CA()
    issuer = root.create_child_ca()
    issuer.cert_pem.write_to_path("issuer.pem")
    root.create_child_ca().cert_pem.write_to_path("sibling.pem")
    issuer.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("server.pem")


async def main() -> None:
    issue()
    async with rpcfw.serve(Door(), listen="tls://127.0.0.1:0?cert=server.pem") as server:
        address = server.endpoint.address
        async with rpcfw.connect(f"{address}?ca=issuer.pem", timeout_s=60) as client:
            assert await client.stub(Door).knock() == "come in"
        async with rpcfw.connect(f"{address}?ca=sibling.pem", timeout_s=60, retry=None) as client:
            try:
                await client.stub(Door).knock()
            except rpcfw.RpcError as error:
                assert error.executed is False
            else:
                raise AssertionError("the client trusted another issuer")


if __name__ == "__main__":
    asyncio.run(main())
