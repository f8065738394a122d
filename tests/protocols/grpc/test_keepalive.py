"""How the gRPC client detects a hung server."""

import asyncio
import collections
import contextlib
import signal
import sys

import ngh2
import pytest

import rpcfw
from rpcfw._client.cluster import silence
from rpcfw._protocols.grpc.http2.link import ALLOWS_PINGS
from rpcfw.balancer import RoundRobin
from tests.protocols.grpc.raw import OK, RESPONSE, framed, scripted
from tests.protocols.grpc.service import Lab, error_of, served
from tests.support.virtual_time import now, virtual_time

CLUSTER = rpcfw.ClusterOptions()
SERVER = """
import asyncio, os, rpcfw, rpcfw.grpc

@rpcfw.service("t.Lab")
class Lab:
    async def read(self) -> str:
        await asyncio.sleep(float(rpcfw.current_call().metadata["work"]))
        return str(os.getpid())

async def main():
    async with rpcfw.serve(Lab(), listen="tcp://127.0.0.1:0", protocols=[rpcfw.grpc.Grpc()]) as server:
        print(server.endpoint.port, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


def ignore(peer, stream):
    pass


def answer(peer, stream):
    peer.respond(stream, RESPONSE, framed(b""), OK)


@pytest.mark.parametrize(
    ("settings", "query", "cluster", "least_s", "most_s"),
    [
        ({ALLOWS_PINGS: 1}, "", None, 5, 20),
        ({ALLOWS_PINGS: 1}, "", CLUSTER, 8, 9.1),
        ({ALLOWS_PINGS: 1}, "&keepalive_s=1&keepalive_timeout_s=1", None, 1, 2),
        (None, "&keepalive_s=10&keepalive_timeout_s=2", None, 2, 12),
        (None, "&keepalive_s=10&keepalive_timeout_s=2", CLUSTER, 2, 13),
        (None, "&keepalive_s=10&keepalive_timeout_s=40", None, 40, 50),
    ],
)
@virtual_time
async def test_a_server_that_hangs_during_a_silent_call_is_detected(
    settings, query, cluster, least_s, most_s
):
    async with scripted(ignore, settings, query, timeout_s=None, cluster=cluster) as (client, peers):
        waiting = asyncio.ensure_future(client.stub(Lab).echo())
        await asyncio.sleep(62.5)
        peers[0].is_silent, since = True, now()
        assert (await error_of(waiting)).code is rpcfw.Code.UNAVAILABLE
        assert least_s <= now() - since <= most_s


@virtual_time
async def test_an_rpcfw_server_announces_and_accepts_frequent_pings():
    async with served() as setup:
        await setup.connect(cluster=CLUSTER, timeout_s=None).sleep(100)
        assert setup.connection.session.allows_pings


@pytest.mark.parametrize("cluster", [None, CLUSTER])
@pytest.mark.parametrize(("idle", "counts"), [("true", (8, 9, 10)), ("false", (0,))])
@virtual_time
async def test_pings_without_calls_are_optional(cluster, idle, counts):
    query = f"&keepalive_s=10&keepalive_without_calls={idle}"
    async with scripted(answer, None, query, cluster=cluster) as (client, peers):
        await client.stub(Lab).echo()
        await asyncio.sleep(85)
        assert len(peers[0].seen(ngh2.PingReceived)) in counts


@virtual_time
async def test_too_many_pings_doubles_the_interval_of_later_connections(caplog):
    async with scripted(answer, None, "&keepalive_s=10&keepalive_without_calls=true") as (client, peers):
        for _ in range(3):
            await client.stub(Lab).echo()
            await asyncio.sleep(85)
            peers[-1].engine.send_goaway(11, debug_data=b"too_many_pings")
            peers[-1].flush()
            await asyncio.sleep(1)
        assert [len(peer.seen(ngh2.PingReceived)) for peer in peers] == [8, 4, 2]
    assert "too_many_pings" in caplog.text


@pytest.mark.parametrize(
    "url", ["grpc://127.0.0.1:1?", "static://127.0.0.1:1?scheme=grpc&", "file:///a.toml?"]
)
@pytest.mark.parametrize(
    "option",
    [
        "s=0",
        "s=nan",
        "s=",
        "timeout_s=5s",
        "without_calls=true",
        "s=1&keepalive_without_calls=2",
        "time_ms=5",
    ],
)
def test_invalid_options_are_rejected_at_once(url, option):
    with pytest.raises(ValueError, match="keepalive_"):
        rpcfw.connect(f"{url}keepalive_{option}")


@pytest.mark.parametrize(
    ("url", "label", "interval_s"),
    [
        ("static://{address}?scheme=grpc&keepalive_s=7", "", 7),
        ("{file}?keepalive_s=7", "?keepalive_s=8", 7),
        ("{file}", "?keepalive_s=8", 8),
        ("{file}", "?keepalive_s=soon", None),
    ],
)
async def test_options_apply_through_registries(url, label, interval_s, tmp_path):
    async with served(listen="tcp://127.0.0.1:0") as setup:
        address, path = f"127.0.0.1:{setup.server.endpoint.port}", tmp_path / "servers.toml"
        path.write_text(f'[services]\n"t.Lab" = ["grpc://{address}{label}"]\n')
        async with rpcfw.connect(url.format(address=address, file=path.as_uri())) as client:
            await client.stub(Lab).echo()
            assert client.channels[0].connections[0].session._keepalive.interval_s == interval_s


@pytest.mark.slow
@pytest.mark.parametrize(("work_s", "calls"), [(0, 5000), (1.5, 24)], ids=["busy", "silent"])
async def test_no_idempotent_call_fails_if_one_of_three_servers_is_stopped(work_s, calls, monkeypatch):
    # On a busy machine, a healthy server can miss the usual timeout. Its calls may then move to the stopped server, and
    # a call moves only once.
    monkeypatch.setattr(silence, "PING_TIMEOUT_S", 2.0)

    async def work():
        while counts.total() < 2 * calls:
            pid = await stub.read()
            counts[pid] += 1
            if counts.total() == calls:  # silent calls have been pinged once by then
                asyncio.get_running_loop().call_later(work_s * 0.7, servers[0].send_signal, signal.SIGSTOP)

    servers, counts = [], collections.Counter()
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(120):
        for _ in range(3):
            server = await asyncio.create_subprocess_exec(
                sys.executable, "-c", SERVER, stdout=asyncio.subprocess.PIPE
            )
            servers.append(server)
            stack.push_async_callback(server.communicate)
            stack.callback(server.kill)
        urls = [f"grpc://127.0.0.1:{int(await server.stdout.readline())}" for server in servers]
        async with rpcfw.connect(*urls, balancer=RoundRobin()) as client:
            await client.ready(Lab, 3)
            stub = rpcfw.with_options(client.stub(Lab), metadata={"work": str(work_s)})
            await asyncio.gather(*(work() for _ in range(24)))
    stopped, *others = (counts[str(server.pid)] for server in servers)
    print(f"{counts.total()} calls: {stopped} by the stopped server, {others} by the others")
    assert 0 < stopped < min(others)
