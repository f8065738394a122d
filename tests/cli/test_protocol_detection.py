"""A server that speaks something else is told by name, and before the deadline."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trustme

import rpcfw
from rpcfw.cli import protocol_detection, targets
from rpcfw.cli.access import Access
from rpcfw.cli.targets import TargetServers

HTTP = b"HTTP/1.1 400 Bad Request\r\nServer: nginx\r\n\r\n"


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(targets, "_SILENT_S", 0.02)


@contextlib.asynccontextmanager
async def answering(
    *, unasked: bytes = b"", http: bytes = b"", postgres: bytes = b"", tls: ssl.SSLContext | None = None
) -> AsyncIterator[str]:
    """A server of another protocol, which ignores what it does not know; its host and port."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(unasked)
            while words := await reader.read(4096):
                reply = http if words.startswith(b"GET ") else postgres if words[4:6] == b"\x04\xd2" else b""
                if not reply and (http or postgres):
                    return  # as servers do that cannot read what they are sent
                writer.write(reply)

    async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=tls) as server:
        host, port = server.sockets[0].getsockname()
        yield f"{host}:{port}"


async def problem_at(url: str) -> str:
    with pytest.raises(rpcfw.RpcError) as raised:
        async with TargetServers(Access(url)):
            pass
    assert raised.value.code is rpcfw.Code.UNAVAILABLE
    return raised.value.message


@pytest.mark.parametrize(
    ("server", "protocol"),
    [
        ({"http": HTTP}, "HTTP (nginx)"),
        (
            {"http": b"HTTP/1.0 200 OK\r\n\r\nIt looks like you are trying to access MongoDB"},
            "MongoDB's protocol",
        ),
        ({"http": b"-ERR wrong number of arguments for 'get' command\r\n"}, "Redis"),
        ({"unasked": b"J\0\0\0\x0a8.0.36\0"}, "MySQL's protocol"),
        ({"unasked": b"SSH-2.0-OpenSSH_9.2\r\n"}, "SSH"),
        ({"unasked": b"\0\0\x12\x04\0\0\0\0\0"}, "HTTP/2, as gRPC does"),
        ({"postgres": b"N"}, "PostgreSQL"),
        ({"unasked": b"hello there"}, "something else, beginning with b'hello there'"),
    ],
)
async def test_a_server_of_another_protocol_is_told_by_its_name(
    server: dict[str, bytes], protocol: str
) -> None:
    async with answering(**server) as where:
        told = await problem_at(f"tcp://{where}")
    assert (
        told
        == f"no connection to tcp://{where}: it speaks {protocol}, not rpcfw; give the address that `rpcfw run` printed"
    )


async def test_tls_in_place_of_none_is_told_and_the_other_way_round(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    own = tmp_path / "own.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(own)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own)
    async with (
        answering(http=HTTP, tls=context) as https,
        rpcfw.serve(Shop(), listen=["tcp://127.0.0.1:0", f"tls://127.0.0.1:0?cert={own}"]) as server,
    ):
        assert "it speaks HTTP (nginx) over TLS, not rpcfw" in await problem_at(f"tcp://{https}")
        plain, secret = (endpoint.address for endpoint in server.endpoints)
        as_tls, as_tcp = plain.replace("tcp", "tls"), secret.replace("tls", "tcp")
        assert (await problem_at(as_tls)).endswith(f"it is an rpcfw server without TLS: write {plain}")
        assert (await problem_at(as_tcp)).endswith(f"it is an rpcfw server with TLS: write {secret}")


async def test_a_silent_server_is_told_soon_and_waited_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(protocol_detection, "PATIENCE_S", 0.01)
    async with answering() as where:
        async with TargetServers(Access(f"tcp://{where}")):
            assert capsys.readouterr().err == (
                f"tcp://{where} does not answer yet: it is busy, or no rpcfw server; waiting\n"
            )
        async with TargetServers(Access(f"tcp://{where}"), tells=False):
            assert capsys.readouterr().err == ""


@rpcfw.service("shop.Orders")
class Shop:
    async def get(self) -> int:
        return 1
