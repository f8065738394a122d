"""The event stream of a `resumable` method, over HTTP/1.1, HTTP/2 and ASGI."""

import asyncio
import contextlib
import dataclasses
import decimal
import json
import re
import socket
import uuid
from collections.abc import AsyncIterator
from typing import Annotated

import httpx
import msgspec
import pytest
import uvicorn

import rpcfw
from rpcfw import Code, RpcError, http
from rpcfw.auth import Login, StaticTokens, public
from rpcfw.grpc import Grpc

EVENTS = {"accept": "text/event-stream"}
END = {"id": "end", "event": "end", "data": "{}"}
resumable = rpcfw.resumable(after="id")


@dataclasses.dataclass
class Event:
    id: int


@dataclasses.dataclass
class Note:
    id: str


class Expired(rpcfw.ServiceError, code=Code.UNAVAILABLE):
    oldest: int


@rpcfw.service
class Feed:
    @public
    @http.get("/feed")
    @resumable
    @rpcfw.method(raises=[Expired])
    async def follow(
        self, after: Annotated[int, msgspec.Meta(ge=0)] | None = None, steps: str = ""
    ) -> AsyncIterator[Event]:
        """Take the steps, which are separated by commas."""
        for step in filter(None, steps.split(",")):
            if step == "start":
                rpcfw.start_after(7)
            elif step == "item":
                after = (after or 7) + 1
                yield Event(after)
            elif step == "pause":  # the headers are sent meanwhile
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            elif step == "wait":
                await asyncio.Event().wait()
            elif step == "expired":
                raise Expired(3)
            else:
                raise RpcError(Code[step], "as requested")

    @public
    @http.get("/notes", event_name="id")
    @resumable
    async def named(self, after: str) -> AsyncIterator[Note]:
        yield Note(after)

    @public
    @resumable
    async def echo(self, after: str) -> AsyncIterator[Note]:
        yield Note(after)

    @http.get("/private")
    @resumable
    async def private(self, after: int = 0) -> AsyncIterator[Event]:
        yield Event(1)


def refusing(handler):
    """Reject a call as a limiter does, if it has the header `busy`."""

    async def handle(call):
        if wait_s := call.metadata.get("busy"):
            raise RpcError(Code.RESOURCE_EXHAUSTED, "busy", {"retry_after_s": float(wait_s)}, executed=False)
        return await handler(call)

    return handle


@contextlib.asynccontextmanager
async def serving(way, **options):
    """Yield the URL of a server, and a function that shuts it down."""
    options["middleware"] = [Login(StaticTokens({"secret": rpcfw.Principal("ada")})), refusing]
    if way != "asgi":
        api = http.Http()
        protocols = [api, Grpc()] if way == "2" else [api]
        async with rpcfw.serve(Feed(), protocols=protocols, **options) as server:
            yield api.endpoints[0], server.drain
        return
    server = uvicorn.Server(uvicorn.Config(http.asgi(Feed(), **options), log_config=None, ws="none"))

    async def shut_down():
        server.should_exit = True
        await running

    with socket.create_server(("127.0.0.1", 0)) as listener:
        running = asyncio.create_task(server.serve([listener]))
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}", shut_down
        finally:
            await shut_down()


def client_for(url, way="1.1"):
    return httpx.AsyncClient(
        base_url=url, http1=way != "2", http2=way == "2", trust_env=False, verify=False, timeout=60
    )


@pytest.fixture(params=["1.1", "2", "asgi"])
def way(request):
    return request.param


@pytest.fixture
async def web():
    async with serving("1.1") as (url, _), client_for(url) as client:
        yield client


@dataclasses.dataclass
class Received:
    """What an EventSource has received in one response."""

    status: int
    events: list[dict[str, str]] = dataclasses.field(default_factory=list)
    last_id: str | None = None
    retry_ms: int | None = None
    is_complete: bool = False


async def receive(response):
    received, body = Received(response.status_code), b""
    with contextlib.suppress(httpx.RemoteProtocolError):
        async for chunk in response.aiter_bytes():
            body += chunk
        received.is_complete = True
    for block in body.decode().split("\n\n")[:-1]:
        fields = dict(line.partition(": ")[::2] for line in re.split("[\r\n]", block) if line != ":")
        if "data" in fields:  # Firefox and Safari ignore the ID of any other block
            received.last_id = fields.get("id", received.last_id)
        if "retry" in fields:
            received.retry_ms = int(fields.pop("retry"))
        if fields.get("data"):
            received.events.append(fields)
    return received


async def follow(web, url, last_id=None, **headers):
    if last_id is not None:
        headers["last-event-id"] = last_id
    async with web.stream("GET", url, headers=headers) as response:
        return await receive(response)


def event(number):
    return {"id": str(number), "data": f'{{"id":{number}}}'}


