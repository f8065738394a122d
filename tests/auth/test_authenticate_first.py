"""On every protocol, a request for a protected method is only decoded after `Login` has accepted its caller."""

import asyncio
import contextlib
import dataclasses
import functools
import gzip
import json
import struct
import zlib
from collections.abc import AsyncIterator

import jwt
import msgpack
import pytest
from google.rpc.status_pb2 import Status

import rpcfw
from rpcfw import http
from rpcfw._core.metadata import pack_metadata
from rpcfw._core.speedups import choice
from rpcfw._protocols.http import forms
from rpcfw._protocols.native.server.requests import ServerRequests
from rpcfw._protocols.native.wire.frames import (
    CHUNK,
    COMPRESSED,
    END,
    HELLO,
    METADATA,
    REQUEST,
    frame,
    with_metadata,
)
from rpcfw._protocols.native.wire.handshake import Hello
from rpcfw.auth import JwtTokens, Login, StaticTokens, bearer_token, public, requires
from rpcfw.grpc import Grpc
from rpcfw.middleware import only_for
from rpcfw.testing.memory import in_memory
from tests.protocols.grpc.raw import GRPC, Peer, framed
from tests.protocols.http.form_service import END as LAST_BOUNDARY
from tests.protocols.http.form_service import MULTIPART, part
from tests.protocols.http.raw import Connection
from tests.protocols.mcp import raw as mcp
from tests.support.raw_peer import RawPeer

ADA, GUEST, SESSION = "token-of-ada", "token-of-a-guest", "session-of-bob"
LONG = "x" * 200_000
GZIP = {"content-encoding": "gzip"}
validated = []


@dataclasses.dataclass
class Note:
    text: str

    def __post_init__(self):
        validated.append(self.text)
        if self.text == "invalid":
            raise ValueError("a secret rule")


@rpcfw.service
class Reader:
    async def read(self) -> str:
        return "text"


@rpcfw.service
class Library:
    async def open(self, note: Note) -> rpcfw.Ref[Reader]:
        return Reader()


@rpcfw.service
@requires("writer")
class Notes:
    async def add(self, note: Note) -> int:
        return len(note.text)

    async def add_all(self, first: Note, others: AsyncIterator[Note]) -> int:
        return len(first.text) + sum([len(note.text) async for note in others])

    @http.post("/form", form=True)
    async def submit(self, note: Note) -> int:
        return len(note.text)

    @public
    async def suggest(self, note: Note) -> int:
        return len(note.text)


@rpcfw.service("Notes")
class Unchecked:
    """The service as a client sees it that validates nothing."""

    async def add(self, note: dict[str, str]) -> int: ...

    async def suggest(self, note: dict[str, str]) -> int: ...

    async def add_all(self, first: dict[str, str], others: AsyncIterator[dict[str, str]]) -> int: ...


class Sessions:
    """A custom authenticator that waits, as one with a database does."""

    def __init__(self):
        self.checks = 0

    async def __call__(self, call):
        self.checks += 1
        await asyncio.sleep(0)
        return rpcfw.Principal("bob", {"writer"}) if bearer_token(call) == SESSION else None


def login_of(*others):
    tokens = {ADA: rpcfw.Principal("ada", {"writer"}), GUEST: rpcfw.Principal("guest")}
    return Login(StaticTokens(tokens), *(others or [Sessions()]), rules={rpcfw.Reflection: public})


class Recorder(rpcfw.Observer):
    def __init__(self):
        self.ended, self.refused = [], []

    def end(self, seen, token):
        if seen.call.method.service == "Notes":
            self.ended.append((seen.code and seen.code.name, seen.refused, seen.request_bytes))

    def refuse(self, refused):
        self.refused.append(refused.code.name)


def running(*middleware, protocols=(), **options):
    return rpcfw.serve(
        Notes(),
        listen="tcp://127.0.0.1:0",
        middleware=middleware or [login_of()],
        protocols=protocols,
        limits=rpcfw.Limits(compression=True),
        **options,
    )


@pytest.fixture(autouse=True)
def no_validation_yet():
    validated.clear()


@pytest.fixture
def inflated(monkeypatch):
    """Record the size of each piece that zlib decompresses."""
    sizes, create = [], zlib.decompressobj

    class Counting:
        def __init__(self, *options):
            self._inflater = create(*options)

        def decompress(self, *arguments):
            data = self._inflater.decompress(*arguments)
            sizes.append(len(data))
            return data

        def __getattr__(self, name):
            return getattr(self._inflater, name)

    monkeypatch.setattr(zlib, "decompressobj", Counting)
    return sizes


