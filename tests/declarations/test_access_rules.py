"""An access rule holds for every function that a call runs."""

import asyncio
import contextlib
import functools
from typing import Protocol
from unittest import mock

import pytest

import rpcfw
import rpcfw.raft
from examples.ports import free_port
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


async def test_a_direct_call_of_a_served_method_is_not_checked_but_a_provided_class_is(caplog):
    exposed = Exposed()

    @rpcfw.service
    class Front:
        async def read(self) -> str:
            return await exposed.read()

        async def provided(self, session: object = rpcfw.Depends(lambda: Session())) -> None: ...  # noqa: PLW0108  # it hides the class

    async with in_memory(Front(), exposed, middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Front), "read", "guest") == "secret"
        assert await outcome(client.stub(Front), "provided", "guest") == "UNKNOWN"
    assert "move it to its methods" in caplog.text


@rpcfw.service
class Pooled:
    @admin
    def total(self) -> int:
        return 1

    @rpcfw.in_process
    def summary(self) -> int:
        return self.total()


@pytest.mark.slow
async def test_a_direct_call_of_a_served_method_is_not_checked_in_a_pool_process():
    async with in_memory(Pooled(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Pooled), "summary", "guest") == 1


async def test_a_direct_call_of_a_replicated_method_is_not_checked(tmp_path):
    @rpcfw.raft.replicated
    @rpcfw.service
    class Ledger:
        @admin
        async def total(self) -> int:
            return 1

        @rpcfw.raft.reads
        async def read(self) -> int:
            return await self.total()

    address = f"tcp://127.0.0.1:{free_port()}"
    server = rpcfw.raft.serve(Ledger, address, data=tmp_path, middleware=[LOGIN])
    async with server, rpcfw.connect(address) as client:
        outcomes = [await outcome(client.stub(Ledger), name, "guest") for name in ("read", "total")]
    assert outcomes == [1, "PERMISSION_DENIED"]


@pytest.mark.parametrize("name", ["read", "renamed"])
async def test_the_rule_of_an_object_that_a_service_delegates_to_is_checked(name):
    @rpcfw.service
    class Api(Protocol):
        async def read(self) -> str: ...

    class Inner(Api):
        @admin
        async def read(self) -> str:
            return "secret"

    @rpcfw.service
    class Outer(Api):
        async def read(self) -> str:
            return await Inner().read()

        async def renamed(self) -> str:
            return await Inner().read()

    async with in_memory(Outer(), middleware=[LOGIN]) as client:
        outcomes = [await outcome(client.stub(Outer), name, user) for user in ("admin", "guest")]
    assert outcomes == ["secret", "PERMISSION_DENIED"]


async def test_describing_the_class_of_a_delegate_does_not_turn_off_its_rules():
    @rpcfw.service
    class Inner:
        @admin
        async def read(self) -> str:
            return "secret"

    @rpcfw.service
    class Outer:
        async def read(self) -> str:
            return await Inner().read()

    rpcfw.http.openapi(Inner)
    async with in_memory(Outer(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Outer), "read", "guest") == "PERMISSION_DENIED"


def traced(function):
    return functools.wraps(function)(lambda *arguments: function(*arguments))  # noqa: PLW0108  # a wrapper


@pytest.mark.parametrize(
    ("decorator", "fix"),
    [
        (functools.cache, "outermost decorator"),
        (traced, "outermost decorator"),
        (functools.cached_property, "use @property above the rule"),
    ],
)
def test_a_decorator_above_the_rule_of_a_helper_is_an_error(decorator, fix):
    class Cached(Reports):
        @decorator
        @admin
        def _load(self): ...

    with pytest.raises(rpcfw.InterfaceError, match=rf"rule of Cached._load.*{fix}"):
        rpcfw.serve(Cached(), middleware=[LOGIN])


