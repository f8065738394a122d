"""The server's obligations in gRPC's PROTOCOL-HTTP2 and PROTOCOL-WEB, in Connect, and towards Dubbo for Java."""

import base64
import contextlib
import dataclasses
import gzip
from collections.abc import AsyncIterator
from urllib.parse import urlencode

import pytest
from google.rpc.error_details_pb2 import LocalizedMessage as Note

import rpcfw
from rpcfw.auth import Login, StaticTokens
from rpcfw.grpc import Grpc
from rpcfw.http import Http, get, post
from rpcfw.transport import default_transports
from tests.protocols.grpc.raw import codec_of, framed
from tests.protocols.grpc.service import Setup
from tests.protocols.grpc.test_browsers import ORIGIN, over_http1
from tests.support.harness import assert_idle, limits
from tests.support.virtual_time import virtual_time


@rpcfw.service("t.Notes")
class Notes:
    calls = 0

    @get("/notes")
    async def read(self, message: str = "", shelf: str = "") -> str:
        self.calls += 1
        rpcfw.set_reply_metadata({"id-bin": rpcfw.current_call().metadata.get("id-bin", b"")})
        if message == "fail":
            raise rpcfw.RpcError(rpcfw.Code.CANCELLED, "5% é")
        return message

    @rpcfw.method(name="Save", idempotent=True)
    async def save(self, request: Note) -> Note:
        self.calls += 1
        return request

    @post("/t.Notes/Rest")
    @rpcfw.method(name="Rest")
    async def rest(self, request: Note) -> Note:
        return await self.save(request)

    @get("/all")
    async def every(self, message: str = "") -> AsyncIterator[str]:
        yield await self.read(message)


@dataclasses.dataclass
class Rule:
    """A request, and the parts that its response must have. A part that starts with ! must be absent."""

    kind: str | None
    body: bytes
    expected: str
    headers: dict = dataclasses.field(default_factory=dict)
    path: str = "Read"
    verb: str = "POST"
    runs: bool = False


def served(*arguments, **options):
    return Rule(*arguments, **options, runs=True)


def by_get(expected, headers=(), path="Read", body=b"", **query):
    query = {
        name: value
        for name, value in {"message": TEXT, "encoding": "json", **query}.items()
        if value is not None
    }
    return Rule(
        None, body, expected, dict(headers), f"{path}?{urlencode(query)}", "GET", "HTTP 200" in expected
    )


def message(text):
    return codec_of(Notes, "read").encode_request((text, ""))


