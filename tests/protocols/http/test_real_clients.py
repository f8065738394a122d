"""The requests of Chromium, curl and httpx take the compiled path, directly and through nginx."""

import asyncio
import contextlib
import json

import httpx
import pydantic
import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import http
from rpcfw._protocols.dispatcher import connection_set
from rpcfw.auth import Login, StaticTokens, public
from rpcfw.telemetry import PrometheusMetrics
from tests.cli.console.browser import opened_page
from tests.examples.http_clients.programs import GUIDE_LOCATION, nginx, run
from tests.protocols.http.conftest import IS_COMPILED

pytestmark = pytest.mark.integration

HEADERS = {"Authorization": "Bearer secret", "traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
LOCATIONS = {
    "nginx as in the guide": GUIDE_LOCATION,
    "nginx": "location / { proxy_pass http://127.0.0.1:7000; }",
}


class Note(pydantic.BaseModel):
    text: str


async def visitor(call: rpcfw.Call) -> str:
    return f"{call.principal.name} {http.current_request().cookies['theme']}"


@rpcfw.service
class Notes:
    @public
    @http.get("/", media_type="text/html")
    async def page(self) -> str:
        http.set_cookie("theme", "dark")
        return '<link rel="icon" href="data:,">Notes'

    @rpcfw.mcp.tool
    @http.get("/notes/{number}")
    async def find(self, number: int, word: str, user: str = rpcfw.Depends(visitor)) -> str:
        """Return the arguments."""
        return f"{user} {number} {word}"

    @http.post("/notes")
    async def create(self, note: Note, user: str = rpcfw.Depends(visitor)) -> str:
        await asyncio.sleep(0)
        return f"{user} {note.text}"


async def with_chromium(url, folder):
    async with opened_page(folder) as page:
        await page.open(url)
        await page.shows("Notes")
        get = {"headers": HEADERS}
        post = {
            "headers": HEADERS | {"Content-Type": "application/json"},
            "method": "POST",
            "body": '{"text":"tea"}',
        }
        requests = json.dumps([["/notes/7?word=a%20b", get], ["/notes", post]])
        await page.value(
            f"Promise.all({requests}.map(async r => (await fetch(...r)).json())).then(all => window.results = all)"
        )
        return await page.until("window.results")


async def with_curl(url, folder):
    options = ["-sS", "--noproxy", "*", "--compressed", "--cookie", "theme=dark"]
    options += [f"-H{name}: {value}" for name, value in HEADERS.items()]
    requests = [f"{url}/notes/7?word=a%20b"], [f"{url}/notes", "--json", '{"text":"tea"}']
    return [json.loads(await asyncio.to_thread(run, "curl", *options, *each)) for each in requests]


async def with_httpx(url, folder):
    async with httpx.AsyncClient(
        base_url=url, headers=HEADERS, cookies={"theme": "dark"}, trust_env=False, timeout=60
    ) as client:
        found = await client.get("/notes/7", params={"word": "a b"})
        created = await client.post("/notes", json={"text": "tea"})
    return [found.json(), created.json()]


@pytest.mark.parametrize("proxy", ["direct", *LOCATIONS])
@pytest.mark.parametrize("client", [with_chromium, with_curl, with_httpx])
async def test_requests_take_the_compiled_path(client, proxy, parsed_in_python, tmp_path, monkeypatch):
    # A check of the timeouts between the head and the body of a request would pass it to Python.
    monkeypatch.setattr(connection_set, "_CHECK_INTERVAL_S", 600)
    api = http.Http(cors_origins=["http://127.0.0.1:*"], trusted_proxies=["127.0.0.1"])
    server = rpcfw.serve(
        Notes(),
        protocols=[api, rpcfw.grpc.Grpc(), rpcfw.mcp.Mcp()],
        middleware=[Login(StaticTokens({"secret": rpcfw.Principal("ada")}))],
        observers=[PrometheusMetrics()],
    )
    async with server, contextlib.AsyncExitStack() as stack:
        url = api.endpoints[0]
        if proxy in LOCATIONS:
            address = f"127.0.0.1:{free_port()}"
            stack.enter_context(nginx(tmp_path, address, url, LOCATIONS[proxy]))
            url = f"http://{address}"
        assert await client(url, tmp_path) == ["ada dark 7 a b", "ada dark tea"]
    assert bool(parsed_in_python) != IS_COMPILED, parsed_in_python
