"""Slow readers, stalled readers and shutdowns during large responses, for each protocol with and without TLS.

The sockets are real, because the buffers of TLS and the kernel are the subject. Timeouts are long, and the tests move
the loop's clock forward.
"""

import asyncio
import contextlib
import socket
import subprocess
import sys
import time

import pytest
import trustme

import rpcfw
from rpcfw._protocols.native.wire.frames import RESET, frame
from tests.platforms import LOOPS
from tests.protocols.downloads import PROTOCOLS, Download, Files, serve
from tests.transport.issue import write_certificate

pytestmark = [
    pytest.mark.scenarios,
    pytest.mark.both_loops,
    pytest.mark.posix("Windows does not report its send buffer"),
]
each_protocol = pytest.mark.parametrize("protocol", PROTOCOLS)

SIZE = 2_000_000
STEP_BYTES = 100_000
STALL_S = 1000


async def until(holds):
    async with asyncio.timeout(120):
        while not holds():  # there is no event for it
            await asyncio.sleep(0.001)


class Site:
    """A running server, its clients and its clock."""

    def __init__(self, server, files, ca):
        self.server = server
        self.files = files
        self.ca = ca
        self.budget = server._dispatcher.budget
        self.downloads = []
        self.skipped_s = 0
        # Connections inherit this size. Linux would otherwise buffer a whole response.
        listening = server._connections._listeners[0]._servers[0]._listening
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)

    @property
    def connections(self):
        return len(self.server._host.connections) + len(self.server._connections)

    async def request(self, protocol, method="whole", **options):
        download = await asyncio.to_thread(Download, self.server.endpoint.port, self.ca)
        self.downloads.append(download)
        await asyncio.to_thread(download.request, protocol, method, **options)
        await until(lambda: self.files.calls == len(self.downloads))
        return download

    async def skip(self, seconds):
        """Move the clock forward and run the periodic checks, because uvloop's timers have a clock of their own."""
        self.skipped_s += seconds
        for connection in list(self.server._host.connections._open):
            connection.check_timeouts(asyncio.get_running_loop().time())
        if native := self.server._connections:
            native._sweeper.cancel()
            native.sweep()
        await asyncio.sleep(0.001)

    async def skip_until(self, holds):
        """Let `STALL_S` pass repeatedly, because a late acknowledgment from the kernel counts as progress."""
        for _ in range(10):
            await self.skip(STALL_S)
        await until(holds)

    async def read_slowly(self, download, size):
        """Read so slowly that only the kernel's buffer changes within `STALL_S`."""
        for position in range(STEP_BYTES, size + 1, STEP_BYTES):
            assert await asyncio.to_thread(download.read_to, position)
            await self.skip(0.4 * STALL_S)


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    return write_certificate(trustme.CA(), tmp_path_factory.mktemp("tls"), "localhost")


@pytest.fixture(params=["tcp", "tls"])
def address(request, tls):
    """The URL to listen on, and the CA file for clients."""
    if request.param == "tcp":
        return "tcp://127.0.0.1:0", None
    return f"tls://127.0.0.1:0?cert={tls.certificate}&key={tls.key}", tls.ca


@contextlib.asynccontextmanager
async def serving(address, size=SIZE, **limits):
    listen, ca = address
    files = Files(size)
    limits = {"stall_s": STALL_S, "idle_s": None, "keepalive_s": None, **limits}
    async with serve(files, listen, **limits) as server:
        site = Site(server, files, ca)
        loop = asyncio.get_running_loop()
        real_time = loop.time
        loop.time = lambda: real_time() + site.skipped_s
        try:
            yield site
        finally:
            for download in site.downloads:
                download.socket.close()
    assert site.budget.used == 0


@each_protocol
async def test_a_slow_reader_receives_the_whole_response(address, protocol):
    async with serving(address) as site:
        await site.read_slowly(await site.request(protocol), SIZE)


@each_protocol
async def test_a_stalled_reader_holds_memory_until_it_is_disconnected(address, protocol):
    async with serving(address) as site:
        download = await site.request(protocol)
        await site.skip(0)
        await site.skip(STALL_S / 2)
        assert site.budget.used >= SIZE
        await site.skip_until(lambda: site.connections == 0)
        await until(lambda: site.budget.used == 0)
        assert not await asyncio.to_thread(download.read_to, SIZE)


@pytest.mark.one_loop
@pytest.mark.parametrize("address", ["tcp"], indirect=True)
@pytest.mark.parametrize(
    ("protocol", "method"), [("grpc", "tagged"), ("grpc", "announced"), ("grpc-web", "whole")]
)
async def test_a_result_with_metadata_or_for_a_browser_has_the_stall_timeout(address, protocol, method):
    async with serving(address) as site:
        await site.request(protocol, method)
        assert site.budget.used >= SIZE
        await site.skip_until(lambda: site.budget.used == 0)


@pytest.mark.parametrize("address", ["tcp"], indirect=True)
@pytest.mark.parametrize("protocol", ["http1", "native"])
async def test_the_unsent_end_of_a_result_holds_its_memory(address, protocol):
    # The kernel accepts most of the result, and the rest does not fill the transport's buffer.
    size = 500_000
    async with serving(address, size=size) as site:
        await site.request(protocol)
        for _ in range(10):
            await site.skip(0)
        assert site.budget.used >= size
        await site.skip_until(lambda: site.connections == 0)