b64 = base64.urlsafe_b64encode
TEXT, ONE, LARGE = b'{"message": "tea"}', framed(message("tea")), gzip.compress(message("a" * 2000))
OK, UNIMPLEMENTED, INTERNAL = (f"HTTP 200|grpc-status: {code}" for code in (0, 12, 13))
DUBBO, GZIP, V1 = (
    {"tri-consumer-appname": "shop"},
    {"content-encoding": "gzip"},
    {"connect-protocol-version": "1"},
)
RULES = {
    "grpc: status in trailers": served("grpc", ONE, f"{OK}|tea"),
    "grpc: json": served("grpc+json", framed(TEXT), f'{OK}|grpc+json|"tea"'),
    "grpc: unknown codec": Rule("grpc+hessian2", ONE, f"{UNIMPLEMENTED}|hessian2"),
    "grpc: other content type": Rule("xml", ONE, "HTTP 415"),
    "grpc: only POST": Rule("grpc", ONE, f"{UNIMPLEMENTED}|use POST", verb="PUT"),
    "grpc: case-sensitive path": Rule("grpc", ONE, UNIMPLEMENTED, path="read"),
    "grpc: longest timeout": served("grpc", ONE, OK, {"grpc-timeout": "99999999H"}),
    "grpc: invalid timeout": Rule("grpc", ONE, INTERNAL, {"grpc-timeout": "1s"}),
    "grpc: padded binary header": served("grpc", ONE, "id-bin: YQ==", {"id-bin": "YQ=="}),
    "grpc: unpadded binary header": served("grpc", ONE, "id-bin: YQ==", {"id-bin": "YQ"}),
    "grpc: non-ASCII header": served("grpc", ONE, OK, {"name": "é"}),
    "grpc: encoded status message": served("grpc", framed(message("fail")), "5%25 %C3%A9"),
    "grpc: no message": Rule("grpc", b"", UNIMPLEMENTED),
    "grpc: two messages": Rule("grpc", ONE * 2, UNIMPLEMENTED),
    "grpc: truncated second message": Rule("grpc", ONE + ONE[:-1], INTERNAL),
    "grpc: flag without encoding": Rule("grpc", framed(LARGE, 1), INTERNAL),
    "grpc: unknown compression": Rule(
        "grpc", ONE, f"{UNIMPLEMENTED}|grpc-accept-encoding", {"grpc-encoding": "br"}
    ),
    "grpc: accepted compression": served(
        "grpc", framed(LARGE, 1), "aaaa", {"grpc-encoding": "gzip", "grpc-accept-encoding": "identity"}
    ),
    "dubbo: Python's codec": served("grpc+data", ONE + framed(b""), OK),
    "dubbo: Java name": served("grpc+proto", ONE, OK, DUBBO, "read"),
    "dubbo: async Java name": served("grpc+proto", ONE, OK, DUBBO, "readAsync"),
    "dubbo: any version": served("grpc+proto", ONE, OK, {"tri-service-version": "9"}),
    "dubbo: wrapped Hessian": Rule(
        "grpc+proto", framed(b"\n\x08hessian4\x12\x02\x01a"), UNIMPLEMENTED, DUBBO, "read"
    ),
    "web: status in the body": served("grpc-web", ONE, f"{OK}\r\n"),
    "web: unknown codec": Rule("grpc-web+thrift", ONE, "HTTP 415|thrift"),
    "web: text by Accept": served(
        "grpc-web", ONE, "grpc-web-text+proto|AAAA|!tea", {"accept": "application/grpc-web-text"}
    ),
    "web: text with a newline": served("grpc-web-text", base64.encodebytes(ONE), "HTTP 200"),
    "web: invalid text": Rule("grpc-web-text", b"?" + base64.b64encode(ONE), "HTTP 200"),
    "connect: no version": served("json", TEXT, "HTTP 200|tea|trailer-id-bin"),
    "connect: unknown version": Rule(
        "json", TEXT, "HTTP 400|invalid_argument", {"connect-protocol-version": "2"}
    ),
    "connect: invalid timeout": Rule("json", TEXT, "HTTP 400|invalid_argument", {"connect-timeout-ms": "1s"}),
    "connect: unknown codec": Rule("cbor", TEXT, "HTTP 415", V1),
    "connect: unknown stream codec": Rule("connect+cbor", ONE, "HTTP 415", path="Every"),
    "connect: stream as unary": Rule("json", TEXT, "HTTP 415", path="Every"),
    "connect: wrong verb": Rule("json", TEXT, "HTTP 405|allow: GET, POST", verb="PUT"),
    "connect: errors are JSON": served("proto", message("fail"), 'HTTP 499|application/json|"canceled"'),
    "connect: unknown compression": Rule("json", TEXT, "HTTP 501|gzip, deflate", {"content-encoding": "br"}),
    "connect: implied compression": served("proto", LARGE, "content-encoding: gzip", GZIP),
    "connect: identity only": served("proto", LARGE, "aaaa", {**GZIP, "accept-encoding": "identity"}),
    "connect: gzip excluded": served("proto", LARGE, "aaaa", {**GZIP, "accept-encoding": "gzip;q=0"}),
    "connect: empty compressed body": served("proto", b"", "HTTP 200", GZIP),
    "connect: stream error": served(
        "connect+proto", framed(message("fail")), 'HTTP 200|"error"', path="Every"
    ),
    "connect: end flag in a request": Rule("connect+json", framed(b"{}", 2), '"internal"', path="Every"),
    "connect: shared path": served("json", TEXT, "tea|accept-encoding", path="Save"),
    "connect: shared path, empty": served("json", b" { } ", "HTTP 200", path="Save"),
    "connect: shared path, gzip": served("json", gzip.compress(TEXT), "tea", GZIP, "Save"),
    "connect: shared path, large": served("json", TEXT + b" " * 90_000, "tea", path="Save"),
    "connect: shared path, too large": Rule("json", TEXT + b" " * 150_000, "limit", path="Save"),
    "get: json": by_get("HTTP 200|tea|vary: |Accept-Encoding", connect="v1", unknown="1", base64="0"),
    "get: padded": by_get(
        "HTTP 200|application/proto|~~~?a", encoding="proto", base64=1, message=b64(message("~~~?a"))
    ),
    "get: gzip": by_get(
        "HTTP 200|content-encoding: gzip",
        encoding="proto",
        base64=1,
        compression="gzip",
        message=b64(LARGE).rstrip(b"="),
    ),
    "get: empty": by_get("HTTP 200", encoding="proto", compression="gzip", message=""),
    "get: UTF-8": by_get("HTTP 200|u00e9", message='{"message": "é"}'),
    "get: no message": by_get("HTTP 400", message=None),
    "get: no codec": by_get("HTTP 415", encoding=None, connect="v1"),
    "get: unknown codec": by_get("HTTP 415", encoding="grpc"),
    "get: unknown version": by_get("HTTP 400", connect="v2"),
    "get: unknown compression": by_get("HTTP 501", compression="br"),
    "get: invalid base64": by_get("HTTP 400", encoding="proto", base64=1, message="????"),
    "get: body": by_get("HTTP 400", body=TEXT),
    "get: misplaced field": by_get("HTTP 400|shelf", shelf="a"),
    "get: only idempotent": by_get("HTTP 405|allow: POST", path="Save"),
    "get: stream": by_get("HTTP 405", path="Every"),
    "get: deadline": by_get("HTTP 504", {"connect-timeout-ms": "0"}),
    "get: too large": by_get(
        "HTTP 429", base64=1, compression="gzip", message=b64(gzip.compress(bytes(200_000)))
    ),
    "get: listed origin": by_get(f"HTTP 200|allow-origin: {ORIGIN}", {"origin": ORIGIN}),
    "get: address bar": by_get("HTTP 200", {"sec-fetch-site": "none"}),
    "get: other origin": by_get("HTTP 403", {"origin": "https://a.example"}),
    "get: image on another site": by_get("HTTP 403", {"sec-fetch-site": "cross-site"}),
}
JSON_ROUTE = {
    "arguments by name": served(
        "json", b'{"request": {"message": "tea"}}', "tea|!accept-encoding", path="Save"
    ),
    "misspelled argument": Rule("json", b'{"requst": {}}', "HTTP 400|INVALID_ARGUMENT", path="Save"),
    "invalid JSON": Rule("json", b"{", "HTTP 400|INVALID_ARGUMENT", path="Save"),
    "REST route": served("json", TEXT, "tea|!accept-encoding", path="Rest"),
    "Java name": served("json", TEXT, '"tea"|!{', DUBBO, "read"),
}


