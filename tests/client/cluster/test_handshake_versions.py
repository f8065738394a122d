"""Without a registry, routers use the version that a server reports in its handshake."""

import pytest

import rpcfw
from rpcfw.router import ByVersion, Canary


def service_of(version):
    @rpcfw.service("tests.Versioned", version=version)
    class Versioned:
        async def version(self) -> str:
            return version

    return Versioned


@pytest.mark.parametrize(
    ("router", "expected"),
    [(Canary({"2.0": 0}), "1.0"), (Canary({"2.0": 1}), "2.0"), (ByVersion("2"), "2.0")],
)
async def test_a_router_selects_the_version_among_fixed_addresses(router, expected):
    old, new = service_of("1.0"), service_of("2.0")
    options = rpcfw.ClusterOptions(routers=[router])
    async with (
        rpcfw.serve(old()) as first,
        rpcfw.serve(new()) as second,
        rpcfw.connect(first.endpoint, second.endpoint, cluster=options) as client,
    ):
        await client.ready(old, nodes=2)
        assert {await client.stub(old).version() for _ in range(50)} == {expected}
