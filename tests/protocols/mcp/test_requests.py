"""The transport rules of each revision, streams, limits, and the protocols that share a port with MCP."""

import asyncio
import gzip
import itertools
from collections.abc import AsyncIterator

import fastapi
import httpx
import pytest
from fastapi.middleware.cors import CORSMiddleware

import rpcfw
from examples.ports import free_port
from rpcfw._cli.output import CommandError
from rpcfw._cli.serve.protocols import add_protocols
from rpcfw._core.server_settings import ServerSettings
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.mcp import Mcp, tool
from tests.protocols.http.raw import CHUNKED, chunk, request, serving
from tests.protocols.mcp.raw import CURRENT, EARLIER, PREFIX, error_of, events, message, tool_call
from tests.support.harness import limits, until

SMALL = limits(connection=rpcfw.ConnectionLimits(max_message_bytes=100_000))


@rpcfw.service("shop.Jobs", version="1.2")
class Jobs:
    def __init__(self):
        self.ran = self.closed = 0

    @tool
    async def metadata(self, ballast: str = "") -> dict[str, str]:
        self.ran += 1
        rpcfw.http.set_response(204, {"shelf": "7", "content-type": "text/csv"})
        return dict(rpcfw.current_call().metadata)

    @tool
    async def crash(self) -> None:
        raise KeyError("hunter2")

    @tool(max_items=5)
    async def count(self, to: int, then: str = "", size: int = 1) -> AsyncIterator[str]:
        try:
            for number in range(to):
                yield str(number) * size
            if then == "fail":
                raise rpcfw.RpcError(rpcfw.Code.ABORTED, "try again")
            if then == "hang":
                await asyncio.Event().wait()
        finally:
            self.closed += 1


async def test_a_current_client_discovers_the_server():
    async with serving(Jobs(), http=Mcp(instructions="Be brief.")) as site:
        result = (await site.ask(*message("server/discover"))).json()["result"]
    assert result["supportedVersions"][:2] == [CURRENT, EARLIER]
    assert (result["resultType"], result["cacheScope"], result["instructions"]) == (
        "complete",
        "private",
        "Be brief.",
    )
    assert result["_meta"] == {f"{PREFIX}serverInfo": {"name": "shop.Jobs", "version": "1.2"}}


@pytest.mark.parametrize(
    ("asked", "chosen"), [(EARLIER, EARLIER), ("2025-06-18", "2025-06-18"), ("1999", EARLIER)]
)
async def test_an_earlier_client_initializes_without_a_session(asked, chosen):
    async with serving(Jobs(), http=Mcp()) as site:
        response = await site.ask(*message("initialize", {"protocolVersion": asked}, version=asked))
        assert response.json()["result"]["protocolVersion"] == chosen
        notified = await site.ask("/mcp", {"jsonrpc": "2.0", "method": "notifications/initialized"})
        assert (notified.status, notified.body) == (202, b"")
        assert (await site.ask(*message("ping", version=chosen))).json() == {
            "jsonrpc": "2.0",
            "id": 7,
            "result": {},
        }
        assert [(await site.ask(f"{verb} /mcp")).status for verb in ("GET", "DELETE")] == [405, 405]


CALL = {"jsonrpc": "2.0", "method": "tools/call", "params": {"name": "metadata"}}
INVALID = {  # the request, and the status, code and ID of the response
    "syntax": (("/mcp", b"{"), 400, -32700, None),
    "nesting": (("/mcp", b'{"a":' + b"[" * 50_000), 400, -32700, None),
    "batch": (("/mcp", [{**CALL, "id": 7}]), 400, -32600, None),
    "no ID": (("/mcp", CALL), 400, -32600, None),
    "long ID": (("/mcp", {**CALL, "id": "x" * 1000}), 400, -32600, None),
    "null ID": (("/mcp", {**CALL, "id": None}), 400, -32600, None),
    "name": (message("tools/call", {"name": 5}), 400, -32602, 7),
    "token": (tool_call("metadata", meta={"progressToken": "x" * 1000}), 400, -32602, 7),
    "method": (message("prompts/list"), 404, -32601, 7),
    "earlier method": (message("prompts/list", version=EARLIER), 200, -32601, 7),
    "version": (tool_call("metadata", version="2099-01-01"), 400, -32022, 7),
    "earlier version": (tool_call("metadata", version="2024-11-05"), 400, -32022, 7),
    "no _meta": (("/mcp", {**CALL, "id": 7}, {"mcp-protocol-version": CURRENT}), 400, -32602, 7),
    "other name": (tool_call("metadata", headers={"mcp-name": "crash"}), 400, -32020, 7),
    "earlier name": (tool_call("metadata", headers={"mcp-name": "crash"}, version=EARLIER), 400, -32020, 7),
    "encoded method": (
        tool_call("metadata", headers={"mcp-method": "=?base64?dG9vbHMvY2FsbA==?="}),
        400,
        -32020,
        7,
    ),
    "other version": (tool_call("metadata", headers={"mcp-protocol-version": EARLIER}), 400, -32020, 7),
    **{
        f"no {name}": (tool_call("metadata", headers={name: None}), 400, -32020, 7)
        for name in ("mcp-name", "mcp-method", "mcp-protocol-version")
    },
    "form": (tool_call("metadata", headers={"content-type": "text/plain"}), 415, 415, None),
    "brotli": (tool_call("metadata", headers={"content-encoding": "br"}), 415, 415, None),
    "size": (tool_call("metadata", {"ballast": "x" * 100_000}), 413, 413, None),
}


