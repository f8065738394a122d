"""A rule or a guard on a class only restricts remote calls, so a call cannot use such a class as a plain helper."""

import asyncio
import contextlib
import copy
import dataclasses
import functools
import threading
from typing import Protocol
from unittest import mock

import pytest

import rpcfw
from examples.ports import free_port
from rpcfw import raft
from rpcfw import transactions as tx
from rpcfw.auth import Principal, acting_as, public, requires
from rpcfw.testing.memory import in_memory
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.declarations.test_access_rules import LOGIN, outcome

ADMIN = Principal("ada", {"admin"})
ADVICE = "which is not a service"


def is_admin(call: rpcfw.Call) -> bool:
    return "admin" in call.principal.roles


@pytest.fixture(params=[requires("admin"), rpcfw.guard(is_admin)], ids=["rule", "guard"])
def marker(request):
    return request.param


@rpcfw.service
class Safe(Protocol):
    async def open(self) -> str: ...


class Unmarked:
    async def open(self) -> str:
        return "gold"


def marked(marker):
    @marker
    class Vault:
        async def open(self) -> str:
            return "gold"

    return Vault


async def outcomes(work, *served):
    """Return the outcomes for an admin and a guest of a remote method that awaits `work()`."""

    @rpcfw.service
    class Front:
        async def read(self) -> str:
            return await work()

    async with in_memory(Front(), *served, middleware=[LOGIN]) as client:
        return [await outcome(client.stub(Front), "read", user) for user in ("admin", "guest")]


def shapes_of(marker):
    vault = marked(marker)
    held = vault()

    class Subclass(vault): ...

    class Override(vault):
        async def open(self):
            return "gold"

    @marker
    class Inherits(Unmarked): ...

    @marker
    class Interface(Protocol):
        async def open(self): ...

    class Implementation(Interface, Unmarked):
        open = Unmarked.open

    @dataclasses.dataclass(slots=True)
    @marker
    class Slots:
        async def open(self): ...

    @marker
    class Kinds:
        @classmethod
        async def of_class(cls): ...

        @staticmethod
        async def static(): ...

        @functools.cache  # noqa: B019  # the object is short-lived
        def cached(self): ...

        def sync(self): ...

        async def items(self):
            yield "gold"

    async def detached():
        with rpcfw.detached():
            return await held.open()

    return {
        "held": lambda: held.open(),  # noqa: PLW0108  # looks up the method in the call
        "bound early": held.open,
        "per call": lambda: vault().open(),
        "subclass": lambda: Subclass().open(),
        "override": lambda: Override().open(),
        "inherited": lambda: Inherits().open(),
        "protocol": lambda: Implementation().open(),
        "slots": lambda: Slots().open(),
        "class method": lambda: Kinds().of_class(),
        "static method": lambda: Kinds().static(),
        "cached": lambda: Kinds().cached(),
        "stream": lambda: anext(Kinds().items()),
        "thread": lambda: asyncio.to_thread(Kinds().sync),
        "executor": lambda: asyncio.get_running_loop().run_in_executor(None, Kinds().sync),
        "detached": detached,
    }


@pytest.mark.parametrize("shape", shapes_of(public))
async def test_a_call_that_uses_a_marked_helper_fails(marker, shape, caplog):
    assert await outcomes(shapes_of(marker)[shape]) == ["UNKNOWN", "UNKNOWN"]
    assert f"{marker!r} has no effect on" in caplog.text
    assert ADVICE in caplog.text


@pytest.mark.parametrize("kind", ["object", "method"])
async def test_a_marked_helper_in_a_dependency_fails(marker, kind, caplog):
    vault = marked(marker)()
    provider = {"object": lambda: vault, "method": vault.open}[kind]

    @rpcfw.service
    class Front:
        async def read(self, value: object = rpcfw.Depends(provider)) -> None: ...

    async with in_memory(Front(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Front), "read", "guest") == "UNKNOWN"
    assert ADVICE in caplog.text


async def test_a_rule_works_once_it_is_moved_to_the_method():
    class Vault:
        @requires("admin")
        async def open(self) -> str:
            return "gold"

    assert await outcomes(Vault().open) == ["gold", "PERMISSION_DENIED"]


async def test_a_helper_works_if_the_remote_method_has_the_same_marker(marker):
    @rpcfw.service
    class Front:
        @marker
        async def read(self) -> str:
            return await marked(marker)().open()

    async with in_memory(Front(), middleware=[LOGIN]) as client:
        results = [await outcome(client.stub(Front), "read", user) for user in ("admin", "guest")]
    assert results == ["gold", "PERMISSION_DENIED"]


async def test_a_helper_works_if_its_default_is_replaced_or_repeated():
    admin = requires("admin")

    @admin
    class Vault:
        @public
        async def hours(self) -> str:
            return await self._hours()

        @admin
        async def open(self) -> str:
            return "gold"

        async def _hours(self) -> str:
            return "9 to 5"

    @public
    class Open(marked(admin)): ...

    assert await outcomes(Vault().hours) == ["9 to 5", "9 to 5"]
    assert await outcomes(Vault().open) == ["gold", "PERMISSION_DENIED"]
    assert await outcomes(Open().open) == ["gold", "gold"]