def authorization(token):
    return {"authorization": f"Bearer {token}"} if token else {}


def compressing_client(server):
    return rpcfw.connect(server.endpoint, options=rpcfw.ConnectionOptions(compression=True))


async def outcome_of(call):
    try:
        await call
    except rpcfw.RpcError as error:
        return error.code.name, error.message, error.executed
    return "OK", "", True


def as_caller(client, token, interface=Unchecked):
    return rpcfw.with_options(client.stub(interface), metadata=authorization(token))


async def post(server, path, body, headers):
    with contextlib.closing(await Connection.open(server.endpoint)) as connection:
        return await connection.ask(path, body, headers)


def outcome_in(response, error):
    if error is None:
        return "OK", "", True
    executed = response.headers.get("rpcfw-executed") or response.headers.get("trailer-rpcfw-executed")
    return error["code"].upper(), error["message"], executed != "false"


async def over_http(server, path, body, headers):
    response = await post(server, path, body, headers)
    return outcome_in(response, None if response.status == 200 else response.json())


async def send_native(server, text, token):
    async with compressing_client(server) as client:
        return await outcome_of(as_caller(client, token).add({"text": text}))


async def send_native_stream(server, text, token):
    async def others():
        yield {"text": LONG}

    async with compressing_client(server) as client:
        return await outcome_of(as_caller(client, token).add_all({"text": text}, others()))


def json_of(text):
    return json.dumps({"note": {"text": text}}).encode()


async def send_json(server, text, token):
    return await over_http(server, "/Notes/add", gzip.compress(json_of(text)), GZIP | authorization(token))


async def send_connect(server, text, token):
    headers = {"connect-protocol-version": "1", "accept-encoding": "identity"} | GZIP | authorization(token)
    return await over_http(server, "/Notes/Add", gzip.compress(json_of(text)), headers)


async def send_urlencoded(server, text, token):
    headers = {"content-type": "application/x-www-form-urlencoded"} | authorization(token)
    return await over_http(server, "/form", b"note=" + json.dumps({"text": text}).encode(), headers)


async def send_multipart(server, text, token):
    body = part("note", json.dumps({"text": text}).encode()) + LAST_BOUNDARY
    return await over_http(server, "/form", body, MULTIPART | authorization(token))