@pytest.mark.parametrize("address", ["tcp"], indirect=True)
@pytest.mark.parametrize("size", [500_000, SIZE], ids=["end", "middle"])
@pytest.mark.parametrize("resumes", [True, False])
async def test_a_cancelled_result_holds_memory_while_the_transport_refers_to_it(address, size, resumes):
    async with serving(address, size=size) as site:
        download = await site.request("native")
        for _ in range(10):
            await site.skip(0)
        download.socket.sendall(frame(RESET, 0, 0, 1, int(rpcfw.Code.CANCELLED), b""))
        await until(lambda: site.server.running == 0)
        assert site.budget.used >= size
        if resumes:
            download.socket.setblocking(False)
            while site.budget.used:
                with contextlib.suppress(BlockingIOError):
                    download.read_to(size)
                await site.skip(0)
            assert site.connections == 1
        else:
            await site.skip_until(lambda: site.budget.used == 0)


@each_protocol
async def test_a_shutdown_waits_for_a_slow_reader(address, protocol):
    async with serving(address) as site:
        download = await site.request(protocol)
        draining = asyncio.create_task(site.server.drain())
        await site.read_slowly(download, SIZE)
        download.socket.close()
        await draining


@each_protocol
async def test_unsent_stream_items_count_toward_the_memory_limit(address, protocol):
    async with serving(address, max_memory_bytes=SIZE * 3 // 2) as site:
        first = await site.request(protocol, "endless")
        await site.request(protocol, "endless")
        assert site.budget.used >= SIZE
        await until(lambda: site.server.running == 1)
        # A client may pause a stream, and each item releases its memory for the next one.
        for _ in range(3):
            await site.skip(STALL_S)
        assert await asyncio.to_thread(first.read_to, SIZE + STEP_BYTES)


@pytest.mark.one_loop
@each_protocol
@pytest.mark.parametrize(
    "limits",
    [{"max_age_s": 300}, {"keepalive_s": 300, "keepalive_timeout_s": STALL_S}],
    ids=["age", "keepalive"],
)
async def test_other_timeouts_wait_for_a_slow_reader(address, protocol, limits):
    async with serving(address, **limits) as site:
        await site.read_slowly(await site.request(protocol), SIZE)


@pytest.mark.parametrize("address", ["tcp"], indirect=True)
async def test_a_client_that_closes_its_sending_direction_receives_the_response(address):
    async with serving(address) as site:
        download = await site.request("http1")
        download.socket.shutdown(socket.SHUT_WR)
        assert await asyncio.to_thread(download.read_to, SIZE)


@pytest.mark.one_loop
async def test_an_unsent_item_still_counts_after_the_deadline(address):
    async with serving(address) as site:
        await site.request("grpc", "endless", timeout_s=300)
        await site.skip(300)
        await site.skip(0)
        assert site.budget.used >= SIZE
        await site.skip_until(lambda: site.budget.used == 0)


@pytest.mark.one_loop
@pytest.mark.parametrize("address", ["tcp"], indirect=True)
@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_a_stream_fails_if_there_is_no_memory_for_its_item(address, scheme):
    async with (
        serving(address, max_memory_bytes=SIZE // 2) as site,
        rpcfw.connect(f"{scheme}://127.0.0.1:{site.server.endpoint.port}") as client,
    ):
        with pytest.raises(
            rpcfw.RpcError, match=r"not have enough memory.*increase `max_memory_bytes`"
        ) as caught:
            await anext(client.stub(Files).endless())
        assert caught.value.code is rpcfw.Code.RESOURCE_EXHAUSTED
        assert caught.value.executed is not False
        assert site.files.calls == 1


@pytest.mark.parametrize("address", ["tls"], indirect=True)
async def test_unsent_data_includes_the_transport_below_tls(address):
    async with serving(address, size=1) as site:
        await site.request("http1")
        [connection] = site.server._host.connections._open
        connection._link.write(bytes(SIZE))
        assert connection._outflow.unsent() > SIZE // 2


@pytest.mark.long
@each_protocol
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(("item_bytes", "budget_bytes"), [(4_000_000, 16_000_000), (1_000_000, 64_000_000)])
def test_100_stalled_streams_stay_within_twice_the_memory_limit(
    address, protocol, loop, item_bytes, budget_bytes
):
    listen, ca = address
    command = [
        sys.executable,
        "-m",
        "tests.protocols.downloads",
        loop,
        listen,
        str(item_bytes),
        str(budget_bytes),
    ]
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(server.kill)
        port = int(server.stdout.readline())

        def memory_after(calls):
            while True:
                time.sleep(0.005)  # noqa: TID251  # polls another process
                print(file=server.stdin, flush=True)
                started, resident = map(int, server.stdout.readline().split())
                if started >= calls:
                    return resident

        # Connect first, because the event loop gives even an idle TLS connection a read buffer of 256 KiB.
        downloads = [Download(port, ca) for _ in range(100)]
        sizes = [memory_after(0)]
        for count, download in enumerate(downloads, 1):
            stack.enter_context(download.socket)
            download.request(protocol, "endless")
            sizes.append(memory_after(count))
    growth = max(sizes) - sizes[0]
    print(f"the server grew by {growth / 1e6:.0f} MB")
    assert growth <= 2 * budget_bytes
