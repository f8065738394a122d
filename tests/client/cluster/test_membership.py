"""Invalid registrations are rejected with the fix."""

from __future__ import annotations

from typing import Any

import pytest

import rpcfw
from rpcfw.registry import MemoryRegistry, MemoryStore
from tests.support.harness import QUIET


@rpcfw.service
class Shop:
    async def hello(self) -> str:
        return "hello"


def serve() -> rpcfw.Server:
    return rpcfw.serve(Shop(), listen="tcp://127.0.0.1:0", limits=QUIET)


async def test_a_server_can_only_be_registered_after_it_starts() -> None:
    registry, server = MemoryRegistry(MemoryStore()), serve()
    membership = rpcfw.register(server, registry)
    with pytest.raises(
        ValueError,
        match="Server of Shop at nowhere yet> is not serving yet; start the server before registering it",
    ):
        await membership.__aenter__()
    assert not membership.registered.is_set()
    async with server, rpcfw.register(server, registry) as member:
        await member.registered.wait()
        assert await registry.services() == {"Shop"}
    await registry.close()


async def test_an_unstarted_server_is_rejected_even_with_an_advertised_address() -> None:
    with pytest.raises(ValueError, match="is not serving yet"):
        async with rpcfw.register(serve(), "static://10.0.0.1:1", advertise="tcp://10.0.0.1:1"):
            pytest.fail("it was registered")


@pytest.mark.parametrize("given", [Shop(), Shop, "tcp://127.0.0.1:7000", None])
def test_registering_a_non_server_is_rejected_with_the_fix(given: Any) -> None:
    with pytest.raises(TypeError, match=r"is not a server; pass the result of `rpcfw\.serve\(\)`"):
        rpcfw.register(given, "static://10.0.0.1:1")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"labels": ["zone=a"]}, r"labels must be a mapping of strings to strings, .* got \['zone=a'\]"),
        ({"labels": {"zone": 1}}, r"labels must be a mapping of strings to strings, .* got \{'zone': 1\}"),
        ({"weight": "5"}, "weight must be a non-negative integer, got '5'"),
        ({"weight": True}, "weight must be a non-negative integer, got True"),
    ],
)
async def test_arguments_of_another_type_are_rejected_by_name(options: dict[str, Any], said: str) -> None:
    with pytest.raises(TypeError, match=said):
        rpcfw.register(serve(), "static://10.0.0.1:1", **options)


@pytest.mark.slow
async def test_an_unexpected_transport_error_is_reported_as_the_reason_a_node_is_down() -> None:
    class Broken:
        async def connect(self, endpoint: object, receiver: object) -> Any:
            raise AttributeError("no such file")

        async def listen(self, endpoint: object, receiver: object) -> Any:
            raise AssertionError

    transports: Any = {"tcp": Broken()}
    nodes = ("tcp://127.0.0.1:1", "tcp://127.0.0.1:2")
    async with rpcfw.connect(*nodes, transports=transports) as client:
        with pytest.raises(rpcfw.RpcError, match=r"tcp://127\.0\.0\.1:1: AttributeError: no such file"):
            await client.stub(Shop).hello()