async def test_a_cache_below_the_rule_of_a_helper_serves_only_those_who_satisfy_it():
    @rpcfw.service
    class Payroll:
        @traced  # `Login` checks a remote method, so the order does not matter here
        @requires()
        def read(self) -> str:
            return self._secret

        @property
        @admin
        @functools.cache  # noqa: B019  # the test's object is short-lived
        def _secret(self):
            return "secret"

    async with in_memory(Payroll(), middleware=[LOGIN]) as client:
        outcomes = [await outcome(client.stub(Payroll), "read", user) for user in ("admin", "guest")]
    assert outcomes == ["secret", "PERMISSION_DENIED"]


def test_an_override_of_a_helper_must_have_a_rule_unless_it_is_a_mock():
    class Overriding(Reports):
        async def _over(self, item): ...

    with pytest.raises(rpcfw.InterfaceError, match=r"Overriding._over overrides .* or add @public"):
        rpcfw.serve(Overriding(), middleware=[LOGIN])
    for override in (admin(lambda self, item: None), public(lambda self, item: None), mock.AsyncMock()):
        rpcfw.serve(type("Fixed", (Reports,), {"_over": override})(), middleware=[LOGIN])


@rpcfw.service
class Vault(Protocol):
    @requires("clerk", "admin")
    async def open(self) -> None: ...


def test_the_rule_of_a_class_that_the_interface_outranks_is_an_error():
    @admin
    class Strict(Vault):
        async def open(self) -> None: ...

    class Derived(Strict): ...

    for cls in (Strict, Derived):
        with pytest.raises(rpcfw.InterfaceError, match=r"not its class's @requires\('admin'\); put"):
            rpcfw.serve(cls(), middleware=[LOGIN])

    @admin
    class Fixed(Vault):
        @requires("clerk", "admin")
        @admin
        async def open(self) -> None: ...

    rpcfw.serve(Fixed(), middleware=[LOGIN])


@pytest.mark.parametrize("rule", [requires(), requires("admin", "clerk", "guest")], ids=repr)
async def test_the_rule_of_a_class_may_be_weaker_than_that_of_the_interface(rule):
    @rule
    class Lenient(Vault):
        async def open(self) -> None:
            return None

    async with in_memory(Lenient(), middleware=[LOGIN]) as client:
        assert await outcome(client.stub(Vault), "open", "guest") == "PERMISSION_DENIED"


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


class CachedRepository:
    @functools.cache  # noqa: B019  # it is never filled
    @admin
    def read(self):
        return "secret"


async def test_a_rule_that_could_be_skipped_outside_the_service_class_fails_the_call(caplog):
    class Sql(Repository):
        async def read(self): ...

    @rpcfw.service
    class Front:
        async def provided(self, repository: object = rpcfw.Depends(Sql)) -> None: ...

        async def function(self) -> str:
            return remembered()

        async def other_object(self) -> str:
            return CachedRepository().read()

    async with in_memory(Front(), middleware=[LOGIN]) as client:
        for name in rpcfw.spec_of(Front).methods:
            assert await outcome(client.stub(Front), name, "admin") == "UNKNOWN"
    for text in ("Sql.read overrides", "rule of remembered", "rule of CachedRepository.read"):
        assert text in caplog.text


def test_a_cache_above_a_rule_cannot_be_filled_outside_a_call():
    with pytest.raises(rpcfw.InterfaceError, match="rule of remembered"):
        remembered()


def test_a_cache_above_the_rule_of_a_provider_is_an_error():
    @rpcfw.service
    class Front:
        async def read(self, value: str = rpcfw.Depends(remembered)) -> None: ...

    with pytest.raises(rpcfw.InterfaceError, match="rule of remembered"):
        rpcfw.serve(Front(), middleware=[LOGIN])


def test_a_rule_on_a_wrapper_object_is_an_error():
    with pytest.raises(rpcfw.InterfaceError, match="below the partial decorator"):
        admin(functools.wraps(len)(functools.partial(len)))


async def test_a_rule_holds_in_background_work():
    ran = []

    @rpcfw.service
    class Jobs:
        async def run(self) -> None:
            rpcfw.after_reply(admin(lambda: ran.append(1)))

    async with in_memory(Jobs(), middleware=[LOGIN]) as client:
        for user in ("guest", "admin"):
            await outcome(client.stub(Jobs), "run", user)
    assert ran == [1]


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
