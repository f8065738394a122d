"""The same calls through nginx and through an rpcfw client, to the same servers."""

import asyncio
import contextlib
from collections import Counter

import httpx
import pytest

import rpcfw
from examples.ports import free_port
from rpcfw.balancer import IpHash, LeastInFlight, RoundRobin, SmoothWeighted
from rpcfw.http import Http
from tests.examples.http_clients.programs import nginx
from tests.support.harness import QUIET

pytestmark = pytest.mark.integration


@rpcfw.service("tests.Backend")
class Backend:
    def __init__(self, name, held):
        self._name = name
        self._held = held

    async def name(self, hold: bool) -> str:
        if hold:
            release = asyncio.Event()
            self._held.put_nowait((self._name, release))
            await release.wait()
        return self._name


class Comparison:
    """Servers `a`, `b` and `c`. `senders` has a function that calls them through nginx, and one that uses rpcfw."""

    def __init__(self, folder, stack):
        self.held = asyncio.Queue()
        self.senders = self._through_nginx, self._through_rpcfw
        self._folder = folder
        self._stack = stack
        self._addresses = {name: f"127.0.0.1:{free_port()}" for name in ("a", "b", "c", "nginx")}
        self._servers = {}

    async def open(self, directive, balancer, weights=(1, 1, 1)):
        urls = []
        for name, weight in zip("abc", weights, strict=True):
            await self._serve(name)
            urls.append(f"tcp://{self._addresses[name]}?weight={weight}")
            # With `max_fails=0`, nginx keeps trying a dead server, so its choices do not depend on the time.
            directive += f"server {self._addresses[name]} weight={weight} max_fails=0;"
        location = "location / { proxy_pass http://backends; proxy_set_header Host $http_host; }"
        upstream = f"upstream backends {{ {directive} }}"
        self._stack.enter_context(nginx(self._folder, self._addresses["nginx"], "", location, upstream))
        self._client = await self._stack.enter_async_context(
            rpcfw.connect(*urls, balancer=balancer, timeout_s=60)
        )
        await self._client.ready(Backend, nodes=3)

    async def stop_b(self):
        await self._servers["b"].close()
        while all(node.available for node in self._client.nodes):  # there is no event to await
            await asyncio.sleep(0.01)

    async def restart_b(self):
        await self._serve("b")
        await self._client.ready(Backend, nodes=3)

    async def sequences(self, sources):
        return ["".join([await send(source) for source in sources]) for send in self.senders]

    async def _serve(self, name):
        listen = f"tcp://{self._addresses[name]}"
        server = rpcfw.serve(Backend(name, self.held), listen=listen, protocols=[Http()], limits=QUIET)
        self._servers[name] = await self._stack.enter_async_context(server)

    async def _through_nginx(self, source="127.0.0.1", hold=False):
        transport = httpx.AsyncHTTPTransport(local_address=source, verify=False)
        async with httpx.AsyncClient(transport=transport, timeout=60) as web:
            response = await web.post(
                f"http://{self._addresses['nginx']}/tests.Backend/name", json={"hold": hold}
            )
        return response.raise_for_status().json()

    async def _through_rpcfw(self, source="127.0.0.1", hold=False):
        stub = rpcfw.with_options(self._client.stub(Backend), metadata={"x-forwarded-for": source})
        return await stub.name(hold)


@pytest.fixture
async def both(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Comparison(tmp_path, stack)


@pytest.mark.parametrize(
    ("balancer", "weights", "cycle"), [(RoundRobin, (1, 1, 1), "abc"), (SmoothWeighted, (5, 1, 1), "aabacaa")]
)
async def test_rotations_only_differ_in_their_start(both, balancer, weights, cycle):
    async def assert_shares_of(cycle):
        for sequence in await both.sequences(["127.0.0.1"] * len(cycle) * 10):
            assert Counter(sequence) == pytest.approx(Counter(cycle * 10), abs=3)

    await both.open("", balancer(), weights)
    theirs, ours = await both.sequences(["127.0.0.1"] * len(cycle) * 4)
    assert theirs == cycle * 4
    assert ours in theirs + cycle
    await both.stop_b()
    await assert_shares_of(cycle.replace("b", ""))
    await both.restart_b()
    await assert_shares_of(cycle)


async def test_least_connections_fills_the_servers_by_weight(both):
    async def assert_fills(expected):
        for send in both.senders:
            calls = []
            for _ in expected:
                task = asyncio.create_task(send(hold=True))
                calls.append((task, *await both.held.get()))
            assert Counter(name for _, name, _ in calls) == Counter(expected)
            for task, name, release in calls:
                if name == "c":
                    release.set()
                    await task
            assert [await send() for _ in range(3)] == ["c"] * 3
            for task, _, release in calls:
                release.set()
                await task

    await both.open("least_conn;", LeastInFlight(), (3, 2, 1))
    await assert_fills("aaabbc" * 2)
    await both.stop_b()
    await assert_fills("aaac" * 2)
    await both.restart_b()
    await assert_fills("aaabbc" * 2)


async def test_ip_hash_only_moves_the_callers_of_a_server_that_has_left(both):
    sources = [f"127.0.{network}.1" for network in range(50)]
    await both.open("ip_hash;", IpHash())
    before = await both.sequences(sources)
    await both.stop_b()
    for homes, now in zip(before, await both.sequences(sources), strict=True):
        assert set(homes) == set("abc")
        assert [old != new for old, new in zip(homes, now, strict=True)] == [home == "b" for home in homes]
    await both.restart_b()
    assert await both.sequences(sources) == before

    theirs, ours = await both.sequences([f"127.0.0.{host}" for host in range(1, 51)])
    assert len(set(theirs)) == 1, "nginx only hashes the first three octets"
    assert set(ours) == set("abc")