@pytest.mark.parametrize("name", INVALID)
async def test_an_invalid_request_runs_nothing(name):
    (sent, *expected), jobs = INVALID[name], Jobs()
    async with serving(jobs, http=Mcp(), limits=SMALL) as site:
        response = await site.ask(*sent)
    assert [response.status, response.json()["error"]["code"], response.json().get("id")] == expected
    assert not jobs.ran


async def test_the_size_limit_applies_to_chunked_and_compressed_bodies():
    jobs, (path, body, headers) = Jobs(), tool_call("metadata", {"ballast": "x" * 100_000})
    async with serving(jobs, http=Mcp(), limits=SMALL) as site:
        connection = await site.send(request(path, chunk(body) + chunk(b""), headers | CHUNKED))
        assert (await connection.response()).status == 413
        assert (
            await site.ask(path, gzip.compress(body), headers | {"content-encoding": "gzip"})
        ).status == 413
    assert not jobs.ran


async def test_headers_and_the_trace_context_become_metadata():
    headers = {
        "tenant": "ada",
        "baggage": "a=1",
        "traceparent": "old",
        "tracestate": "a=1",
        "mcp-name": "=?base64?bWV0YWRhdGE=?=",
    }
    async with serving(Jobs(), http=Mcp()) as site:
        response = await site.ask(
            *tool_call("metadata", headers=headers, meta={"traceparent": "new", "baggage": "b=2"})
        )
    seen = response.json()["result"]["structuredContent"]
    assert seen["baggage"] == "a=1,b=2"
    assert (seen["tenant"], seen["traceparent"], seen.get("tracestate")) == ("ada", "new", None)
    assert (response.status, response.headers["shelf"], response.headers["content-type"]) == (
        200,
        "7",
        "application/json",
    )


async def test_an_undeclared_exception_reveals_nothing():
    async with serving(Jobs(), http=Mcp()) as site:
        response = await site.ask(*tool_call("crash"))
    assert error_of(response.json())["message"] == "internal server error"
    assert b"hunter2" not in response.body
    assert b"KeyError" not in response.body


@pytest.mark.parametrize("meta", [{}, {"progressToken": "p"}])
@pytest.mark.parametrize(
    ("arguments", "outcome"),
    [
        ({"to": 0}, []),
        ({"to": 5}, [*"01234"]),
        ({"to": 2, "size": 40_000}, ["0" * 40_000, "1" * 40_000]),
        ({"to": 2, "then": "fail"}, "try again"),
        ({"to": 10**9}, "exceeds 5 items"),
        ({"to": 3, "size": 40_000}, "exceeds 100,000 bytes"),
    ],
)
async def test_a_stream_reports_progress_and_has_a_bounded_result(arguments, outcome, meta):
    jobs = Jobs()
    async with serving(jobs, http=Mcp(), limits=SMALL) as site:
        response = await site.ask(*tool_call("count", arguments, meta=meta))
    *progress, last = events(response.body) or [response.json()]
    reported = min(arguments["to"], 2 if "size" in arguments else 5) * bool(meta)
    assert [each["params"]["progress"] for each in progress] == [*range(1, reported + 1)]
    assert all(each["params"]["progressToken"] == "p" for each in progress)
    if isinstance(outcome, str):
        assert outcome in error_of(last)["message"]
    else:
        assert last["result"]["structuredContent"] == {"result": outcome}
    assert jobs.closed == 1


async def test_closing_the_event_stream_cancels_the_handler():
    jobs = Jobs()
    async with serving(jobs, http=Mcp()) as site:
        connection = await site.send(
            request(*tool_call("count", {"to": 1, "then": "hang"}, meta={"progressToken": 1}))
        )
        assert (await connection.head()).headers["content-type"] == "text/event-stream"
        while not (found := events(await connection.chunk())):
            pass
        assert found[0]["params"]["message"] == "0"
        connection.close()
        await until(lambda: jobs.closed)


