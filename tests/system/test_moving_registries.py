"""Three services and Django run from one file of settings, and move to another registry under load.

The programs are in app/. Each runs under `opentelemetry-instrument`, and exports its spans to the test.
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import shutil
from pathlib import Path

import httpx
import pytest

from examples.ports import free_port
from examples.shop.launch import SCRIPTS
from examples.shop.programs import Program, running
from examples.shop.traces import collecting
from tests.registry.servers import Redis, owned

pytestmark = [pytest.mark.integration, pytest.mark.posix("gunicorn")]

CALLERS_FIRST = ("web", "checkout", "pricing", "catalog")
SETTINGS = """
[rpcfw]
server = {{ listen = ["tcp://127.0.0.1:0"], registries = {registries!r} }}
client = {{ propagate = ["request-id"], breaker = true }}
log = {{ format = "json", access = {{ sample_ratio = 0.1 }} }}
"""
GUNICORN = "gunicorn --preload --workers 2 --bind 127.0.0.1:0 --no-control-socket web"
GRPC_INSTRUMENTORS = "grpc_client,grpc_server,grpc_aio_client,grpc_aio_server"
CUSTOMERS = 3
PAUSE_S = 0.05
"""Between a customer's requests, so that the load leaves CPU time for the programs that are starting."""
SPANS = [
    ("web", "POST orders/<int:quantity>"),
    ("web", "Checkout/order"),
    ("checkout", "Checkout/order"),
    ("checkout", "Pricing/quote"),
    ("pricing", "Pricing/quote"),
    ("pricing", "Catalog/price"),
    ("catalog", "Catalog/price"),
]
"""The trace of one request. Each span is the parent of the next."""


@dataclasses.dataclass
class Site:
    """A running gunicorn, as its load balancer sees it."""

    url: str
    requests: int = 0


class System:
    """Starts and replaces the programs, and sends requests to the newest web server."""

    def __init__(self, folder, collector, stack, browser):
        self._folder = folder
        self._collector = collector
        self._stack = stack
        self._browser = browser
        self._numbers = itertools.count()
        self._registries = []
        self._site = None
        self._answered = asyncio.Condition()
        self._has_load = False
        self.programs: dict[str, Program] = {}
        self.request_ids = []

    def configure(self, *registries):
        self._registries = registries
        draft = self._folder / "rpcfw.new"
        draft.write_text(SETTINGS.format(registries=list(registries)))
        draft.replace(self._folder / "rpcfw.toml")

    async def run(self, name, command):
        program, *arguments = command.split()
        unused = GRPC_INSTRUMENTORS if name == "web" else f"{GRPC_INSTRUMENTORS},django"
        environment = self._collector.environment(name) | {
            "RPCFW_CONFIG": "rpcfw.toml",
            "DJANGO_SETTINGS_MODULE": "web_settings",
            "OTEL_PYTHON_DJANGO_EXCLUDED_URLS": "health",
            "OTEL_PYTHON_DISABLED_INSTRUMENTATIONS": unused,  # their imports only slow the start
        }
        instrumented = [str(SCRIPTS / "opentelemetry-instrument"), str(SCRIPTS / program), *arguments]
        started = running(f"{name}-{next(self._numbers)}", instrumented, environment, self._folder)
        self.programs[name] = await self._stack.enter_async_context(started)
        return self.programs[name]

    async def start(self, name):
        """Start a program with the current settings, and wait until it is ready."""
        if name == "web":
            gunicorn = await self.run(name, GUNICORN)
            (url,) = await gunicorn.printed(r"Listening at: (\S+)")
            (await self._browser.get(f"{url}/health")).raise_for_status()
            self._site = Site(url)
        else:
            service = await self.run(name, f"rpcfw run {name}")
            for registry in self._registries:
                await service.printed(f"registered at .*{registry}")

    async def deploy(self, names):
        """Replace the programs in turn. Each one stops as soon as its successor is ready."""
        for name in names:
            old_program, old_site = self.programs[name], self._site
            await self.start(name)
            if name == "web":
                await self._until(lambda site=old_site: site.requests == 0)
            assert await old_program.end() == 0
            await self.more_requests()

    @contextlib.asynccontextmanager
    async def load(self):
        """Send requests until the block exits. The first wrong reply interrupts the block."""
        self._has_load = True
        async with asyncio.TaskGroup() as customers:
            for _ in range(CUSTOMERS):
                customers.create_task(self._shop())
            yield
            self._has_load = False

    async def more_requests(self):
        wanted = len(self.request_ids) + 20
        await self._until(lambda: len(self.request_ids) >= wanted)

    async def _until(self, condition):
        async with self._answered:
            await self._answered.wait_for(condition)

    async def _shop(self):
        while self._has_load:
            site, request_id = self._site, f"request-{next(self._numbers)}"
            site.requests += 1
            reply = await self._browser.post(f"{site.url}/orders/2", headers={"X-Request-ID": request_id})
            site.requests -= 1
            assert reply.status_code == 200, reply.text
            assert reply.json() == {"cents": 900, "request_id": request_id}
            self.request_ids.append(request_id)
            async with self._answered:
                self._answered.notify_all()
            await asyncio.sleep(PAUSE_S)