def failure_of(received):
    assert (received.status, received.is_complete, received.last_id) == (200, True, "end")
    assert received.events[-1]["event"] == "failure"
    return json.loads(received.events[-1]["data"])


async def test_the_last_event_id_replaces_the_cursor_in_the_url(web):
    assert (await follow(web, "/feed?after=1&steps=item")).events == [event(2), END]
    assert (await follow(web, "/feed?after=1&steps=item", "4")).events == [event(5), END]
    assert (await follow(web, "/feed?after=1&steps=item", "")).events == [event(2), END]


@pytest.mark.parametrize("last_id", ["tea", '"4"', "-1", "1.5", "[1]", "1, 2", "9" * 5000])
async def test_an_invalid_last_event_id_is_rejected(web, last_id):
    response = await web.get("/feed", headers={"last-event-id": last_id})
    assert (response.status_code, response.json()["details"]) == (400, {"field": "Last-Event-ID"})


async def test_any_string_is_a_cursor(web):
    for cursor in ("", "end", "null", " é\0 ", 'a\n\nevent: end\rdata: "x"\u2028'):
        async with web.stream("POST", "/Feed/echo", json={"after": cursor}, headers=EVENTS) as response:
            note, end = (await receive(response)).events
        assert (json.loads(note["data"]), note.keys(), end) == ({"id": cursor}, {"id", "data"}, END)
        headers = EVENTS | {"last-event-id": note["id"]}
        async with web.stream("POST", "/Feed/echo", json={"after": "x"}, headers=headers) as response:
            assert (await receive(response)).events == [note, END]


@pytest.mark.parametrize(
    ("declared", "item"),
    [
        (Event, Event(decimal.Decimal(7))),
        (Event, Event("7")),
        (Event, {"id": 7}),
        (Note, Note(uuid.UUID(int=7))),
    ],
)
async def test_the_id_is_the_cursor_as_the_item_sends_it(declared, item):
    @rpcfw.service
    class Rows:
        @http.get("/rows")
        @resumable
        async def follow(
            self, after: (int if declared is Event else str) | None = None
        ) -> AsyncIterator[declared]:
            yield item

    async with rpcfw.serve(Rows(), protocols=[api := http.Http()]), client_for(api.endpoints[0]) as web:
        row, *_ = (await follow(web, "/rows")).events
        assert row["data"] == f'{{"id":{row["id"]}}}'
        assert (await follow(web, "/rows", row["id"])).events == [row, END]


async def test_json_lines_keep_their_format_and_their_errors(web):
    response = await web.post("/Feed/follow", json={"steps": "start,item"}, headers={"last-event-id": "end"})
    assert response.text == '{"result":{"id":8}}\n'
    response = await web.get("/feed?steps=UNAVAILABLE", headers={"accept": "application/x-ndjson"})
    assert response.status_code == 503


@pytest.mark.parametrize(
    ("query", "last_id"),
    [
        ("steps=UNAVAILABLE", None),
        ("steps=pause,UNAVAILABLE", "null"),
        ("steps=start,UNAVAILABLE", "7"),
        ("steps=pause,start,UNAVAILABLE", "7"),
        ("steps=item,start,UNAVAILABLE", "8"),
        ("after=2&steps=UNAVAILABLE", "2"),
    ],
)
async def test_a_temporary_error_leaves_the_cursor_from_which_to_resume(web, query, last_id):
    received = await follow(web, f"/feed?{query}")
    assert (received.status, received.is_complete, received.last_id) == (200, False, last_id)
    assert [each for each in received.events if "event" in each] == []
    assert 500 <= received.retry_ms <= 2000


async def test_a_stream_that_was_lost_without_a_cursor_fails_and_names_the_fix(web):
    failure = failure_of(await follow(web, "/feed?steps=item", "null"))
    assert failure["code"] == "FAILED_PRECONDITION"
    assert "start_after" in failure["message"]


@pytest.mark.parametrize("last_id", ["4", "null"])
async def test_a_temporary_error_before_the_arguments_are_read_repeats_the_last_id(last_id):
    async def authenticate(_):
        raise RpcError(Code.UNAVAILABLE, "the session store is down")

    async with (
        rpcfw.serve(Feed(), protocols=[api := http.Http()], middleware=[Login(authenticate)]),
        client_for(api.endpoints[0]) as web,
    ):
        received = await follow(web, "/private", last_id, authorization="Bearer secret")
    assert (received.status, received.is_complete, received.last_id) == (200, False, last_id)


async def test_an_overloaded_server_asks_for_a_later_attempt(way):
    async with serving(way) as (url, _), client_for(url, way) as web:
        received = await follow(web, "/feed", "4", busy="30")
    assert (received.status, received.is_complete, received.events) == (200, False, [])
    assert received.last_id in (None, "4")
    assert 30_500 <= received.retry_ms <= 32_000