@pytest.mark.parametrize(
    ("listen", "host", "origin", "status"),
    [
        ("tcp://127.0.0.1:0", "evil.example", None, 403),
        ("tcp://127.0.0.1:0", "localhost", "http://evil.example", 403),
        ("tcp://127.0.0.1:0", "localhost:1", "http://localhost:2", 403),
        ("tcp://127.0.0.1:0", "localhost:1", "http://localhost:1", 200),
        ("mem://public", "evil.example", "http://evil.example", 403),  # DNS rebinding
        ("mem://public", "shop.example", "null", 403),
        ("mem://public", "shop.example", None, 200),
        ("mem://public", "shop.example", "https://app.example", 200),
    ],
)
async def test_a_web_page_needs_an_allowed_origin(listen, host, origin, status):
    jobs = Jobs()
    async with serving(
        jobs, listen=listen, protocols=[Mcp(), Http(cors_origins=["https://app.example"])]
    ) as site:
        response = await site.ask(*tool_call("metadata", headers={"host": host, "origin": origin}))
    assert (response.status, jobs.ran) == (status, status == 200)


async def test_its_own_origins_do_not_turn_off_the_host_check_of_http():
    protocols = [Http(allowed_hosts=["shop.example"]), Mcp(cors_origins=["https://app.example"])]
    async with serving(Jobs(), protocols=protocols) as site:
        for host, status in [("shop.example", 200), ("evil.example", 403)]:
            assert (await site.ask(*tool_call("metadata", headers={"host": host}))).status == status


@pytest.mark.parametrize(
    ("listen", "hosts", "origins"),
    [(None, "*", "*"), ("127.0.0.1:0", "shop.example", "https://shop.example")],
)
async def test_it_inherits_no_wildcards_and_nothing_from_another_port(listen, hosts, origins, caplog):
    caplog.set_level("INFO", "rpcfw")
    mcp = Mcp(listen)
    protocols = [Http(allowed_hosts=[hosts], cors_origins=[origins]), mcp]
    async with serving(Jobs(), listen="tcp://127.0.0.1:0", protocols=protocols) as site:
        connection = await site.connect(mcp.endpoints[0].replace("http", "tcp"))
        for headers in ({"host": "shop.example"}, {"origin": "https://shop.example"}):
            assert (await connection.ask(*tool_call("metadata", {}, headers))).status == 403
            assert "add it to Mcp(" in caplog.messages[-1]


async def test_the_query_string_is_not_an_argument():
    async with serving(Jobs(), http=Mcp()) as site:
        response = await site.ask("/mcp?to=2", *tool_call("count", {"to": 1})[1:])
    assert response.json()["result"]["structuredContent"] == {"result": ["0"]}


@pytest.mark.posix(reason="the feature needs SO_REUSEPORT")
async def test_workers_reject_two_protocols_at_one_address():
    address = f"127.0.0.1:{free_port()}"
    server = rpcfw.serve(
        Jobs(),
        listen=f"tcp://127.0.0.1:{free_port()}",
        protocols=[Http(address), Mcp(address.replace("127.0.0.1", "localhost"))],
    )
    server.reconfigure(share_ports=True)
    with pytest.raises(ValueError, match="two protocols listen at"):
        async with server:
            pass


@pytest.mark.parametrize(
    "option", [{"allowed_hosts": ["shop.example"]}, {"cors_origins": ["https://shop.example"]}]
)
def test_a_browser_option_of_the_command_line_does_not_turn_on_http(option):
    with pytest.raises(CommandError, match=r"already configures MCP; use Mcp\("):
        add_protocols(rpcfw.serve(Jobs(), protocols=[Mcp()]), ServerSettings(**option), "app.py")
    add_protocols(server := rpcfw.serve(Jobs()), ServerSettings(mcp=True, **option), "app.py")
    assert [*map(type, server.protocols)] == [Mcp]


@pytest.mark.parametrize("classes", [*itertools.permutations([Mcp, Http, Grpc]), (Grpc, Mcp), (Mcp, Grpc)])
async def test_protocols_share_a_port_in_any_order(classes):
    async with (
        serving(Jobs(), listen="tcp://127.0.0.1:0", protocols=[each() for each in classes]) as site,
        rpcfw.connect(f"grpc://127.0.0.1:{site.server.endpoint.port}") as client,
    ):
        connection = await site.connect()
        assert error_of((await connection.ask(*tool_call("count", {"to": 1}))).json()) is None
        assert ((await connection.ask("/shop.Jobs/count", {"to": 1})).status == 200) is (Http in classes)
        assert [each async for each in client.stub(Jobs).count(1)] == ["0"]


