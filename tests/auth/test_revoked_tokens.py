"""A connection that has used a token cannot keep its requests being decoded after the token is removed."""

import asyncio
import contextlib
import dataclasses
import json

import pytest

import rpcfw
from rpcfw.auth import Login, StaticTokens, followed_file, hash_token
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import only_for
from tests.protocols.http.raw import Connection, request

TOKEN = {"authorization": "Bearer ada"}
decoded = set()


@dataclasses.dataclass
class Note:
    text: str

    def __post_init__(self):
        if self.text != "valid":
            decoded.add(self.text)
            raise ValueError("invalid text")


@dataclasses.dataclass
class UncheckedNote:
    text: str


@rpcfw.service
class Notes:
    async def add(self, note: Note) -> None: ...

    @rpcfw.method(oneway=True)
    async def post(self, note: Note) -> None: ...


@rpcfw.service("Notes")
class UncheckedNotes:
    async def add(self, note: UncheckedNote) -> None: ...

    @rpcfw.method(oneway=True)
    async def post(self, note: UncheckedNote) -> None: ...


@contextlib.asynccontextmanager
async def sender(way, endpoint, method):
    """Yield a function that sends a note, always over the same connection."""
    if way == "http":
        connection = await Connection.open(endpoint)

        async def post(text):
            body = json.dumps({"note": {"text": text}}).encode()
            connection.write(request(f"/Notes/{method}", body, TOKEN))
            await connection.response()

        with contextlib.closing(connection):
            yield post
        return
    async with rpcfw.connect(f"{way}://127.0.0.1:{endpoint.port}", retry=None, timeout_s=100) as client:
        notes = rpcfw.with_options(client.stub(UncheckedNotes), metadata=TOKEN)
        yield lambda text: getattr(notes, method)(UncheckedNote(text))


@pytest.mark.sampled
@pytest.mark.parametrize("is_scoped", [False, True])
@pytest.mark.parametrize(
    ("way", "method"),
    [*((way, method) for way in ("tcp", "http", "grpc") for method in ("add", "post")), ("udp", "post")],
)
async def test_at_most_one_request_is_decoded(way, method, is_scoped, tmp_path, monkeypatch):
    monkeypatch.setattr(followed_file, "_CHECK_INTERVAL_S", 0.0)
    decoded.clear()
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps({hash_token("ada"): {"name": "ada"}}))
    login = Login(StaticTokens.of_file(path))
    server = rpcfw.serve(
        Notes(),
        listen=["tcp://127.0.0.1:0", "udp://127.0.0.1:0"],
        middleware=[only_for(Notes, login) if is_scoped else login],
        protocols=[Http(), Grpc()],
    )
    counts = server._host.dispatcher
    async with server, sender(way, server.endpoints[way == "udp"], method) as send:

        async def deliver(text):
            before = counts.served + counts.refused
            with contextlib.suppress(rpcfw.RpcError):
                await send(text)
            while counts.served + counts.refused == before:  # an observer would change the path
                await asyncio.sleep(0.001)

        await deliver("authorized")
        assert decoded.pop() == "authorized"
        for _ in range(3):
            await deliver("valid")
        path.write_text(json.dumps({hash_token("grace"): {"name": "grace"}}))
        for number in range(4):
            await deliver(f"revoked {number}")
    assert decoded <= {"revoked 0"}
