"""A client with one address fails a pinned call if another server answers at the pinned address."""

import asyncio
from collections.abc import AsyncIterator

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import CallRoute, Code, Endpoint, RpcError
from rpcfw._client.replicated import ReplicatedCaller
from rpcfw._protocols.calls.stub import make_stub
from rpcfw.grpc import Grpc
from tests.support.harness import Harness
from tests.support.virtual_time import virtual_time


@rpcfw.service
class Machine:
    def __init__(self) -> None:
        self.reboots = 0

    async def reboot(self) -> int:
        self.reboots += 1
        return self.reboots

    async def log(self) -> AsyncIterator[str]:
        yield "booted"


@pytest.fixture
async def harness():
    harness = Harness("tcp")
    yield harness
    await harness.close()


def pin(stub, address, **options):
    return rpcfw.with_options(stub, route=CallRoute(pinned=address), **options)


@pytest.mark.parametrize(
    "options", [{}, {"timeout_s": 60}, {"wait_for_ready": True}, {"metadata": {"a": "b"}}]
)
async def test_a_call_that_is_pinned_to_another_server_runs_nowhere(harness, options):
    machine = Machine()
    own, other = await harness.serve(machine), await harness.serve(machine)
    stub = harness.connect(own).stub(Machine)
    for _ in range(200):  # the compiled core takes over after the first calls
        await stub.reboot()
    pinned = rpcfw.with_options(pin(stub, other.endpoint), **options)
    for call in (pinned.reboot, lambda: anext(pinned.log())):
        with pytest.raises(RpcError, match=f"pinned to {other.endpoint.address}, which is not") as caught:
            await call()
        assert (caught.value.code, caught.value.executed) == (Code.UNAVAILABLE, False)
    assert await pin(pinned, own.endpoint).reboot() == 201
    assert await rpcfw.with_options(pinned, route=CallRoute()).reboot() == 202


@pytest.mark.parametrize("scheme", ["tcp", "grpc"])
async def test_another_port_that_reports_no_id_may_be_the_inner_port_of_a_mapping(harness, scheme):
    own = await harness.serve(Machine(), protocols=[Grpc(reflection=False)])
    url = f"{scheme}://127.0.0.1:{own.endpoint.port}"
    async with rpcfw.connect(url) as client:
        assert await pin(client.stub(Machine), url.replace("127.0.0.1", "localhost")).reboot()
        assert await pin(client.stub(Machine), f"{scheme}://127.0.0.1:{free_port()}").reboot()


async def test_the_stub_of_a_replicated_service_is_checked(harness):
    own, other = await harness.serve(Machine()), await harness.serve(Machine())
    stub = make_stub(Machine, ReplicatedCaller(harness.connect(own), follows_leader=False))
    with pytest.raises(RpcError, match="pinned to"):
        await pin(stub, other.endpoint).reboot()


@pytest.mark.parametrize(
    "spelling", ["tcp://localhost:{}", "grpc://127.0.0.1:{}", "unix:///missing", "127.0.0.1:{}", "a"]
)
async def test_another_spelling_works(harness, spelling):
    server = await harness.serve(Machine())
    assert await pin(harness.connect(server).stub(Machine), spelling.format(server.endpoint.port)).reboot()


async def test_another_port_of_the_same_server_works(harness):
    # A client cannot distinguish this from a proxy or a port mapping.
    server = await harness.serve(Machine(), listen=["tcp://127.0.0.1:0", "tcp://localhost:0"])
    first, second = server.endpoints[:2]
    assert first.port != second.port
    assert await pin(harness.connect(server).stub(Machine), second).reboot()


async def test_workers_that_share_a_port_are_one_server(harness, monkeypatch):
    server = await harness.serve(Machine())
    workers = iter("abcdef")
    monkeypatch.setattr(type(server), "instance", property(lambda _: next(workers)), raising=False)
    assert await pin(
        harness.connect(server).stub(Machine), f"tcp://localhost:{server.endpoint.port}"
    ).reboot()


@pytest.mark.parametrize("timeout_s", [0.1, 10])
@virtual_time
async def test_an_address_that_does_not_answer_is_asked_once_and_fails_no_call(timeout_s):
    harness, accepted = Harness("mem"), []

    class Silent(asyncio.BufferedProtocol):
        def connection_made(self, transport):
            accepted.append(transport)

        def get_buffer(self, sizehint):
            return memoryview(bytearray(1000))

    await harness.memory.listen(Endpoint.parse("mem://silent"), Silent)
    stub = pin(
        harness.connect(await harness.serve(Machine())).stub(Machine), "mem://silent", timeout_s=timeout_s
    )
    await asyncio.gather(stub.reboot(), stub.reboot())
    assert await stub.reboot() == 3
    assert len(accepted) == 1
    await harness.close()


@virtual_time
async def test_a_server_that_starts_later_is_noticed():
    harness = Harness("mem")
    stub = pin(harness.connect(await harness.serve(Machine())).stub(Machine), "mem://late")
    await stub.reboot()
    await harness.serve(Machine(), listen="mem://late")
    await asyncio.sleep(60)
    with pytest.raises(RpcError, match="pinned to"):
        await stub.reboot()
    await harness.close()
