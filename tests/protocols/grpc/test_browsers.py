"""gRPC-Web, Connect and plain JSON, over HTTP/1.1 and HTTP/2."""

import base64
import gzip
import json
import re

import pytest

import rpcfw
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from tests.protocols.grpc.raw import codec_of, framed, unframed
from tests.protocols.grpc.service import Gone, Lab, request, served
from tests.protocols.http.raw import Connection
from tests.support.virtual_time import virtual_time

ORIGIN = "https://shop.example"
CONNECT = {"content-type": "application/json", "connect-protocol-version": "1"}
RESULT = codec_of(Lab, "echo").encode_result(b"\0")


async def over_http1(setup, path, body, headers, verb="POST"):
    connection = await Connection.open(setup.server.endpoint, setup.transports)
    try:
        response = await connection.ask(f"{verb} {path}", body, headers)
    finally:
        connection.close()
    return response.status, response.headers, response.body


async def over_http2(setup, path, body, headers, verb="POST"):
    response = await (await setup.peer()).ask(path, body, headers, verb=verb)
    return int(response.headers[":status"]), response.headers, response.body


@pytest.fixture(params=[over_http1, over_http2])
def ask(request):
    return request.param


async def sold_out():
    rpcfw.set_reply_metadata({"shelf": "7"})
    raise Gone("tea")


@pytest.mark.parametrize("is_text", [False, True], ids=["binary", "text"])
@virtual_time
async def test_grpc_web_sends_the_status_after_the_messages(ask, is_text):
    async def call(path, body):
        kind = "application/grpc-web" + "-text" * is_text
        parts = [base64.b64encode(part) if is_text else part for part in (body[:4], body[4:])]
        status, headers, body = await ask(setup, path, b"".join(parts), {"content-type": kind})
        assert (status, headers["content-type"]) == (200, f"{kind}+proto")
        return unframed(b"".join(map(base64.b64decode, re.findall(rb"[^=]+=*", body))) if is_text else body)

    async with served(sold_out) as setup:
        assert await call(*request("echo", b"\0")) == [(0, RESULT), (0x80, b"grpc-status: 0\r\n")]
        assert await call(*request("produce", 2, 1)) == [(0, RESULT)] * 2 + [(0x80, b"grpc-status: 0\r\n")]
        ((flags, trailers),) = await call(*request("act"))
        assert flags == 0x80
        assert {b"grpc-status: 5", b"shelf: 7"} <= set(trailers.split(b"\r\n"))


@virtual_time
async def test_connect_serves_unary_calls_as_json_and_protobuf(ask):
    async with served(sold_out) as setup:
        status, _, body = await ask(setup, "/t.Lab/Echo", b'{"data": "AA==", "new": 1}', CONNECT)
        assert (status, list(json.loads(body).values())) == (200, ["AA=="])
        headers = {"content-type": "application/proto", "content-encoding": "gzip"}
        assert (await ask(setup, "/t.Lab/Echo", b"", headers))[::2] == (200, b"\n\x00")
        message = request("echo", bytes(5000))[1][5:]
        _, headers, body = await ask(setup, "/t.Lab/Echo", gzip.compress(message), headers)
        assert (headers["content-encoding"], gzip.decompress(body)) == ("gzip", message)


@virtual_time
async def test_connect_reports_errors_with_an_http_status(ask):
    async def call(name, body, **headers):
        status, headers, body = await ask(setup, f"/t.Lab/{name}", body, {**CONNECT, **headers})
        return status, json.loads(body)["code"], headers.get("trailer-shelf")

    async with served(sold_out) as setup:
        assert await call("Act", b"{}") == (404, "not_found", "7")
        assert await call("Echo", b"{") == (400, "invalid_argument", None)
        assert await call("Produce", b"{}") == (415, "unimplemented", None)
        timeout = {"connect-timeout-ms": "10"}
        assert await call("Sleep", b'{"seconds": 9}', **timeout) == (504, "deadline_exceeded", None)


@virtual_time
async def test_connect_streams_end_with_the_outcome(ask):
    async def call(name, *messages):
        body = b"".join(framed(json.dumps(message).encode()) for message in messages)
        _, _, body = await ask(setup, f"/t.Lab/{name}", body, {"content-type": "application/connect+json"})
        return [(flags, *json.loads(message).values()) for flags, message in unframed(body)]

    async with served() as setup:
        assert await call("Produce", {"count": "2"}) == [(0, "AA=="), (0, "AA=="), (2,)]
        assert await call("Consume", {"waitS": 1}, {"chunks": "AAA="}) == [(0, "2"), (2,)]
        error = {"code": "aborted", "message": "stopped", "details": []}
        assert await call("Chat", {"chunks": "AA=="}, {"chunks": "c3RvcA=="}) == [(0, "AA=="), (2, error)]


@pytest.mark.parametrize("owner", ["grpc", "http"])
@virtual_time
async def test_only_the_configured_origins_may_call_from_a_browser(ask, owner):
    protocols = [Grpc(cors_origins=[ORIGIN])] if owner == "grpc" else [Http(cors_origins=[ORIGIN]), Grpc()]
    preflight = {"access-control-request-method": "POST", "access-control-request-headers": "x-grpc-web"}
    async with served(protocols=protocols) as setup:
        path, body = request("echo", b"")
        status, headers, _ = await ask(setup, path, b"", {**preflight, "origin": ORIGIN}, "OPTIONS")
        assert (status, headers["access-control-allow-headers"]) == (204, "x-grpc-web")
        assert (await ask(setup, path, b"", {**preflight, "origin": "https://a.example"}, "OPTIONS"))[
            0
        ] == 403
        form = {"content-type": "text/plain", "origin": "https://a.example"}
        assert (await ask(setup, path, body, form))[0] == 403
        for kind, data in (("application/grpc-web", body), ("application/proto", b"")):
            _, headers, _ = await ask(setup, path, data, {"content-type": kind, "origin": ORIGIN})
            assert headers["access-control-allow-origin"] == ORIGIN
        assert setup.lab.event_log.counts["echo"] == 2


@virtual_time
async def test_the_json_routes_work_beside_connect(ask):
    kind = {"content-type": "application/json"}
    async with served(sold_out, protocols=[Http(), Grpc()]) as setup:
        assert (await ask(setup, "/t.Lab/rows", b'{"rows": [{}]}', kind))[::2] == (200, b"1")
        assert (await ask(setup, "/t.Lab/produce", b'{"count": 2}', kind))[2] == bytes(2)
        upload = {"content-type": "application/octet-stream"}
        assert (await ask(setup, "/t.Lab/consume?wait_s=1", bytes(1_000_000), upload))[2] == b"1000000"
        status, headers, body = await ask(setup, "/t.Lab/act", b"{}", kind)
        assert (status, headers["shelf"], json.loads(body)["details"]) == (404, "7", {"sku": "tea"})
        assert (await ask(setup, "/t.Lab/act", b"", {}, "GET"))[0] == 405


@virtual_time
async def test_plain_http_requests_are_rejected_without_the_http_protocol(ask, caplog):
    caplog.set_level("INFO", "rpcfw")
    async with served() as setup:
        status, _, body = await ask(setup, "/", b"", {"content-type": None}, "GET")
        assert (status, b"--http" in body, "--http" in caplog.text) == (415, False, True)
