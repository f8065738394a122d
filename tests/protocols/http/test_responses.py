"""A handler's status, headers, raw bodies and events are the same over HTTP/1.1, HTTP/2 and ASGI."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator

import httpx
import pytest
from openapi_spec_validator import validate

import rpcfw
from rpcfw import http
from rpcfw._protocols.http.asgi import IncompleteResponse
from rpcfw.grpc import Grpc
from rpcfw.middleware import IdempotencyCache, MemoryIdempotencyStore, Outcome


@dataclasses.dataclass
class Tick:
    number: int
    kind: str


def first_cookie() -> None:
    http.set_response(headers={"Set-Cookie": "a=1"})


@rpcfw.service
class Site:
    @http.post("/answer", other_statuses=[201, 304, 404])
    def answer(self, status: int, fails: bool = False, _: None = rpcfw.Depends(first_cookie)) -> str:
        rpcfw.set_reply_metadata({"node": "n"})
        http.set_response(status, [("set-cookie", "b=2"), ("Link", "x"), ("link", "y"), ("Vary", "Cookie")])
        if fails:
            raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, "no")
        return "ok"

    @http.post("/unchanged", other_statuses=[304])
    async def unchanged(self) -> str:
        http.set_response(304)

    @http.get("/go", status=307)
    async def go(self, to: str) -> None:
        http.set_response(headers={"Location": to})
        for cookie in ("a=1", "b=2"):
            rpcfw.set_reply_metadata({"set-cookie": cookie})

    @http.get("/text", media_type="text/csv")
    async def text(self, etag: str) -> str:
        http.set_response(headers={"ETag": etag})
        return "é\n" * 1000

    @http.get("/rows", media_type="text/csv")
    async def rows(self) -> AsyncIterator[str]:
        yield "é\n"

    @http.get("/download")
    async def download(self, length: int, status: int = 200, kind: str = "a/b") -> AsyncIterator[bytes]:
        await asyncio.sleep(0)
        http.set_response(status, {"Content-Length": length, "Content-Type": kind})
        for _ in range(3):
            yield b"ab"

    @http.get("/ticks", event_id="number", event_name=lambda tick: tick.kind)
    async def ticks(self, kind: str = "tick") -> AsyncIterator[Tick]:
        for number in range(int(http.current_request().headers.get("last-event-id", -1)) + 1, 2):
            yield Tick(number, kind)

    @http.get("/dated")
    async def dated(self, date: str) -> None:
        http.set_response(headers={"Date": date})

    @http.post("/request")
    async def request(self) -> str:
        seen = http.current_request()
        return repr(seen and (seen.method, seen.url, seen.cookies, seen.query, seen.content_length))


@pytest.fixture(params=["1.1", "2", "asgi"])
async def web(request):
    options = {"middleware": [IdempotencyCache(store=MemoryIdempotencyStore(), scope=lambda call: "all")]}
    if request.param == "asgi":
        app = http.asgi(Site(), **options)
        running, transport = app.lifespan(), httpx.ASGITransport(app)
    else:
        running = rpcfw.serve(Site(), protocols=[protocol := http.Http(), Grpc()], **options)
        transport = httpx.AsyncHTTPTransport(http1=request.param == "1.1", http2=True, verify=False)
    async with running:
        url = "http://localhost" if request.param == "asgi" else protocol.endpoints[0]
        async with httpx.AsyncClient(
            transport=transport, base_url=url, trust_env=False, verify=False
        ) as client:
            yield client


@pytest.mark.slow_cases
async def test_a_call_and_its_replays_have_the_handlers_status_and_headers(web):
    for status in (201, 204, 205, 302, 304, 404):
        request = web.build_request(
            "POST", f"/answer?status={status}", headers={"idempotency-key": f"k{status}"}
        )
        responses = [*await asyncio.gather(web.send(request), web.send(request)), await web.send(request)]
        assert sum("node" in each.headers for each in responses) == 1
        for response in responses:
            assert (response.status_code, response.text) == (
                status,
                "" if status in (204, 205, 304) else '"ok"',
            )
            assert ("content-length" in response.headers) == (status not in (204, 304))
            assert response.headers.get_list("set-cookie") == ["a=1", "b=2"]
            assert response.headers.get_list("link") == ["x", "y"]
            assert {"Accept", "Cookie"} <= {*response.headers["vary"].split(", ")}
    assert (await web.post("/Site/answer", json={"status": 304})).json() == "ok"
    failed = await web.post("/answer?status=201&fails=1")
    assert (failed.status_code, failed.headers["node"], len(failed.cookies)) == (404, "n", 0)


async def test_a_response_without_a_body_is_replayed_without_a_result(web):
    for _ in range(2):
        assert (await web.post("/unchanged", headers={"idempotency-key": "k"})).status_code == 304


async def test_a_redirect_has_no_body_and_an_escaped_location(web):
    response = await web.get("/go", params={"to": "/é\r\n"})
    assert (response.status_code, response.headers["location"], response.text) == (307, "/%C3%A9%0D%0A", "")
    assert len(response.cookies) == 2
    assert "date" in response.headers or web.base_url.port is None  # an ASGI server adds it


async def test_a_handlers_date_replaces_that_of_the_server(web):
    date = "Sun, 06 Nov 1994 08:49:37 GMT"
    assert (await web.get("/dated", params={"date": date})).headers.get_list("date") == [date]


async def test_text_is_raw_and_is_compressed_unless_its_etag_is_strong(web):
    for etag, coding in (('"a"', None), ('W/"a"', "gzip")):
        response = await web.get("/text", params={"etag": etag}, headers={"accept": "text/csv"})
        assert (response.text, response.headers.get("content-encoding")) == ("é\n" * 1000, coding)
        assert response.headers["content-type"] == "text/csv; charset=utf-8"
    assert (await web.post("/Site/text", json={"etag": ""})).json() == "é\n" * 1000
    assert (await web.get("/rows")).text == "é\n"


async def test_a_download_is_complete_only_if_it_has_its_length(web):
    for kind in ("a/b", "application/x-ndjson", "text/event-stream"):
        response = await web.get(f"/download?length=6&kind={kind}", headers={"accept": kind})
        assert (response.text, response.headers["content-length"]) == ("ababab", "6")
    assert (await web.head("/download?length=6")).headers["content-length"] == "6"
    assert (await web.get("/download?length=6&status=304")).status_code == 304
    for length in (-1, 0, 2, 4, 5, 7):
        with contextlib.suppress(httpx.ReadError, httpx.RemoteProtocolError, IncompleteResponse):
            assert (await web.get(f"/download?length={length}")).status_code == 500


async def test_events_have_ids_and_names_and_can_resume(web):
    assert "id: 0\n" in (await web.get("/ticks")).text
    resumed = await web.get("/ticks", headers={"last-event-id": "0"})
    assert resumed.text.replace(":\n\n", "").startswith(
        'event: tick\nid: 1\ndata: {"number":1,"kind":"tick"}\n\n'
    )
    for kind in ("a\ndata: b", "end"):
        assert (await web.get("/ticks", params={"kind": kind})).status_code == 500


async def test_a_handler_can_read_its_request(web):
    response = await web.post("/request?a=1&a=", json={}, headers={"cookie": 'a="b c"; odd; d=e='})
    assert response.json() == repr(("POST", str(response.url), {"a": "b c", "d": "e="}, {"a": ["1", ""]}, 2))


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_other_protocols_receive_the_result_and_the_headers(scheme):
    async with (
        rpcfw.serve(Site(), protocols=[Grpc()]) as server,
        rpcfw.connect(str(server.endpoint).replace("tcp", scheme)) as client,
    ):
        stub = client.stub(Site).with_options(reply_metadata=(replied := {}))
        with pytest.raises(rpcfw.RpcError):
            await stub.answer(201, True)
        assert replied.keys() & {"node", "set-cookie"} == {"node"}
        assert await stub.answer(304) == "ok"
        assert (replied["set-cookie"], replied["link"]) == ("a=1, b=2", "x, y")
        assert [each async for each in stub.download(6)] == [b"ab"] * 3
        assert (await stub.request() == "None") == (scheme == "tcp")


def test_redis_records_keep_the_response():
    method, outcome = rpcfw.spec_of(Site).methods["answer"], Outcome(b"a", response=b"b")
    assert Outcome.decode(method, outcome.encode(method)) == outcome


def test_openapi_lists_the_statuses_and_media_types():
    validate(document := http.openapi(Site))
    responses = {path: next(iter(each.values()))["responses"] for path, each in document["paths"].items()}
    assert [*responses["/answer"]] == ["200", "201", "304", "404", "4XX", "5XX"]
    assert "content" not in responses["/answer"]["304"] | responses["/go"]["307"]
    assert responses["/text"]["200"]["content"] == {"text/csv": {"schema": {"type": "string"}}}


@pytest.mark.parametrize(
    ("result", "has_body"), [(None, False), (int | None, False), (int, True), (int | str, True)]
)
def test_a_redirect_is_documented_with_a_body_unless_its_result_can_be_none(result, has_body):
    @rpcfw.service
    class Links:
        @http.get("/link", status=303)
        async def follow(self) -> result: ...

    response = http.openapi(Links)["paths"]["/link"]["get"]["responses"]["303"]
    assert ("content" in response) == has_body