async def test_a_mixin_works_in_a_service_but_not_alone(marker):
    mixin = marked(marker)

    @rpcfw.service
    class Bank(mixin): ...

    assert await outcomes(Bank().open, Bank()) == ["gold", "gold"]
    assert await outcomes(mixin().open, Bank()) == ["UNKNOWN", "UNKNOWN"]
    async with in_memory(Bank(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Bank), "open", "guest") == "PERMISSION_DENIED"


async def test_a_service_that_is_served_later_can_be_called_directly(marker):
    class Implementation(marked(marker), Safe): ...

    for cls in (Implementation, rpcfw.service(marked(marker))):
        assert await outcomes(cls().open) == ["gold", "gold"]


async def test_services_and_remote_objects_keep_the_built_in_attribute_lookup(marker):
    declared = rpcfw.service(marked(marker))
    assert "__getattribute__" not in vars(declared)

    @marker
    class Implementation(Unmarked, Safe): ...

    assert "__getattribute__" not in vars(Implementation)

    class Mixed(marked(marker), Safe): ...

    matching = marked(marker)

    @rpcfw.service
    class Bank:
        async def safe(self) -> rpcfw.Ref[Safe]:
            return matching()

    async with in_memory(Bank(), Mixed(), middleware=[LOGIN]) as client:
        safe = await client.stub(Bank).with_options(metadata={"user": "guest"}).safe()
        assert [await outcome(safe, "open", user) for user in ("admin", "guest")] == [
            "gold",
            "PERMISSION_DENIED",
        ]
    assert Mixed.__getattribute__ is matching.__getattribute__ is object.__getattribute__


async def test_a_unit_test_can_call_a_marked_class(marker):
    vault = marked(marker)()
    assert await vault.open() == "gold"
    assert vault.open == vault.open
    with mock.patch.object(vault, "open", autospec=True, return_value="lead"):
        assert await vault.open() == "lead"
    fake = mock.create_autospec(type(vault))
    fake.open.return_value = "tin"
    assert await outcomes(fake.open) == ["tin", "tin"]
    vault.callback = is_admin
    assert vault.callback is is_admin
    with acting_as(ADMIN), pytest.raises(rpcfw.InterfaceError, match=ADVICE):
        await vault.open()


async def test_a_marked_class_can_be_copied(marker):
    vault = marked(marker)()
    vault.on_open = vault.open
    clone = copy.deepcopy(vault)
    assert clone.on_open.__self__ is clone
    assert await clone.on_open() == "gold"


def test_a_custom_attribute_lookup_is_kept(marker):
    @marker
    class Own(Unmarked):
        def __getattribute__(self, name):
            return "own" if name == "extra" else super().__getattribute__(name)

    class PerThread(marked(marker), threading.local): ...

    assert Own().extra == "own"
    assert rpcfw.service(Own)().extra == "own"
    local = PerThread()
    thread = threading.Thread(target=setattr, args=(local, "extra", 1))
    thread.start()
    thread.join()
    assert not hasattr(local, "extra")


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

    address = f"tcp://127.0.0.1:{free_port()}"
    async with (
        raft.serve(Ledger, address, data=tmp_path, middleware=[LOGIN]),
        rpcfw.connect(address) as client,
    ):
        assert await outcome(client.stub(Ledger), "read", "guest") == "gold"


async def test_a_replicated_service_can_have_a_marked_mixin(marker, tmp_path):
    @raft.replicated
    @rpcfw.service
    class Ledger(marked(marker)): ...

    address = f"tcp://127.0.0.1:{free_port()}"
    server = raft.serve(Ledger, address, data=tmp_path, middleware=[LOGIN])
    async with server, rpcfw.connect(address) as client:
        results = [await outcome(client.stub(Ledger), "open", user) for user in ("admin", "guest")]
    assert results == ["gold", "PERMISSION_DENIED"]


async def test_a_remote_object_that_subclasses_its_interface_can_be_prepared(marker):
    @marker
    class Vault(Unmarked, Safe): ...

    @rpcfw.service
    class Bank:
        async def safe(self) -> rpcfw.Ref[Safe]:
            vault = Vault()
            await vault.open()
            return vault

    async with in_memory(Bank(), middleware=[LOGIN]) as client:
        safe = await outcome(client.stub(Bank), "safe", "guest")
        assert await outcome(safe, "open", "guest") == "PERMISSION_DENIED"


async def test_a_lifespan_can_call_a_marked_service_but_not_a_marked_helper(marker):
    service = rpcfw.service(marked(marker))()

    @contextlib.asynccontextmanager
    async def lifespan():
        assert await service.open() == "gold"
        yield await marked(marker)().open()

    with pytest.raises(rpcfw.InterfaceError, match=ADVICE):
        await rpcfw.serve(service, middleware=[LOGIN], lifespan=lifespan).start()


async def test_a_step_that_uses_a_marked_helper_fails(marker, tmp_path, caplog):
    @rpcfw.service
    class Bank:
        @tx.step()
        async def pay(self, db: object = rpcfw.Depends(tx.session)) -> str:
            return await marked(marker)().open()

        @tx.compensate(pay)
        async def refund(self, db: object = rpcfw.Depends(tx.session)) -> None: ...

    transactions = tx.Transactions("bank", SqlAlchemyStore(f"sqlite:///{tmp_path}/bank.db"))
    bank = transactions.stub(Bank)
    async with transactions.serve(Bank()):
        with pytest.raises(tx.Aborted):
            async with transactions.saga(id="1"):
                await bank.pay()
        await transactions.wait("1")
    assert ADVICE in caplog.text
