"""The mistakes that a newcomer makes first name their fix."""

import importlib
import uuid
from typing import Protocol

import pytest

import rpcfw
from rpcfw.registry import open_registry
from rpcfw.transport import default_transports
from tests.support.virtual_time import now, virtual_time


@rpcfw.service("tests.Greeter")
class Greeter(Protocol):
    async def hello(self) -> str: ...


class Friendly(Greeter):
    async def hello(self) -> str:
        return "Hello"


@pytest.mark.parametrize(
    ("package", "guess", "meant"),
    [
        ("rpcfw.balancer", "LeastConnections", "rpcfw.balancer.LeastInFlight"),
        ("rpcfw.balancer", "WeightedRoundRobin", "rpcfw.balancer.SmoothWeighted"),
        ("rpcfw.balancer", "IPHash", "rpcfw.balancer.IpHash"),
        ("rpcfw.breaker", "CircuitBreaker", "rpcfw.breaker.FailureRatio"),
        ("rpcfw.middleware", "CircuitBreaker", "rpcfw.breaker.FailureRatio"),
        ("rpcfw", "LeastConnections", "rpcfw.balancer.LeastInFlight"),
    ],
)
def test_importing_a_guessed_name_names_the_class_to_use(package, guess, meant):
    with pytest.raises(ImportError, match=f"cannot import name '{guess}' from '{package}'; use {meant}"):
        __import__(package, fromlist=[guess])
    assert not hasattr(importlib.import_module(package), guess)
    module, _, name = meant.rpartition(".")
    assert isinstance(getattr(importlib.import_module(module), name), type)


def test_a_class_that_only_matches_a_protocol_is_told_to_subclass_it():
    class Lookalike:
        async def hello(self) -> str:
            return "Hello"

    with pytest.raises(rpcfw.InterfaceError, match="Protocol, subclass that"):
        rpcfw.serve(Lookalike())


@virtual_time
async def test_ready_can_time_out():
    transports = default_transports()
    async with (
        rpcfw.serve(Friendly(), listen="mem://one", transports=transports),
        rpcfw.connect("mem://one", transports=transports, cluster=rpcfw.ClusterOptions()) as client,
    ):
        await client.ready(Greeter, timeout_s=5)
        began = now()
        with pytest.raises(TimeoutError, match=r"2 server\(s\) of Greeter were not available within 5 s$"):
            await client.ready(Greeter, nodes=2, timeout_s=5)
        assert now() - began == pytest.approx(5)
        with pytest.raises(ValueError, match="timeout_s"):
            await client.ready(Greeter, timeout_s=-1)


@pytest.mark.slow
async def test_an_empty_zeroconf_says_that_it_only_covers_this_host():
    async with rpcfw.connect(f"zeroconf://?group={uuid.uuid4().hex}", timeout_s=60) as client:
        with pytest.raises(TimeoutError, match="use zeroconf://all"):
            await client.ready(Greeter, timeout_s=2)
        with pytest.raises(rpcfw.RpcError, match="use zeroconf://all"):
            await client.stub(Greeter).hello()
    assert not open_registry("zeroconf://all").empty_list_hint  # it opens no socket until it is used
