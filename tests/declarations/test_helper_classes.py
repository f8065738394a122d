"""A rule or a guard on a class that no server serves takes effect, or fails the call."""

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import raft
from rpcfw.auth import public, requires
from rpcfw.testing.memory import in_memory
from tests.declarations.test_access_rules import LOGIN, outcome

DENIED = "PERMISSION_DENIED"


def never() -> bool:
    return False


async def outcomes(work, *served):
    """Return the outcomes for an admin and a guest of a remote method that awaits `work()`."""

    @rpcfw.service
    class Front:
        async def read(self) -> str:
            return await work()

    async with in_memory(Front(), *served, middleware=[LOGIN]) as client:
        return [await outcome(client.stub(Front), "read", user) for user in ("admin", "guest")]


def vault(marker):
    @marker
    class Vault:
        async def open(self) -> str:
            return "gold"

        @public
        async def hours(self) -> str:
            return await self._hours()

        @requires("guest")
        async def tour(self) -> str:
            return "tour"

        async def _hours(self) -> str:
            return "9 to 5"

    return Vault


@pytest.mark.parametrize("declare", [lambda cls: cls, rpcfw.service])
async def test_the_rule_of_a_class_is_the_default_of_its_public_methods(declare):
    delegate = declare(vault(requires("admin")))()
    assert await outcomes(delegate.open) == ["gold", DENIED]
    assert await outcomes(delegate.hours) == ["9 to 5", "9 to 5"]
    assert await outcomes(delegate.tour) == [DENIED, "tour"]
    assert await delegate.open() == "gold"  # as in a unit test


async def test_a_subclass_keeps_the_rule_unless_it_has_its_own():
    base = vault(requires("admin"))

    class Plain(base): ...

    @public
    class Open(base): ...

    assert await outcomes(Plain().open) == ["gold", DENIED]
    assert await outcomes(Open().open) == ["gold", "gold"]


async def test_a_direct_call_of_a_served_class_is_not_checked():
    @rpcfw.service
    class Served(vault(requires("admin"))): ...

    assert await outcomes(Served().open, Served()) == ["gold", "gold"]


async def test_a_guard_on_a_helper_class_fails_the_call(caplog):
    helper = vault(rpcfw.guard(never))()
    assert await outcomes(helper.open) == ["UNKNOWN", "UNKNOWN"]
    assert "Vault.open is not a remote method, so @rpcfw.guard(never) has no effect" in caplog.text
    assert await helper.open() == "gold"


@pytest.mark.parametrize("marker", [requires("admin"), rpcfw.guard(lambda: True)], ids=repr)
async def test_local_methods_and_providers_of_a_marked_service_are_unchanged(marker):
    @rpcfw.service
    @marker
    class Shop:
        @rpcfw.local
        async def region(self) -> str:
            return "EU"

        @public
        async def read(self, region: str = rpcfw.Depends(region)) -> str:
            return region + await self.region()

    class Overseas(Shop):
        @rpcfw.local
        async def region(self) -> str:
            return "US"

    assert await outcomes(Shop().region) == ["EU", "EU"]
    async with in_memory(Overseas(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Shop), "read", "guest") == "USUS"


@pytest.mark.parametrize("marker", [requires("admin"), rpcfw.guard(never)], ids=repr)
async def test_the_outcome_of_a_replicated_command_does_not_change(marker, tmp_path):
    @marker
    class Helper:
        def open(self) -> str:
            return "gold"

    @raft.replicated
    @rpcfw.service
    class Ledger:
        async def read(self) -> str:
            return Helper().open()

    async with (
        raft.serve(Ledger, f"tcp://127.0.0.1:{free_port()}", data=tmp_path) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        assert await client.stub(Ledger).read() == "gold"
