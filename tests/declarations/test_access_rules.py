"""An access rule holds for every function that a call runs."""

import asyncio
import contextlib
import functools
from typing import Protocol

import pytest

import rpcfw
from rpcfw._core.interface import implemented_spec
from rpcfw.auth import Login, Principal, public, requires
from rpcfw.testing.memory import in_memory

admin = requires("admin")
batched = rpcfw.batched(max_size=2, max_wait_s=0.01, copy=False)
LOGIN = Login(lambda call: Principal(call.metadata["user"], {call.metadata["user"]}))
exits = []


@admin
def secret():
    return "secret"


@admin
async def yielded():
    try:
        yield "secret"
    except KeyError:
        exits.append("rollback")
        raise


@contextlib.contextmanager
@admin
def entered():
    yield "secret"


class Repository:
    @admin
    async def read(self):
        return "secret"

    @admin
    @classmethod
    def create(cls):
        return "secret"


cached_inside, cached_outside = admin(functools.cache(lambda: "secret")), functools.cache(secret)


@rpcfw.service
class Exposed(Repository):
    async def read(self) -> str:
        return await super().read()


def nested(value: str = rpcfw.Depends(secret)):
    return value


@rpcfw.service
class Reports:
    async def provider(self, value: str = rpcfw.Depends(nested)) -> str:
        return value

    async def generator(self, fails: bool = False, value: str = rpcfw.Depends(yielded)) -> str:
        return {False: value}[fails]

    async def manager(self, value: str = rpcfw.Depends(entered)) -> str:
        return value

    async def other_object(self) -> str:
        return await Repository().read()

    async def class_method(self) -> str:
        return Repository.create()

    async def over_cache(self) -> str:
        return cached_inside()

    async def under_cache(self, value: str = rpcfw.Depends(cached_outside)) -> str:
        return value

    def thread(self) -> str:
        return secret()

    @rpcfw.in_process
    def process(self) -> str:
        return secret()

    async def over_batch(self) -> str:
        return await self._over("secret")

    async def under_batch(self) -> str:
        return await self._under("secret")

    async def inside_batch(self) -> str:
        return await self._inside("")

    @admin
    @batched
    async def _over(self, items):
        return items

    @batched
    @admin
    def _under(self, items):
        return items

    @batched
    def _inside(self, items):
        return [secret() for _ in items]


async def outcome(stub, name, user, *arguments):
    try:
        return await getattr(stub.with_options(metadata={"user": user}, timeout_s=120), name)(*arguments)
    except rpcfw.RpcError as error:
        return error.code.name


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.slow] * (name == "process"))
        for name in rpcfw.spec_of(Reports).methods
    ],
)
async def test_a_function_that_is_not_remote_checks_its_rule(name):
    async with in_memory(Reports(), middleware=[LOGIN]) as client:
        outcomes = [await outcome(client.stub(Reports), name, user) for user in ("admin", "guest")]
    assert outcomes == ["secret", "PERMISSION_DENIED"]


async def test_a_rule_rejects_every_call_without_login_but_not_a_direct_one():
    async with in_memory(Reports()) as client:
        assert await outcome(client.stub(Reports), "provider", "admin") == "UNAUTHENTICATED"
    assert await Reports().under_batch() == "secret"


async def test_an_unauthorized_caller_does_not_fail_the_batch_of_another():
    async with in_memory(Reports(), middleware=[LOGIN]) as client:
        calls = [outcome(client.stub(Reports), "under_batch", user) for user in ("admin", "guest")]
        assert await asyncio.gather(*calls) == ["secret", "PERMISSION_DENIED"]


async def test_a_provider_with_a_rule_sees_the_error_of_its_call():
    async with in_memory(Reports(), middleware=[LOGIN]) as client:
        await outcome(client.stub(Reports), "generator", "admin", True)
    assert exits == ["rollback"]


async def test_an_override_replaces_a_rule_and_can_call_its_base(caplog):
    @rpcfw.service
    class Orders(Protocol):
        @admin
        async def refund(self) -> str:
            return "refunded"

    class Shop(Orders):
        @requires("clerk")
        async def refund(self) -> str:
            return await super().refund()

    async with in_memory(Shop(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Orders), "refund", "clerk") == "refunded"
    assert "replaces the interface's @requires('admin') with [@requires('clerk')]" in caplog.text


async def test_public_does_not_disable_another_rule_of_the_same_method():
    @rpcfw.service
    class Orders:
        @public
        @admin
        async def refund(self) -> None: ...

    async with in_memory(Orders(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Orders), "refund", "guest") == "PERMISSION_DENIED"


@admin
class Session: ...


