"""The options that `rpcfw run` overrides on a module's server."""

from __future__ import annotations

from pathlib import Path

import pytest
import trustme

import rpcfw


@rpcfw.service
class Divider:
    async def divide(self, number: int) -> float:
        return 1 / number


@pytest.mark.posix(reason="the feature needs SO_REUSEPORT")
@pytest.mark.parametrize("scheme", ["tcp", "tls"])
async def test_servers_that_share_ports_listen_at_the_same_one(tmp_path: Path, scheme: str) -> None:
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(
        str(tmp_path / "own.pem")
    )
    query = f"?cert={tmp_path}/own.pem" if scheme == "tls" else ""
    first, second = rpcfw.serve(), rpcfw.serve()
    first.reconfigure(listen=[f"{scheme}://127.0.0.1:0{query}"], share_ports=True)
    async with first:
        second.reconfigure(listen=[f"{first.endpoint.address}{query}"], share_ports=True)
        async with second:
            assert second.endpoint.address == first.endpoint.address


async def test_only_the_given_options_are_overridden() -> None:
    server = rpcfw.serve(Divider(), grace_s=3)
    server.reconfigure(dev=True)
    assert (server.grace_s, str(server.listen[0])) == (3, "tcp://127.0.0.1:0")
    async with server, rpcfw.connect(server.endpoint) as client:
        with pytest.raises(rpcfw.RpcError) as caught:
            await client.stub(Divider).divide(0)
        assert "return 1 / number" in (caught.value.remote_traceback or "")
        with pytest.raises(ValueError, match="is already listening"):
            server.reconfigure(listen=["tcp://127.0.0.1:0"])
