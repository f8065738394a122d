"""TCP: names and address families, ports, and the ways a connect ends without a link."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import socket
import types
from collections.abc import Iterator
from typing import Any

import pytest

from examples.ports import free_port
from rpcfw._core.endpoint import Endpoint
from rpcfw.errors import Code, RpcError
from rpcfw.transport import TcpTransport, acceptor, racing, tcp, without_overlap
from tests.transport.recorder import Meet, Recorder, link_of

pytestmark = pytest.mark.both_loops

one_loop = pytest.mark.one_loop  # uvloop asks the resolver from C: no name can be made up for it
ANY_PORT = Endpoint.parse("tcp://127.0.0.1:0")


@pytest.fixture
def full() -> Iterator[Endpoint]:
    """A port whose backlog is full: the system answers no further connect."""
    with socket.socket() as listening, socket.socket() as waiting:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind(("127.0.0.1", free_port()))
        listening.listen(0)
        waiting.connect(listening.getsockname())
        yield Endpoint("tcp", "127.0.0.1", listening.getsockname()[1])


@pytest.mark.parametrize("host", ["localhost", "[::1]", "127.0.0.1"])
async def test_a_link_is_made_by_name_and_over_ipv6(host: str, meet: Meet) -> None:
    link_harness = meet(TcpTransport(), f"tcp://{host}:0?zone=a")
    endpoint = await link_harness.listen()
    assert endpoint.port > 0
    assert endpoint.host == host.strip("[]")
    assert endpoint.labels == {"zone": "a"}
    client, server = await link_harness.pair()
    link_of(client).write(b"x")
    await server.until_received(1)


async def test_small_writes_are_not_held_back(meet: Meet) -> None:
    for end in await meet(TcpTransport(), "tcp://127.0.0.1:0").pair():
        sock = link_of(end).get_extra_info("socket")
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize("delay_s", [0.0, 0.01])
@pytest.mark.linux("127.0.0.2, and a backlog of 0")
async def test_a_dead_address_of_a_host_holds_up_no_link(
    full: Endpoint, monkeypatch: pytest.MonkeyPatch, delay_s: float
) -> None:
    accepted: list[Recorder] = []

    def accept() -> Recorder:
        accepted.append(Recorder())
        return accepted[-1]

    async def found(host: str, port: int) -> list[str]:
        return ["127.0.0.1", "127.0.0.2", "127.0.0.3"]

    monkeypatch.setattr(racing, "resolve", found)
    monkeypatch.setattr(racing, "NEXT_ATTEMPT_S", delay_s)
    listeners = [
        await TcpTransport().listen(dataclasses.replace(full, host=f"127.0.0.{n}"), accept) for n in (2, 3)
    ]
    client = Recorder()
    link = await TcpTransport().connect(dataclasses.replace(full, host="shop"), lambda: client)
    link.write(b"x")
    while not any(server.received for server in accepted):
        await asyncio.sleep(0)
    assert link is client.link
    link.close()
    for listener in listeners:
        listener.close()
        await listener.wait_closed()


@one_loop
async def test_a_name_of_several_addresses_is_listened_on_under_one_port(
    meet: Meet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def both(*args: Any, **kwargs: Any) -> list[Any]:
        return [(socket.AF_INET6, 1, 6, "", ("::1", 0, 0, 0)), (socket.AF_INET, 1, 6, "", ("127.0.0.1", 0))]

    with monkeypatch.context() as patched:
        patched.setattr(socket, "getaddrinfo", both)
        link_harness = meet(TcpTransport(), "tcp://two.addresses:0")
        endpoint = await link_harness.listen()
    for host in ("127.0.0.1", "::1"):
        await link_harness.connect(Endpoint("tcp", host, endpoint.port))


@one_loop
async def test_an_address_of_a_family_the_host_lacks_is_left_out(
    meet: Meet, monkeypatch: pytest.MonkeyPatch
) -> None:
    def one_foreign(*args: Any, **kwargs: Any) -> list[Any]:
        return [
            (socket.AF_INET6, 1, 6, "", ("2001:db8::1", 0, 0, 0)),
            (socket.AF_INET, 1, 6, "", ("127.0.0.1", 0)),
        ]

    with monkeypatch.context() as patched:
        patched.setattr(socket, "getaddrinfo", one_foreign)
        link_harness = meet(TcpTransport(), "tcp://two.addresses:0")
        endpoint = await link_harness.listen()
    await link_harness.connect(Endpoint("tcp", "127.0.0.1", endpoint.port))


@one_loop
async def test_a_name_of_which_one_address_is_used_is_not_listened_on_at_all(
    meet: Meet, monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint = await meet(TcpTransport(), f"tcp://[::1]:{free_port()}").listen()

    def both(*args: Any, **kwargs: Any) -> list[Any]:
        return [(socket.AF_INET, 1, 6, "", ("127.0.0.1", 0)), (socket.AF_INET6, 1, 6, "", ("::1", 0, 0, 0))]

    with monkeypatch.context() as patched:
        patched.setattr(socket, "getaddrinfo", both)
        with pytest.raises(OSError, match="address already in use"):
            await TcpTransport().listen(Endpoint("tcp", "two.addresses", endpoint.port), Recorder)
    await meet(TcpTransport(), f"tcp://127.0.0.1:{endpoint.port}").listen()


class OnLoopback(socket.socket):
    """Binds to loopback where every address is meant."""

    def bind(self, address: Any) -> None:
        every = {"::": "::1", "0.0.0.0": "127.0.0.1"}
        super().bind((every.get(address[0], address[0]), *address[1:]))


@pytest.mark.parametrize(
    ("url", "taken"), [("tcp://[::]:0", {"::1", "127.0.0.1"}), ("tcp://[::]:{}?ipv6only=1", {"::1"})]
)
async def test_the_ipv6_address_for_every_address_takes_ipv4_as_well(
    meet: Meet, monkeypatch: pytest.MonkeyPatch, url: str, taken: set[str]
) -> None:
    link_harness = meet(TcpTransport(), url.format(free_port()))
    with monkeypatch.context() as patched:
        patched.setattr(socket, "socket", OnLoopback)
        endpoint = await link_harness.listen()
    reached = set()
    for host in ("127.0.0.1", "::1"):
        with contextlib.suppress(RpcError):
            await link_harness.connect(Endpoint("tcp", host, endpoint.port))
            reached.add(host)
    assert reached == taken


@pytest.mark.parametrize("ipv4", ["0.0.0.0", "127.0.0.1"])
def test_every_address_of_ipv6_may_be_listed_with_one_of_ipv4_and_the_same_port(ipv4: str) -> None:
    urls = ["tcp://[::]:7000", f"tcp://{ipv4}:7000", "tcp://[::]:7001", "tls://[::]:7000"]
    endpoints = without_overlap([Endpoint.parse(url) for url in urls])
    assert [endpoint.labels for endpoint in endpoints] == [{"ipv6only": "1"}, {}, {}, {}]


async def test_links_are_accepted_again_once_there_are_descriptors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refusals = [OSError(errno.EMFILE, "Too many open files")] * 3

    class WithoutDescriptors(socket.socket):
        def accept(self) -> Any:
            if refusals:
                raise refusals.pop()
            return super().accept()

    monkeypatch.setattr(acceptor, "_PAUSE_S", 0)
    listening = WithoutDescriptors()
    listening.bind(("127.0.0.1", 0))
    listening.listen()
    server = Recorder()
    accepting = acceptor.Acceptor(listening, lambda: server)
    client = Recorder()
    await TcpTransport().connect(Endpoint("tcp", "127.0.0.1", accepting.port), lambda: client)
    link_of(client).write(b"x")
    while server.link is None:
        await asyncio.sleep(0)
    assert await server.until_received(1) == b"x"
    assert not refusals
    assert caplog.messages == [
        "cannot accept connections: Too many open files; raise `ulimit -n`, or reduce the number of clients"
    ]
    accepting.close()
    link_of(client).close()
    await asyncio.gather(client.lost, server.lost)


async def test_an_address_of_another_host_cannot_be_listened_on() -> None:
    elsewhere = Endpoint.parse("tcp://192.0.2.1:0")
    with pytest.raises(OSError, match="not assigned to this host") as caught:
        await TcpTransport().listen(elsewhere, Recorder)
    assert caught.value.errno == errno.EADDRNOTAVAIL


async def test_processes_may_share_a_port_when_both_ask_for_it(meet: Meet) -> None:
    transport = TcpTransport(reuse_port=True)
    endpoint = await meet(transport, "tcp://127.0.0.1:0").listen()
    second = await transport.listen(endpoint, Recorder)
    assert second.endpoint.port == endpoint.port
    second.close()
    with pytest.raises(OSError, match="address already in use; stop the server that is using it"):
        await TcpTransport().listen(endpoint, Recorder)


@pytest.mark.linux("a backlog of 0")
async def test_an_unanswered_connect_times_out(full: Endpoint) -> None:
    client = Recorder()
    with pytest.raises(RpcError, match=r"timed out after 0\.02 s; check the address, and that no firewall"):
        await TcpTransport(connect_timeout_s=0.02).connect(full, lambda: client)
    assert client.link is None


@pytest.mark.linux("a backlog of 0")
async def test_a_pending_connect_can_be_cancelled(full: Endpoint) -> None:
    client = Recorder()
    connecting = asyncio.create_task(TcpTransport().connect(full, lambda: client))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not connecting.done()
    connecting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await connecting
    assert client.link is None


@pytest.mark.linux("a backlog of 0")
async def test_a_timeout_around_a_connect_stays_the_callers_own(full: Endpoint) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await TcpTransport().connect(full, Recorder)


async def test_a_refused_connection_is_reported_with_the_fix() -> None:
    listener = await TcpTransport().listen(ANY_PORT, Recorder)
    listener.close()
    await listener.wait_closed()
    address = listener.endpoint.address
    said = f"cannot connect to {address}: connection refused; check that the server is running and listening"
    with pytest.raises(RpcError, match=said):
        await TcpTransport().connect(listener.endpoint, Recorder)


@one_loop
async def test_a_name_that_does_not_resolve_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: Any, **kwargs: Any) -> Any:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    nowhere = Endpoint.parse("tcp://nowhere.invalid:1")
    with pytest.raises(RpcError, match="Name or service not known; check the spelling of the host") as caught:
        await TcpTransport().connect(nowhere, Recorder)
    assert caught.value.code is Code.UNAVAILABLE
    with pytest.raises(
        OSError, match=r"cannot listen on tcp://nowhere\.invalid:1: Name or service not known"
    ):
        await TcpTransport().listen(nowhere, Recorder)


async def test_an_invalid_host_name_is_reported() -> None:
    impossible = Endpoint.parse(f"tcp://{'a' * 70}:1")
    said = r"invalid host name .*; check the spelling"
    with pytest.raises(RpcError, match=said):
        await TcpTransport().connect(impossible, Recorder)
    with pytest.raises(OSError, match=said):
        await TcpTransport().listen(impossible, Recorder)


async def test_a_socket_that_connects_to_itself_counts_as_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()

    class SameSource:
        """An event loop whose system chooses the destination as the source."""

        def create_connection(self, factory: Any, host: str, port: int) -> Any:
            return loop.create_connection(factory, host, port, local_addr=(host, port))

    monkeypatch.setattr(tcp, "asyncio", types.SimpleNamespace(get_running_loop=SameSource))
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        endpoint = Endpoint("tcp", *unused.getsockname())
    with pytest.raises(RpcError, match="connection refused") as caught:
        await TcpTransport().connect(endpoint, Recorder)
    assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)