@pytest.fixture
async def redis():
    with owned(Redis()) as server:
        await server.start()
        yield f"redis://127.0.0.1:{server.port}/0"


@pytest.fixture
def collector():
    with collecting() as collector:
        yield collector


@pytest.fixture
async def system(tmp_path, collector):
    shutil.copytree(Path(__file__).with_name("app"), tmp_path, dirs_exist_ok=True)
    async with (
        contextlib.AsyncExitStack() as stack,
        httpx.AsyncClient(timeout=60, trust_env=False) as browser,
    ):
        yield System(tmp_path, collector, stack, browser)


def chain_of(trace):
    """Return the spans of a trace from the root downward. Fail unless they form one line.

    A server that is shutting down may reject a call, which the client then sends to another. Such attempts are omitted.
    """
    by_id = {span.span_id: span for span in trace}
    spans = [span for span in trace if not span.failed and not span.name.endswith(" attempt")]
    children = {}
    for span in spans:
        parent = by_id.get(span.parent_id)
        is_retry = parent is not None and parent.name.endswith(" attempt")
        children[parent.parent_id if is_retry else span.parent_id] = span
    chain, parent_id = [], b""
    while span := children.get(parent_id):
        chain.append((span.service, span.name))
        parent_id = span.span_id
    assert len(chain) == len(spans), trace
    return chain


@pytest.mark.time_limit(400)
async def test_no_call_fails_and_each_request_is_one_trace(redis, collector, system):
    address = f"127.0.0.1:{free_port()}"
    built_in = f"rpcfw://{address}"
    system.configure(built_in)
    registry = await system.run("registry", f"rpcfw registry --listen {address}")
    for name in CALLERS_FIRST:
        await system.start(name)

    async with system.load():
        await system.more_requests()

        system.configure(built_in, redis)
        await system.deploy(CALLERS_FIRST)  # each caller reads Redis before its callee is listed there

        system.configure(redis)
        await system.deploy(reversed(CALLERS_FIRST))  # each callee leaves a registry that its caller reads

        assert await registry.end() == 0
        await system.more_requests()

    for name in CALLERS_FIRST:  # a program exports its last spans when it exits
        assert await system.programs[name].end() == 0

    traces = collections.defaultdict(list)
    for span in collector.spans:
        traces[span.trace_id].append(span)
    for trace in traces.values():
        assert chain_of(trace) == SPANS
    traced = [span.attributes["request_id"] for span in collector.spans if not span.parent_id]
    assert sorted(traced) == sorted(system.request_ids)
