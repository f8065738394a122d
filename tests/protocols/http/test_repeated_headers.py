"""A connection reuses what it derived from the last request's headers. That must never change a response."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw._protocols.grpc.http2.server import RequestDecoder
from rpcfw._protocols.http.exchange import HeaderDecoder
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import Peer, codec_of, framed
from tests.protocols.http.raw import Connection, request
from tests.seed import SEED

CHOICES = {
    "host": ["localhost", "api.shop.example", "evil.example"],
    "content-type": ["application/json", "text/plain", "application/grpc", "application/grpc-web", None],
    "accept": [None, "*/*", "application/msgpack", "text/event-stream", "image/png"],
    "authorization": [None, "Bearer ada", "Bearer bob", "Bearer " + "x" * 3000],
    "origin": [None, None, "https://shop.example", "https://evil.example"],
    "rpcfw-timeout": [None, "100", "soon"],
    "grpc-timeout": [None, "100S", "1000S", "0S", "soon"],
    "idempotency-key": [None, None, "k1"],
    "trace-bin": [None, "AAE=", "AAE=,AAI=", "?"],
    "x-tenant": [None, "a", "b", "y" * 20_000],
    "X-Tenant": [None, None, "c"],
}


def seen():
    call = rpcfw.current_call()
    remaining = min(call.deadline - asyncio.get_running_loop().time(), 1e6)
    return repr(
        (
            sorted(call.metadata.items()),
            sorted(rpcfw.http.current_request().headers.items()),
            round(remaining, -2),
        )
    )


@rpcfw.service("test.Mirror")
class Mirror:
    async def show(self, text: str = "") -> str:
        return text + seen()

    @rpcfw.http.get("/other")
    async def other(self) -> list[str]:
        return [seen()]

    @rpcfw.http.get("/events")
    async def events(self) -> AsyncIterator[str]:
        yield seen()


def drifting_headers(**first):
    """Yield headers that differ from the previous ones in at most one place. Each is repeated for other requests."""
    few = {name: values[0] for name, values in CHOICES.items()} | first
    events = few | {"accept": "text/event-stream", "content-type": None}
    many = few | {"accept": "*/*", "authorization": "Bearer ada", "x-tenant": "a", "grpc-timeout": "100S"}
    for name, values in CHOICES.items():
        for value in values:
            yield from [many, *[many | {name: value}] * 3, few, few | {name: value}]
    for usual in (events, few | {"content-type": "text/plain"}):
        yield from [usual] * 60


@pytest.fixture
async def address():
    http = Http(allowed_hosts=["api.shop.example"], cors_origins=["https://shop.example"])
    transports = default_transports()
    async with rpcfw.serve(
        Mirror(), listen="mem://mirror", protocols=[http, Grpc()], transports=transports
    ) as server:
        yield server.endpoint, transports


async def test_http1_responses_do_not_depend_on_earlier_requests(address):
    async def outcome(connection, data):
        connection.write(data)
        response = await connection.response()
        response.headers.pop("date", None)
        return response

    rng, statuses, kept = random.Random(SEED), [], await Connection.open(*address)
    targets = ["/test.Mirror/show"] * 3 + [
        "GET /other",
        "GET /events",
        "GET /events?access_token=eve",
        "GET http://evil.example/other",
    ]
    for headers in drifting_headers():
        data = request(rng.choice(targets), rng.choice([b"", b"{}", b'{"text":"tea"}']), headers)
        fresh = await Connection.open(*address)
        expected = await outcome(fresh, data)
        assert await outcome(kept, data) == expected, data
        statuses.append(expected.status)
        fresh.close()
        if "connection" in expected.headers or "grpc" in expected.headers["content-type"]:  # it may be closed
            kept.close()
            kept = await Connection.open(*address)
    kept.close()
    assert statuses.count(200) > 80
    assert {400, 403, 406, 415} <= {*statuses}


async def test_http2_responses_do_not_depend_on_earlier_requests(address):
    async def outcome(peer, path, body, headers):
        response = await peer.ask(path, body, headers)
        response.headers.pop("date", None)
        return response.headers, response.body, response.trailers

    rng, succeeded, kept = random.Random(SEED), 0, await Peer.open(*address)
    body = framed(codec_of(Mirror, "show").encode_request(("tea",)))
    requests = [
        ("/test.Mirror/Show", body),
        ("/test.Mirror/Other", framed(b"")),
        ("/test.Mirror/show", b"{}"),
    ]
    for headers in drifting_headers(**{"content-type": "application/grpc"}):
        given = (
            *rng.choice(requests),
            [(name.lower(), value) for name, value in headers.items() if name != "host"],
        )
        fresh = await Peer.open(*address)
        expected = await outcome(fresh, *given)
        assert await outcome(kept, *given) == expected, given
        succeeded += expected[2].get("grpc-status") == "0"
        fresh.close()
    kept.close()
    assert succeeded > 60


@pytest.mark.parametrize("changed", [b":method", b":scheme", b":authority", b":path", b"host", b"accept"])
def test_a_changed_http2_header_is_decoded_as_on_a_new_connection(changed):
    def decoded(decoder, headers):
        return decoder.decode(list(headers.items())), decoder.method, decoder.path, decoder.query

    first = {b":method": b"GET", b":scheme": b"http", b":authority": b"shop", b":path": b"/a?b"}
    first |= {b"host": b"ignored", b"accept": b"*/*"}
    second = {**first, changed: b"other"}
    kept = RequestDecoder()
    for _ in range(2):
        assert decoded(kept, first) == ({"host": "shop", "accept": "*/*"}, "GET", "/a", "b")
        assert decoded(kept, second) == decoded(RequestDecoder(), second)


def test_only_the_length_timeout_and_path_keep_the_memo():
    decoder, names = (
        HeaderDecoder(),
        [b":path", b"Content-Length", b"grpc-timeout", b"authorization", b":method"],
    )
    for changed in names:
        decoder.decode([(name, b"1") for name in names])["authorization"] = "modified"
        memo = decoder.memo
        headers = decoder.decode([(name, b"2 " if name == changed else b"1") for name in names])
        assert headers == {name.decode().lower(): "2" if name == changed else "1" for name in names}
        assert (decoder.memo is memo) == (changed in names[:3])
