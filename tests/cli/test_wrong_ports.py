"""A command that connects to the wrong port, or with the wrong scheme, says so."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trustme

import rpcfw
from rpcfw._cli import targets
from rpcfw._cli.access import Access
from rpcfw._cli.targets import TargetServers


@rpcfw.service("shop.Orders")
class Shop:
    async def get(self) -> int:
        return 1


@contextlib.asynccontextmanager
async def greeting_with(greeting: bytes) -> AsyncIterator[str]:
    """Run a server of another protocol that ignores its input. Yield its URL."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(greeting)
            await reader.read()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def problem_at(url: str) -> str:
    with pytest.raises(rpcfw.RpcError) as raised:
        async with TargetServers(Access(url)) as servers:
            await servers.infos()
    assert raised.value.code is rpcfw.Code.UNAVAILABLE
    return raised.value.message


async def test_the_error_shows_how_another_protocol_answers() -> None:
    async with greeting_with(b"SSH-2.0-OpenSSH_9.2\r\n") as url:
        assert "does not speak rpcfw: the data received starts with b'SSH-2.0" in await problem_at(url)


async def test_a_tls_mismatch_is_reported_in_both_directions(tmp_path: Path) -> None:
    own = tmp_path / "own.pem"
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
    async with rpcfw.serve(Shop(), listen=["tcp://127.0.0.1:0", f"tls://127.0.0.1:0?cert={own}"]) as server:
        plain, secret = (endpoint.address for endpoint in server.endpoints)
        assert "to connect without TLS, use a tcp://" in await problem_at(plain.replace("tcp", "tls"))
        assert "use a tls:// address" in await problem_at(secret.replace("tls", "tcp"))


async def test_a_silent_server_is_reported_soon_and_waited_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(targets, "_SILENT_S", 0.02)
    async with greeting_with(b"") as url:
        async with TargetServers(Access(url)):
            assert capsys.readouterr().err == (
                f"{url} has not answered yet: it may be busy, slow to reach, or not an rpcfw server; waiting\n"
            )
        async with TargetServers(Access(url), show_notices=False):
            assert capsys.readouterr().err == ""
