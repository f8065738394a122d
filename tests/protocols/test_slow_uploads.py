"""A client waits for a ping that is queued behind a large request, but only while the server reads that request."""

import asyncio
import contextlib
import socket

import pytest
import trustme

import rpcfw
from rpcfw import ClusterOptions, Code, ConnectionOptions, Endpoint, RpcError
from rpcfw.grpc import Grpc
from rpcfw.transport import default_transports
from tests.support.harness import QUIET
from tests.support.virtual_time import now, virtual_time
from tests.transport.issue import write_certificate

pytestmark = pytest.mark.scenarios

each_protocol = pytest.mark.parametrize("query", ["", "protocol=grpc"], ids=["native", "grpc"])
each_client = pytest.mark.parametrize("cluster", [None, ClusterOptions()], ids=["single", "cluster"])

STEP_S = 0.02


@rpcfw.service
class Photos:
    async def add(self, data: bytes) -> int:
        return len(data)


class End(asyncio.BufferedProtocol):
    """One end of a relay, which reads `step_bytes` every `STEP_S`."""

    def __init__(self, step_bytes, other=None):
        self.buffer = memoryview(bytearray(step_bytes))
        self.other = other
        self.link = None
        self.is_frozen = False

    def connection_made(self, transport):
        self.link = transport

    def get_buffer(self, sizehint):
        return self.buffer

    def buffer_updated(self, nbytes):
        self.other.link.write(bytes(self.buffer[:nbytes]))
        self.link.pause_reading()
        asyncio.get_running_loop().call_later(STEP_S, self.resume)

    def resume(self):
        if not self.is_frozen and not self.link.is_closing():
            self.link.resume_reading()


@contextlib.asynccontextmanager
async def slow_link(listen, query, bytes_per_s, **options):
    """Yield a connected stub, and the end of the relay that reads its requests."""
    transports = default_transports()
    near = End(int(bytes_per_s * STEP_S))
    far = near.other = End(65_536, near)
    server = rpcfw.serve(
        Photos(), listen=listen, protocols=[Grpc()], transports=transports, limits=QUIET, grace_s=0
    )
    async with server:
        scheme = server.endpoint.scheme
        if scheme == "mem":
            await transports["mem"].connect(server.endpoint, lambda: far)
            relay = await transports["mem"].listen(Endpoint.parse("mem://relay"), lambda: near)
            url = "mem://relay"
        else:
            loop = asyncio.get_running_loop()
            await loop.create_connection(lambda: far, "127.0.0.1", server.endpoint.port)
            listening = socket.socket()
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)  # a real link stores little
            listening.bind(("127.0.0.1", 0))
            relay = await loop.create_server(lambda: near, sock=listening)
            url = f"{scheme}://127.0.0.1:{listening.getsockname()[1]}"
        async with rpcfw.connect(
            f"{url}?{query}", timeout_s=None, retry=None, transports=transports, **options
        ) as client:
            try:
                photos = client.stub(Photos)
                await photos.add(b"")
                yield photos, near
            finally:
                relay.close()
                for end in (near, far):
                    end.link.abort()


@each_protocol
@each_client
@virtual_time
async def test_a_request_may_take_minutes(query, cluster):
    async with slow_link("mem://photos", query, 8_000, cluster=cluster) as (photos, _):
        assert await photos.add(bytes(1_000_000)) == 1_000_000


@each_protocol
@pytest.mark.parametrize(
    ("cluster", "limit_s"), [(None, 20), (ClusterOptions(), 9)], ids=["single", "cluster"]
)
@pytest.mark.parametrize("reads_for_s", [0, 60])
@virtual_time
async def test_a_server_that_stops_reading_a_request_is_detected(query, cluster, limit_s, reads_for_s):
    async with slow_link("mem://photos", query, 8_000, cluster=cluster) as (photos, near):
        adding = asyncio.create_task(photos.add(bytes(1_000_000)))
        await asyncio.sleep(reads_for_s)
        assert not adding.done()
        near.is_frozen, frozen_at = True, now()
        with pytest.raises(RpcError) as caught:
            await adding
        assert caught.value.code is Code.UNAVAILABLE
        assert now() - frozen_at < limit_s + 0.5


@each_protocol
@pytest.mark.parametrize(
    ("cluster", "limit_s"), [(None, 20), (ClusterOptions(), 9)], ids=["single", "cluster"]
)
@virtual_time
async def test_requests_that_only_the_kernel_accepts_are_no_sign_of_life(
    query, cluster, limit_s, monkeypatch
):
    async with slow_link("mem://photos", query, 50_000, cluster=cluster) as (photos, near):
        # The relay takes a moment to accept each request, but the server receives nothing.
        monkeypatch.setattr(near.other.link, "write", lambda data: None)
        frozen_at = now()
        calls = []
        while not any(call.done() for call in calls):
            assert now() - frozen_at < limit_s + 0.5
            calls.append(asyncio.create_task(photos.add(bytes(10_000))))
            await asyncio.sleep(0.27)
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.posix(reason="Windows does not report its send buffer")
@each_protocol
@pytest.mark.parametrize("scheme", ["tcp", "tls"])
async def test_progress_in_the_buffers_of_tls_and_the_kernel_counts(query, scheme, tmp_path):
    listen = "tcp://127.0.0.1:0"
    if scheme == "tls":
        tls = write_certificate(trustme.CA(), tmp_path, "127.0.0.1")
        listen = f"tls://127.0.0.1:0?cert={tls.certificate}&key={tls.key}"
        query += f"&ca={tls.ca}"
    options = ConnectionOptions(keepalive_s=0.1, keepalive_timeout_s=1)
    async with slow_link(listen, query, 400_000, options=options) as (photos, near):
        assert await photos.add(bytes(1_000_000)) == 1_000_000
        near.is_frozen = True
        with pytest.raises(RpcError, match=r"no data from the peer|did not respond to a ping"):
            await photos.add(bytes(1_000_000))
