"""A server that uses another protocol is identified before the deadline."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trustme

import rpcfw
from rpcfw._cli import protocol_detection, targets
from rpcfw._cli.access import Access
from rpcfw._cli.protocol_detection import detect_protocol
from rpcfw._cli.targets import TargetServers
from rpcfw._protocols.native.client.channel import Channel

HTTP = b"HTTP/1.1 400 Bad Request\r\nServer: nginx\r\n\r\n"


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check servers at once, and give them time to answer on a busy machine."""
    monkeypatch.setattr(targets, "_SILENT_S", 0.02)
    monkeypatch.setattr(protocol_detection, "TIMEOUT_S", 2.0)


@contextlib.asynccontextmanager
async def answering(
    *, unasked: bytes = b"", http: bytes = b"", postgres: bytes = b"", tls: ssl.SSLContext | None = None
) -> AsyncIterator[str]:
    """Run a server of another protocol that ignores unknown input. Yield its host and port."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(unasked)
            while words := await reader.read(4096):
                reply = http if words.startswith(b"GET ") else postgres if words[4:6] == b"\x04\xd2" else b""
                if not reply and (http or postgres):
                    return  # like a server that cannot parse the request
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
        ({"postgres": b"N"}, "PostgreSQL"),
        ({"unasked": b"hello there"}, "an unknown protocol (response starts with b'hello there')"),
    ],
)
async def test_a_server_of_another_protocol_is_reported_by_its_name(
    server: dict[str, bytes], protocol: str
) -> None:
    async with answering(**server) as where:
        told = await problem_at(f"tcp://{where}")
    assert (
        told == f"no connection to tcp://{where}: the server speaks {protocol}, not rpcfw; "
        "use the address that `rpcfw run` printed"
    )


async def test_an_http2_server_is_reported_with_its_grpc_url() -> None:
    async with answering(unasked=b"\0\0\x12\x04\0\0\0\0\0") as where:
        problem = await problem_at(f"tcp://{where}")
    assert problem.endswith(
        f"the server speaks HTTP/2 (such as gRPC), not rpcfw; for gRPC, use grpc://{where}"
    )


async def test_a_tls_mismatch_is_reported_in_both_directions(tmp_path: Path) -> None:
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
        assert "the server speaks HTTP (nginx) over TLS, not rpcfw" in await problem_at(f"tcp://{https}")
        plain, secret = (endpoint.address for endpoint in server.endpoints)
        as_tls, as_tcp = plain.replace("tcp", "tls"), secret.replace("tls", "tcp")
        assert (await problem_at(as_tls)).endswith(f"the server does not use TLS; use {plain}")
        assert (await problem_at(as_tcp)).endswith(f"the server requires TLS; use {secret}")


@pytest.fixture
def mutual(tmp_path: Path) -> str:
    """The options of a URL for a certificate that both sides have, and ask for."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    return f"cert={tmp_path}/own.pem&ca={tmp_path}/ca.pem"


def connecting_after_event(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Let commands connect only when the event is set."""
    event, connected = asyncio.Event(), Channel.connected

    async def slowly(channel: Channel) -> object:
        await event.wait()
        return await connected(channel)

    monkeypatch.setattr(Channel, "connected", slowly)
    return event


async def test_a_slow_server_that_asks_for_certificates_is_waited_for(
    mutual: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = connecting_after_event(monkeypatch)

    async def check(endpoint: rpcfw.Endpoint) -> str:
        told = await detect_protocol(endpoint)
        checked.set()
        return told

    monkeypatch.setattr(protocol_detection, "detect_protocol", check)
    async with (
        rpcfw.serve(Shop(), listen=f"tls://127.0.0.1:0?{mutual}&verify_client=1") as server,
        TargetServers(Access(f"{server.endpoint.address}?{mutual}")) as servers,
    ):
        assert [info.name for info in await servers.infos()] == ["shop.Orders"]


async def test_a_server_that_asks_for_certificates_is_not_taken_for_another_protocol(mutual: str) -> None:
    async with rpcfw.serve(Shop(), listen=f"tls://127.0.0.1:0?{mutual}&verify_client=1") as server:
        address = server.endpoint.address
        without = await problem_at(f"{address}?{mutual.partition('&')[2]}")
        assert "cert" in without
        assert "not rpcfw" not in without
        told = await problem_at(address.replace("tls", "tcp"))
        assert told.endswith(f"the server uses TLS; if it is an rpcfw server, use {address}")


async def test_the_alert_for_an_abandoned_check_does_not_affect_another_connection(mutual: str) -> None:
    greeted, given_up, over = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        back, there = await asyncio.open_connection("127.0.0.1", server.endpoint.port)
        with contextlib.closing(writer), contextlib.closing(there), contextlib.suppress(OSError):
            there.write(await reader.read(65536))
            writer.write(await back.read(65536))
            there.write(await reader.read(65536))
            alert = await back.read(65536)
            greeted.set()
            await given_up.wait()
            writer.write(alert)
            await reader.read()
        over.set()

    async with (
        rpcfw.serve(Shop(), listen=f"tls://127.0.0.1:0?{mutual}&verify_client=1") as server,
        await asyncio.start_server(relay, "127.0.0.1", 0) as slow,
        rpcfw.connect(f"{server.endpoint.address}?{mutual}", retry=None) as other,
    ):
        assert await other.stub(Shop).get() == 1
        endpoint = rpcfw.Endpoint.parse(f"tls://127.0.0.1:{slow.sockets[0].getsockname()[1]}")
        checking = asyncio.create_task(protocol_detection._probe(endpoint, b"hello", tls=True))
        await greeted.wait()
        checking.cancel()
        await asyncio.wait([checking])
        given_up.set()
        await over.wait()
        assert await other.stub(Shop).get() == 1


async def test_a_successful_connection_overrides_protocol_detection(monkeypatch: pytest.MonkeyPatch) -> None:
    checking = connecting_after_event(monkeypatch)

    async def check(endpoint: rpcfw.Endpoint) -> str:
        checking.set()
        await asyncio.get_running_loop().create_future()
        return "never said"

    monkeypatch.setattr(protocol_detection, "detect_protocol", check)
    async with (
        rpcfw.serve(Shop(), listen="tcp://127.0.0.1:0") as server,
        TargetServers(Access(server.endpoint.address)) as servers,
    ):
        assert [info.name for info in await servers.infos()] == ["shop.Orders"]


async def test_a_silent_server_is_reported_soon_and_waited_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(protocol_detection, "TIMEOUT_S", 0.01)
    async with answering() as where:
        async with TargetServers(Access(f"tcp://{where}")):
            assert capsys.readouterr().err == (
                f"tcp://{where} has not answered yet: it may be busy, slow to reach, or not an rpcfw server; waiting\n"
            )
        async with TargetServers(Access(f"tcp://{where}"), show_notices=False):
            assert capsys.readouterr().err == ""


@rpcfw.service("shop.Orders")
class Shop:
    async def get(self) -> int:
        return 1


async def test_tls_on_a_unix_socket_is_reported_with_a_valid_scheme(monkeypatch: pytest.MonkeyPatch) -> None:
    async def behind_proxy(
        endpoint: rpcfw.Endpoint, request: bytes, *, tls: bool = False, **_: object
    ) -> bytes:
        return protocol_detection._RPCFW if tls else b""

    monkeypatch.setattr(protocol_detection, "_probe", behind_proxy)
    problem = await detect_protocol(rpcfw.Endpoint.parse("unix:///missing/proxy.sock"))
    assert (
        problem
        == "the server requires TLS, which unix:// does not support; give it a TCP port, and use tls://"
    )