@pytest.mark.parametrize("provider", [Session, admin(functools.partial(int))], ids=["class", "object"])
def test_a_rule_that_a_provider_cannot_check_is_an_error(provider):
    @rpcfw.service
    class Orders:
        async def refund(self, value: object = rpcfw.Depends(provider)) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="move it to the remote method"):
        rpcfw.serve(Orders(), middleware=[LOGIN])


def test_a_marker_that_no_middleware_will_see_is_an_error():
    class Audited(rpcfw.Marker, middleware="Audit()"): ...

    class Audit(Reports):
        @Audited()
        async def _export(self): ...

    with pytest.raises(rpcfw.InterfaceError, match=r"Audit\._export is not a remote method"):
        rpcfw.serve(Audit())


@pytest.mark.parametrize("sibling", [public, requires("guest")], ids=repr)
async def test_the_rule_of_a_class_does_not_replace_that_of_its_sibling(sibling):
    @sibling
    class Status:
        async def ping(self) -> None: ...

    @admin
    class Tools:
        async def reset(self) -> None: ...

    @rpcfw.service
    class Both(Status, Tools): ...

    async with in_memory(Both(), middleware=[LOGIN]) as client:
        outcomes = [await outcome(client.stub(Both), name, "guest") for name in ("ping", "reset")]
    assert outcomes == [None, "PERMISSION_DENIED"]


async def test_a_direct_call_of_a_remote_method_is_not_checked_but_a_provided_class_is(caplog):
    @rpcfw.service
    class Front:
        async def read(self) -> str:
            return await Exposed().read()

        async def provided(self, session: object = rpcfw.Depends(lambda: Session())) -> None: ...  # noqa: PLW0108  # it hides the class

    async with in_memory(Front(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Front), "read", "guest") == "secret"
        assert await outcome(client.stub(Front), "provided", "guest") == "UNKNOWN"
    assert "move it to its methods" in caplog.text


def test_a_rule_that_is_skipped_or_outranked_is_reported(caplog):
    @requires("clerk")
    class Other(Exposed):
        _cached = functools.cache(admin(lambda self: 1))

    class Overriding(Reports):
        async def _over(self, item): ...

    rpcfw.serve(Other(), middleware=[LOGIN])
    implemented_spec(rpcfw.spec_of(Reports), Overriding())
    for text in ("rule of Other._cached", "rule of Overriding._over", "not its class's @requires('clerk')"):
        assert text in caplog.text


def test_two_services_keep_their_own_rules_unless_a_policy_replaces_them():
    @rpcfw.service
    @requires("customer")
    class Shop:
        async def buy(self) -> None: ...

    @rpcfw.service
    @requires("clerk")
    class Office:
        async def refund(self) -> None: ...

    def rules(*bases):
        specs = rpcfw.serve(type("Both", bases, {})(), middleware=[LOGIN]).specs
        return [method.markers for spec in specs for method in spec.methods.values()]

    assert rules(Shop, Office) == [(requires("customer"),), (requires("clerk"),)]
    assert rules(Session, Shop, Office) == [(admin,), (admin,)]


@functools.cache
@admin
def remembered():
    return "secret"


async def test_a_rule_that_is_skipped_outside_the_service_class_is_reported(caplog):
    class Sql(Repository):
        async def read(self): ...

    @rpcfw.service
    class Front:
        async def read(self, repository: object = rpcfw.Depends(Sql)) -> str:
            return remembered()

    async with in_memory(Front(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Front), "read", "admin") == "secret"
    admin(functools.wraps(len)(functools.partial(len)))
    for text in ("rule of Sql.read", "rule of remembered", "below the partial decorator"):
        assert text in caplog.text


async def test_a_rule_holds_in_background_work_and_is_reported_on_a_delegate(caplog):
    ran = []

    @rpcfw.service
    class Inner:
        @admin
        async def run(self) -> None:
            rpcfw.after_reply(admin(lambda: ran.append(1)))

    @rpcfw.service
    class Outer:
        async def run(self) -> None:
            await Inner().run()

    async with in_memory(Outer(), middleware=[LOGIN]) as client:
        for user in ("guest", "admin"):
            await outcome(client.stub(Outer), "run", user)
    assert ran == [1]
    assert "Inner.run only applies to remote calls" in caplog.text


async def test_detached_work_keeps_its_caller_and_a_server_that_it_starts_does_not():
    ran = []

    @admin
    def record(place):
        ran.append(place)

    @rpcfw.service
    class Room:
        async def run(self) -> None:
            record("room")

    @rpcfw.service
    class Lobby:
        async def run(self) -> None:
            with rpcfw.detached():
                record("lobby")
                async with in_memory(Room(), middleware=[LOGIN]) as inner:
                    await outcome(inner.stub(Room), "run", "guest")

    async with in_memory(Lobby(), middleware=[LOGIN]) as client:
        for user in ("guest", "admin"):
            await outcome(client.stub(Lobby), "run", user)
    assert ran == ["lobby"]