@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        ("OUT_OF_RANGE", "OUT_OF_RANGE"),
        ("item,PERMISSION_DENIED", "PERMISSION_DENIED"),
        ("RESOURCE_EXHAUSTED", "RESOURCE_EXHAUSTED"),
        ("expired", "EXPIRED"),
    ],
)
async def test_a_final_error_is_an_event_after_which_a_browser_stops(web, steps, reason):
    received = await follow(web, f"/feed?steps={steps}")
    assert failure_of(received)["reason"] == reason
    assert (await follow(web, f"/feed?steps={steps}", received.last_id)).status == 204


async def test_a_rejected_request_keeps_its_status(web):
    assert (await follow(web, "/private")).status == 401
    assert (await follow(web, "/private", "tea")).status == 401
    assert (await follow(web, "/private", "null")).status == 401
    assert (await follow(web, "/feed?steps=PERMISSION_DENIED")).status == 403
    assert (await follow(web, "/feed?after=tea")).status == 400
    assert (await web.head("/feed", headers={"busy": "1"})).status_code == 429


async def test_a_body_that_is_too_large_is_not_a_temporary_error():
    async def chunks():
        yield b'{"after":"%b"}' % (b"a" * 100_000)

    limits = rpcfw.Limits(connection=rpcfw.ConnectionLimits(max_message_bytes=50_000))
    async with serving("1.1", limits=limits) as (url, _), client_for(url) as web:
        headers = EVENTS | {"content-type": "application/json"}
        assert (await web.post("/Feed/echo", content=chunks(), headers=headers)).status_code == 413


@pytest.mark.parametrize("way", ["1.1", "asgi"])  # httpx fails at any frame after HTTP/2's GOAWAY
async def test_a_drain_leaves_the_response_incomplete_and_logs_no_traceback(way, caplog):
    async with (
        serving(way) as (url, shut_down),
        client_for(url, way) as web,
        web.stream("GET", "/feed?steps=start,item,wait") as response,
    ):
        stopping = asyncio.ensure_future(shut_down())
        received = await receive(response)
    await stopping
    assert (received.events, received.last_id, received.is_complete) == ([event(8)], "8", False)
    assert [record.message for record in caplog.records if record.exc_info] == []


@rpcfw.service
class Flood:
    sent = 0

    @http.get("/flood")
    @resumable
    async def follow(self, after: str = "") -> AsyncIterator[Note]:
        while True:
            self.sent += 1
            yield Note("x" * 100_000)


@pytest.mark.parametrize(
    ("way", "accept"),
    [("1.1", "text/event-stream"), ("1.1", "application/x-ndjson"), ("2", "text/event-stream")],
)
async def test_a_subscriber_that_has_stopped_reading_does_not_hold_the_drain(way, accept):
    flood, api = Flood(), http.Http()
    async with (
        rpcfw.serve(flood, protocols=[api, Grpc()] if way == "2" else [api], grace_s=0) as server,
        client_for(api.endpoints[0], way) as web,
        web.stream("GET", "/flood", headers={"accept": accept}),
        asyncio.timeout(30),
    ):
        sent = 0
        while sent < flood.sent:  # until all buffers are full
            sent = flood.sent
            await asyncio.sleep(0.02)
        await server.drain(grace_s=3600)


async def test_an_item_cannot_have_the_name_of_the_final_error(web, caplog):
    named, _ = (await follow(web, "/notes?after=tea")).events
    assert named == {"id": '"tea"', "event": "tea", "data": '{"id":"tea"}'}
    assert failure_of(await follow(web, "/notes?after=failure"))["code"] == "UNKNOWN"
    assert "a name that rpcfw sends" in caplog.text


@pytest.mark.parametrize(
    ("route", "fix"),
    [(http.get("/feed", event_id="id"), "remove event_id="), (http.post("/feed", form=True), "query string")],
)
def test_a_route_that_cannot_resume_is_rejected(route, fix):
    @rpcfw.service
    class Invalid:
        @route
        @resumable
        async def follow(self, after: int = 0) -> AsyncIterator[Event]:
            yield Event(1)

    with pytest.raises(rpcfw.InterfaceError, match=fix):
        http.openapi(Invalid())


def test_openapi_describes_the_events():
    paths = http.openapi(Feed())["paths"]
    route, method = (
        paths["/feed"]["get"]["responses"]["200"],
        paths["/Feed/follow"]["post"]["responses"]["200"],
    )
    assert [*route["content"]] == ["text/event-stream", "application/x-ndjson"]
    assert [*method["content"]] == ["application/x-ndjson", "text/event-stream"]
    for response in (route, method):
        assert response["content"]["text/event-stream"] == {"schema": {"$ref": "#/components/schemas/Event"}}
        assert "end or failure" in response["description"]
