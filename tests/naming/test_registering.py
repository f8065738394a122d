"""A registration respects the limits of its service on every path, and waits without polling."""

from __future__ import annotations

import asyncio

import pytest

import rpcfw
from rpcfw import naming
from rpcfw.naming import NamingRegistry, RegistryLimits, replicated
from rpcfw.naming.registry import _Responses
from rpcfw.testing import Host, SimStorage, Simulation, simulate
from rpcfw.testing._registry.places import ORDERS, registration
from tests.naming.places import QUIET
from tests.naming.test_table import LIGHTER, ONE, OTHER, TableHarness

URL = "tcp://names:7400"


@pytest.mark.parametrize("is_replicated", [False, True])
@pytest.mark.parametrize(
    "bounds", [RegistryLimits(max_per_service=1), RegistryLimits(max_service_bytes=len(ONE.to_json()) + 20)]
)
def test_a_replaced_registration_only_returns_if_it_fits(bounds: RegistryLimits, is_replicated: bool) -> None:
    async def main(host: Host) -> None:
        listen = "tcp://0.0.0.0:7400"
        if is_replicated:
            data = SimStorage(host.disk)
            server = replicated.serve(
                listen, peers=[URL], advertise=URL, data=data, bounds=bounds, limits=QUIET
            )
        else:
            server = naming.serve(listen, bounds=bounds, limits=QUIET)
        async with server:
            await server.wait_closed()

    async def scenario(simulation: Simulation) -> None:
        simulation.host("names", main)
        await asyncio.sleep(3)
        registry = NamingRegistry(URL)
        async with registry.register(ONE), rpcfw.connect(URL) as client:
            names = client.stub(naming.NameService)

            async def listed_after_renewal() -> list[str]:
                await asyncio.sleep(6)
                snapshot = await anext(names.watch(ORDERS))
                return [each.address for each in snapshot.registrations or []]

            await names.register("other", 1, [LIGHTER.to_json().decode()], [])
            await names.register("other", 2, [OTHER.to_json().decode()], [])
            assert await listed_after_renewal() == [OTHER.endpoint.address]
            assert "the limit of" in registry.problem
            await names.withdraw("other", 3)
            assert await listed_after_renewal() == [ONE.endpoint.address]
        await registry.close()

    simulate(scenario, seed=1)


def test_the_first_registration_of_a_service_must_fit_too() -> None:
    harness = TableHarness(max_service_bytes=10)
    (refusal,) = harness.register("a", ONE)
    assert "the limit of 10 bytes" in refusal.message
    assert harness.table.services() == []


def test_registering_does_not_poll_after_an_acceptance_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    checks = 0

    def accepted_only_at_first(*_: object) -> _Responses:
        nonlocal checks
        checks += 1
        assert checks < 100
        return _Responses(is_accepted=checks == 1, refusals=[], more_may_come=True)

    async def scenario(simulation: Simulation) -> None:
        registry = NamingRegistry(URL)
        with pytest.raises(rpcfw.RpcError, match="within 5 s"):
            await registry.register(registration(7001)).__aenter__()
        await registry.close()

    monkeypatch.setattr(NamingRegistry, "_responses_to", accepted_only_at_first)
    simulate(scenario, seed=1)