async def check(rule, *others, **options):
    """Send the request over each HTTP version that its protocol supports."""
    notes, transports, protocols = Notes(), default_transports(), [Grpc(cors_origins=[ORIGIN]), *others]
    options |= {
        "transports": transports,
        "limits": limits(connection=rpcfw.ConnectionLimits(max_message_bytes=100_000)),
    }
    request = (
        f"/t.Notes/{rule.path}",
        rule.body,
        {"content-type": rule.kind and f"application/{rule.kind}", **rule.headers},
    )
    async with (
        rpcfw.serve(notes, listen="mem://notes", protocols=protocols, **options) as server,
        contextlib.AsyncExitStack() as stack,
    ):
        setup = Setup(notes, server, transports, stack)
        seen = await (await setup.peer()).ask(*request, verb=rule.verb)
        responses = [(seen.headers[":status"], seen.headers | seen.trailers, seen.body)]
        if str(rule.kind).partition("+")[0] != "grpc":
            responses.append(await over_http1(setup, *request, rule.verb))
    for status, headers, body in responses:
        text = "\n".join([f"HTTP {status}", *map(": ".join, headers.items()), body.decode("latin-1")])
        for part in rule.expected.split("|"):
            assert (part.removeprefix("!") in text) != part.startswith("!"), text
    assert notes.calls == rule.runs * len(responses)
    assert_idle(server)


@pytest.mark.slow_cases
@pytest.mark.parametrize("name", RULES)
@virtual_time
async def test_the_server_follows_the_rule_with_and_without_http(name):
    await check(RULES[name])
    await check(RULES[name], Http())


@pytest.mark.parametrize("name", JSON_ROUTE)
@virtual_time
async def test_a_json_route_keeps_its_meaning_on_a_shared_path(name):
    await check(JSON_ROUTE[name], Http())


@virtual_time
async def test_connect_has_the_path_to_itself_if_only_rest_routes_are_served():
    await check(RULES["connect: shared path"], Http(rest_only=True))


@pytest.mark.parametrize("name", ["get: json", "get: only idempotent", "connect: shared path"])
@virtual_time
async def test_every_form_of_connect_requires_authentication(name):
    rule = dataclasses.replace(RULES[name], expected="HTTP 401", runs=False)
    await check(rule, Http(), middleware=[Login(StaticTokens({}))])