async def test_a_route_cannot_have_the_path_of_the_endpoint():
    @rpcfw.service
    class Pages:
        @rpcfw.http.get("/mcp")
        async def page(self) -> None: ...

    with pytest.raises(ValueError, match="/mcp is already in use"):
        async with rpcfw.serve(Jobs(), Pages(), listen="mem://a", protocols=[Mcp(), Http()]):
            pass


async def test_its_own_address_only_serves_tools():
    mcp = Mcp("127.0.0.1:0", path="/agents")
    async with serving(Jobs(), protocols=[mcp, Http()]) as site:
        own = await site.connect(mcp.endpoints[0].replace("http", "tcp"))
        assert (await own.ask("/agents", *tool_call("metadata")[1:])).status == 200
        assert (await own.ask("/shop.Jobs/crash", {})).status == 404
        assert (await site.ask("/agents", *tool_call("metadata")[1:])).status == 404


async def test_a_mounted_application_serves_tools():
    app, inner = fastapi.FastAPI(), rpcfw.http.asgi(Jobs(), http=Http(expose=[]), protocols=[Mcp()])
    app.mount("/rpc", inner)
    _, body, headers = tool_call("count", {"to": 2}, meta={"progressToken": 1})
    async with inner.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        response = await client.post("http://localhost/rpc/mcp", content=body, headers=headers)
        assert (await client.post("http://localhost/rpc/shop.Jobs/crash", json={})).status_code == 404
    assert events(response.content)[2]["result"]["structuredContent"] == {"result": ["0", "1"]}


async def test_an_earlier_client_cancels_only_its_own_call():
    jobs, mcp = Jobs(), Mcp()
    cancelled = {"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 7}}
    async with serving(jobs, http=mcp) as site:
        responses = [await site.ask(*message("initialize", version=EARLIER)) for _ in range(2)]
        own, other = ({"mcp-session-id": each.headers["mcp-session-id"]} for each in responses)
        call = tool_call("count", {"to": 1, "then": "hang"}, own, version=EARLIER, meta={"progressToken": 1})
        connection = await site.send(request(*call))
        head = await connection.head()
        for headers in (other, {}):
            assert (await site.ask("/mcp", cancelled, headers)).status == 202
        assert error_of((await site.ask(*tool_call("metadata", {}, other, version=EARLIER))).json()) is None
        assert not jobs.closed
        await site.ask("/mcp", cancelled, own)
        assert error_of(events((await connection.response(head)).body)[-1])["code"] == "CANCELLED"
    assert (jobs.closed, site.server.protocols[0]._catalog.running) == (1, {})


def test_a_mounted_application_must_say_whether_it_also_serves_json():
    with pytest.raises(ValueError, match=r"every method as JSON; pass http=Http\(expose=\[\]\)"):
        rpcfw.http.asgi(Jobs(), protocols=[Mcp()])
    rpcfw.http.asgi(Jobs(), protocols=[Mcp(), Http()])
    rpcfw.http.asgi(Jobs(), protocols=[Mcp("127.0.0.1:0")])


async def test_mounted_applications_can_share_their_options_but_not_a_wildcard_origin():
    app, mcp, jobs = fastapi.FastAPI(), Mcp(), [Jobs(), Jobs()]
    app.add_middleware(CORSMiddleware, allow_origins=["*"])
    first, second = (rpcfw.http.asgi(each, http=Http(), protocols=[mcp]) for each in jobs)
    app.mount("/first", first)
    _, body, headers = tool_call("metadata")
    async with (
        first.lifespan(),
        second.lifespan(),
        httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client,
    ):
        for origin, status in [({}, 200), ({"origin": "https://evil.example"}, 403)]:
            response = await client.post("http://localhost/first/mcp", content=body, headers=headers | origin)
            assert response.status_code == status
    assert [each.ran for each in jobs] == [1, 0]


async def test_servers_that_share_a_protocol_object_keep_their_own_tools_and_settings():
    mcp, jobs, call = Mcp(), [Jobs(), Jobs()], tool_call("metadata", {}, {"origin": "https://app.example"})
    async with (
        serving(jobs[0], protocols=[Http(cors_origins=["https://app.example"]), mcp]) as first,
        serving(jobs[1], listen="mem://second", protocols=[mcp]) as second,
    ):
        assert [(await site.ask(*call)).status for site in (first, second)] == [200, 403]
        assert [each.ran for each in jobs] == [1, 0]
        await second.ask(*tool_call("metadata"))
        assert [each.ran for each in jobs] == [1, 1]
        assert (mcp.endpoints, mcp.tools[0]) == (["mem://second"], "metadata")
        assert first.server.protocols[1].endpoints == ["mem://http"]