async def send_grpc(server, text, token, content_type="application/grpc+json"):
    headers = GRPC | {"content-type": content_type, "grpc-encoding": "gzip"} | authorization(token)
    with contextlib.closing(await Peer.open(server.endpoint)) as peer:
        response = await peer.ask("/Notes/Add", framed(gzip.compress(json_of(text)), 1), headers)
    received = response.headers | response.trailers
    if "web" in content_type and response.body:  # the trailers are the last frame of the body
        lines = response.body.rpartition(b"\x80\0\0")[2][2:].decode().splitlines()
        received |= {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    code = rpcfw.Code(int(received["grpc-status"])).name if received["grpc-status"] != "0" else "OK"
    return code, received.get("grpc-message", ""), received.get("rpcfw-executed") != "false"


async def send_mcp(server, text, token):
    response = await post(server, *mcp.tool_call("Notes.add", json_of(text), authorization(token)))
    return outcome_in(response, mcp.error_of(response.json()))


SENDERS = {
    "native": (send_native, None),
    "native_stream": (send_native_stream, None),
    "json": (send_json, http.Http),
    "urlencoded": (send_urlencoded, http.Http),
    "multipart": (send_multipart, http.Http),
    "grpc": (send_grpc, Grpc),
    "grpc_web": (functools.partial(send_grpc, content_type="application/grpc-web+json"), Grpc),
    "connect": (send_connect, Grpc),
    "mcp": (send_mcp, mcp.EveryMethod),
}
every_protocol = pytest.mark.parametrize("protocol", SENDERS)


@contextlib.asynccontextmanager
async def sender(protocol, *middleware, **options):
    """Yield a function that sends a text and a token, and returns the code, the message and `executed`."""
    send, server_protocol = SENDERS[protocol]
    protocols = [server_protocol()] if server_protocol else []
    async with running(*middleware, protocols=protocols, **options) as server:
        yield functools.partial(send, server)


@pytest.mark.sampled
@every_protocol
async def test_a_rejected_request_is_not_decompressed_or_validated(protocol, inflated):
    async with sender(protocol) as send:
        for token, code in [
            (None, "UNAUTHENTICATED"),
            ("wrong", "UNAUTHENTICATED"),
            (GUEST, "PERMISSION_DENIED"),
        ]:
            for text in ("short", LONG):
                inflated.clear()
                assert (await send(text, token))[::2] == (code, False)
                assert sum(inflated) < 20_000
    assert validated == []


@every_protocol
async def test_an_accepted_request_is_authenticated_and_validated_once(protocol):
    async with sender(protocol, login_of(sessions := Sessions())) as send:
        for token in (ADA, SESSION):
            for text in ("short", LONG + "."):
                validated.clear()
                assert (await send(text, token))[0] == "OK"
                assert validated.count(text) == 1
        checks = sessions.checks
        await send("short", SESSION)
    assert sessions.checks - checks <= 1 + protocol.startswith(
        "native"
    )  # a native client also uses reflection


@every_protocol
async def test_an_invalid_request_has_the_same_error_for_every_authenticator(protocol):
    async with sender(protocol, observers=[recorder := Recorder()]) as send:
        code, message, executed = await send("invalid", ADA)
        assert (code, executed) == ("INVALID_ARGUMENT", False)
        assert "secret" in message
        assert (recorder.refused, recorder.ended) == (["INVALID_ARGUMENT"], [])
        assert await send("invalid", SESSION) == (code, message, executed)
    assert len(recorder.refused) == 1
    assert [each[:2] for each in recorder.ended] == [("INVALID_ARGUMENT", True)]


@pytest.mark.parametrize("protocol", ["native", "json", "multipart", "grpc"])
async def test_observers_see_the_same_size_for_every_authenticator(protocol):
    async with sender(protocol, observers=[recorder := Recorder()]) as send:
        await send(LONG, ADA)
        await send(LONG, SESSION)
    assert recorder.ended[0] == recorder.ended[1]


@pytest.mark.parametrize("protocol", ["native", "json"])
async def test_earlier_middleware_reads_arguments_but_cannot_reveal_why_they_are_invalid(protocol):
    seen = []

    def log(handler):
        async def run(call):
            try:
                seen.extend(call.arguments if call.method.service == "Notes" else ())
            except rpcfw.RpcError as error:
                seen.append(error.message)
                raise rpcfw.RpcError(rpcfw.Code.ABORTED, error.message) from None
            return await handler(call)

        return run

    async with sender(protocol, log, login_of()) as send:
        assert (await send("short", SESSION))[0] == "OK"
        assert (await send("short", None))[0] == "UNAUTHENTICATED"
        assert (await send("invalid", None))[::2] == ("UNAUTHENTICATED", False)
        assert await send("invalid", SESSION) == await send("invalid", ADA)
    assert [note.text for note in seen[:2]] == ["short", "short"]
    assert "secret" not in str(seen)


async def test_an_accepted_caller_learns_the_reason_if_middleware_calls_the_handler_inside_its_stream():
    @rpcfw.service
    class Feed:
        async def read(self, note: Note) -> AsyncIterator[int]:
            yield 1

    def lazily(handler):
        async def items(call):
            async for item in await handler(call):
                yield item

        async def run(call):
            return items(call)

        return run

    note = Note("valid")
    note.text = "invalid"
    async with in_memory(Feed(), middleware=[only_for(Feed, lazily), login_of()]) as client:
        stub = client.stub(Feed).with_options(metadata={"authorization": f"Bearer {SESSION}"})
        with pytest.raises(rpcfw.RpcError, match=r"INVALID_ARGUMENT.*a secret rule"):
            await anext(stub.read(note))


@pytest.mark.parametrize("protocol", ["native", "json"])
async def test_earlier_middleware_can_add_credentials_and_show_the_call_without_decoding_it(protocol):
    shown = []

    def add_token(handler):
        def run(call):
            shown.append((repr(call), len(validated)))
            return handler(call.with_metadata(authorization(ADA)))

        return run

    async with sender(protocol, only_for(Notes, add_token, login_of()), login_of()) as send:
        assert (await send("short", None))[0] == "OK"
        assert "secret" in (await send("invalid", None))[1]
    assert "arguments=<not decoded>" in shown[0][0]
    assert shown[0][1] == 0


async def test_an_observer_reads_the_arguments_of_a_rejected_call(caplog):
    texts = []

    class Audit(rpcfw.Observer):
        def end(self, seen, token):
            texts.append(seen.call.argument("note").text)

    async with sender("json", observers=[Audit()]) as send:
        await send("short", None)
        await send("invalid", None)
    assert texts == ["short"]
    assert "the observer" not in caplog.text


async def test_a_method_does_not_run_without_its_arguments_after_its_call_has_ended():
    kept = []

    def keep(handler):
        async def run(call):
            kept.append(functools.partial(handler, call))
            return 0

        return run

    async with sender("json", keep, login_of()) as send:
        await send("short", SESSION)
        with pytest.raises(rpcfw.RpcError, match="the call ended before its request was decoded"):
            await kept[0]()


async def test_a_valid_token_does_not_cover_other_requests_on_its_connection():
    async with running() as server, rpcfw.connect(server.endpoint) as client:
        for _ in range(3):
            await as_caller(client, ADA).add({"text": "ada"})
            await as_caller(client, GUEST).suggest({"text": "guest"})
            assert (await outcome_of(as_caller(client, GUEST).add({"text": "no"})))[0] == "PERMISSION_DENIED"
            await as_caller(client, ADA).add({"text": "ada"})
            assert (await outcome_of(as_caller(client, None).add({"text": "no"})))[0] == "UNAUTHENTICATED"
    assert "no" not in validated


async def test_a_cached_token_is_recognized_until_it_expires(monkeypatch):
    secret, now = "a secret that is longer than 32 bytes", [1000.0]
    monkeypatch.setattr("rpcfw.auth.jwt_tokens.wall_clock", lambda: now[0])
    token = jwt.encode({"sub": "eve", "roles": ["writer"], "exp": 2000}, secret, "HS256")
    login = login_of(JwtTokens(secret, algorithms=["HS256"], issuer=None, audience=None))
    async with running(login) as server, rpcfw.connect(server.endpoint) as client:
        stub, recognizes = as_caller(client, token), server._dispatcher.methods["Notes/add"].recognizes
        assert not recognizes(pack_metadata(authorization(token)))
        for _ in range(3):
            await stub.add({"text": "valid"})
        assert recognizes(pack_metadata(authorization(token)))
        now[0] = 3000.0
        for _ in range(5):
            assert (await outcome_of(stub.add({"text": "expired"})))[0] == "UNAUTHENTICATED"
    assert validated.count("expired") <= 1


async def test_a_method_that_returns_a_reference_is_decoded_after_authentication():
    note = Note("short")
    async with (
        rpcfw.serve(Library(), middleware=[login_of()]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        validated.clear()
        assert (await outcome_of(as_caller(client, None, Library).open(note)))[0] == "UNAUTHENTICATED"
        assert validated == []
        reader = await as_caller(client, SESSION, Library).open(note)
        assert await rpcfw.with_options(reader, metadata=authorization(SESSION)).read() == "text"


async def test_compressed_items_that_arrive_during_authentication_are_delivered():
    arrived = asyncio.Event()

    async def wait_for_items(call):
        while call.method.service == "Notes" and call.server_context.receiver.arrived < 2:
            await asyncio.sleep(0)
        if call.method.service == "Notes":
            arrived.set()
        return rpcfw.Principal("bob", {"writer"})

    async def others():
        for _ in range(2):
            yield {"text": LONG[:100_000]}
        await arrived.wait()
        yield {"text": LONG}

    async with running(login_of(wait_for_items)) as server, compressing_client(server) as client:
        assert await as_caller(client, None).add_all({"text": LONG}, others()) == 600_000


@pytest.mark.parametrize(("token", "code"), [(None, "UNAUTHENTICATED"), (SESSION, "OK"), (ADA, "OK")])
async def test_only_the_metadata_of_a_compressed_chunk_is_read_before_authentication(token, code, inflated):
    message = with_metadata(
        pack_metadata(authorization(token) or {"a": "b"}), msgpack.packb({"note": {"text": LONG}})
    )
    chunk = struct.pack("<I", len(message) - 1) + zlib.compress(message[:-1])
    async with running() as server, raw_peer(server) as peer:
        peer.write(frame(COMPRESSED, 0, 0, 1, len(message), chunk))
        peer.write(frame(REQUEST, END | METADATA, peer.method("add"), 1, 0, message[-1:]))
        assert (await outcome_of(peer.reply(1)))[0] == code
    assert (sum(inflated) > 20_000) == (code == "OK")


async def test_a_corrupt_chunk_fails_its_call_once_the_caller_is_accepted():
    head = with_metadata(pack_metadata(authorization(SESSION)), b"")
    total = len(head) + len(LONG) + 1
    async with running() as server, raw_peer(server) as peer:
        peer.write(frame(CHUNK, 0, 0, 1, total, head))
        peer.write(
            frame(COMPRESSED, 0, 0, 1, total, struct.pack("<I", len(LONG)) + zlib.compress(bytes(100_000)))
        )
        peer.write(frame(REQUEST, END | METADATA, peer.method("add"), 1, 0, b"x"))
        error = await peer.refusal(1)
    assert "invalid COMPRESSED frame" in error.message


@contextlib.asynccontextmanager
async def raw_peer(server):
    """Yield a connection that has agreed on compression, and sends frames as they are."""
    peer = RawPeer(*await asyncio.open_connection(server.endpoint.host, server.endpoint.port))
    try:
        peer.write(Hello(rpcfw.ConnectionLimits(), compression=True).pack())
        methods = Hello.unpack((await peer.until(lambda found: found[0] == HELLO))[5]).services["Notes"][1]
        peer._methods = {name: entry.id for name, entry in methods.items()}
        yield peer
    finally:
        await peer.close()


@pytest.mark.parametrize("body", [part("note", b"{}"), b"no boundary"])
async def test_a_multipart_body_is_only_parsed_for_an_accepted_caller(body, monkeypatch):
    fed, feed = [], forms.MultipartReader.feed
    monkeypatch.setattr(forms.MultipartReader, "feed", lambda *given: fed.append(given) or feed(*given))
    async with running(protocols=[http.Http()]) as server:
        assert (await over_http(server, "/form", body, MULTIPART))[0] == "UNAUTHENTICATED"
        assert fed == []
        expected = await over_http(server, "/form", body, MULTIPART | authorization(ADA))
        assert "invalid multipart body" in expected[1]
        assert await over_http(server, "/form", body, MULTIPART | authorization(SESSION)) == expected


@rpcfw.service
class Reports:
    async def Send(self, request: Status) -> int:  # the same path for JSON and Connect
        return len(request.message)


@pytest.mark.parametrize(
    "document", [{"message": LONG}, {"request": {"message": LONG}}], ids=["bare", "wrapped"]
)
async def test_a_path_that_json_and_connect_share_decompresses_only_the_start(document, inflated):
    body, headers = gzip.compress(json.dumps(document).encode()), GZIP | {"accept-encoding": "identity"}
    options = {"listen": "tcp://127.0.0.1:0", "protocols": [http.Http(), Grpc()], "middleware": [login_of()]}
    async with rpcfw.serve(Reports(), **options) as server:
        assert (await post(server, "/Reports/Send", body, headers)).status == 401
        assert sum(inflated) < len(LONG) / 2
        known = await post(server, "/Reports/Send", body, headers | authorization(ADA))
        deferred = await post(server, "/Reports/Send", body, headers | authorization(SESSION))
    assert (deferred.status, deferred.body) == (200, known.body)


class Answer(rpcfw.ServerContext):
    def fail(self, method, error, *, refused):
        assert error.code is rpcfw.Code.UNAUTHENTICATED


@pytest.mark.parametrize("defer_read", [False, True])
async def test_a_custom_protocol_chooses_whether_its_request_can_be_read_later(defer_read):
    def read(method):
        return method.arguments({"note": {"text": "short"}})

    async with running() as server:
        await server._dispatcher.dispatch(Answer(), "Notes/add", read, defer_read=defer_read)
    assert validated == ([] if defer_read else ["short"])


@pytest.mark.parametrize("token", [ADA, SESSION])
async def test_small_native_calls_need_no_python_path_if_the_core_is_compiled(token, monkeypatch):
    requests, handle = [], ServerRequests._request
    monkeypatch.setattr(ServerRequests, "_request", lambda *frame: requests.append(frame) or handle(*frame))
    async with running() as server, rpcfw.connect(server.endpoint) as client:
        stub = as_caller(client, token, Notes)
        await stub.add(Note("first"))
        requests.clear()
        assert [await stub.add(Note("next")) for _ in range(3)] == [4, 4, 4]
    assert len(requests) == (3 if choice.compiled is None else 0)
