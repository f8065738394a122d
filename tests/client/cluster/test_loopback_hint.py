"""If a registry lists a loopback address that the client has never reached, the error names the fix."""

import asyncio

import pytest

import rpcfw
from rpcfw import naming
from rpcfw._cli.serve.registry import _print_usage
from rpcfw.testing import simulate
from tests.client.cluster.fleet import Desk

REGISTRY = "rpcfw://names:7400"


async def run_registry(host):
    async with naming.serve("tcp://0.0.0.0:7400") as server:
        await server.wait_closed()


async def error_of_call(client):
    with pytest.raises(rpcfw.RpcError) as raised:
        await client.stub(Desk).who()
    return raised.value.message


@pytest.mark.parametrize(
    ("address", "was_reached", "has_hint"),
    [("127.0.0.1", False, True), ("127.0.0.1", True, False), ("names", False, False)],
)
def test_the_error_names_listen_only_for_a_loopback_server_that_was_never_reached(
    address, was_reached, has_hint
):
    async def scenario(simulation):
        simulation.host("names", run_registry)
        await asyncio.sleep(1)
        endpoint = rpcfw.Endpoint.parse(f"tcp://{address}:7000")
        entry = rpcfw.Registration(rpcfw.spec_of(Desk).name, endpoint, instance="one")
        registry = rpcfw.open_registry(REGISTRY)
        async with registry.register(entry), rpcfw.connect(REGISTRY, retry=None) as client:
            if was_reached:
                async with rpcfw.serve(Desk("a"), listen=endpoint):
                    await client.stub(Desk).who()
                await asyncio.sleep(5)
            message = await error_of_call(client)
        await registry.close()
        return message

    assert ("--listen" in simulate(scenario)) == has_hint


def test_the_error_for_a_fixed_loopback_address_does_not_blame_a_registry():
    async def scenario(simulation):
        async with rpcfw.connect("static://127.0.0.1:7000", retry=None) as client:
            return await error_of_call(client)

    assert "--listen" not in simulate(scenario)


@pytest.mark.parametrize(("host", "has_flag"), [("127.0.0.1", False), ("0.0.0.0", True), ("10.0.0.5", True)])
def test_the_hint_of_a_registry_on_a_network_includes_listen(host, has_flag, capsys):
    _print_usage([rpcfw.Endpoint("tcp", host, 7400)])
    assert ("--listen SERVER_IP:7000" in "".join(capsys.readouterr())) == has_flag
