"""Per-call dependencies and `around` middleware."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import io
import sqlite3
import threading
from collections.abc import AsyncIterator
from typing import Annotated, Protocol

import fastapi
import pytest

import rpcfw
from rpcfw import Code, Depends, InterfaceError, RpcError
from rpcfw._server import executors
from rpcfw.middleware import around
from rpcfw.testing import override_dependency
from tests.protocols.callers import CALLERS
from tests.support.harness import until

tenant = contextvars.ContextVar("tenant", default="nobody")


@contextlib.asynccontextmanager
async def serving(service, interface=None, **options):
    async with rpcfw.serve(service, **options) as server, rpcfw.connect(server.endpoint) as client:
        yield client.stub(interface or type(service))
        await until(lambda: not server.running)


async def get_user():
    return "ada"


User = Annotated[str, Depends(get_user)]


def service_using(provider, **options):
    @rpcfw.service
    class Echo:
        async def get(self, value: object = Depends(provider, **options)) -> str:
            return str(value)

    return Echo()


# Declaration


@rpcfw.service
class Places:
    async def first(self, user: User, a: int, b: int = 2) -> str:
        return f"{user} {a} {b}"

    async def middle(self, a: int, user: Annotated[str, Depends(get_user)], /, b: int = 2) -> str:
        return f"{user} {a} {b}"

    def last(self, a: int, *, user: str = Depends(get_user), b: int = 2) -> str:
        return f"{user} {a} {b}"

    @rpcfw.in_thread
    def threaded(self, a: int, user: str = Depends(get_user), b: int = 2) -> str:
        assert threading.current_thread() is not threading.main_thread()
        return f"{user} {a} {b}"


@pytest.mark.parametrize("name", ["first", "middle", "last", "threaded"])
async def test_a_dependency_can_be_anywhere_in_the_signature(name):
    assert [each.name for each in rpcfw.spec_of(Places).methods[name].parameters] == ["a", "b"]
    async with serving(Places()) as places:
        assert await getattr(places, name)(1, b=3) == "ada 1 3"
        with pytest.raises(TypeError):
            await getattr(places, name)(1, user="mallory")


@rpcfw.service
class Greeter(Protocol):
    async def greet(self, greeting: str) -> str: ...


async def test_an_implementation_can_add_a_dependency_and_use_names_that_do_not_exist():
    class Implementation:
        async def greet(self, greeting: str, user: Annotated[Missing, rpcfw.Depends(get_user)]) -> Missing:  # noqa: F821
            return f"{greeting} {user}"

    async with serving(type("Both", (Implementation, Greeter), {})(), Greeter) as greeter:
        assert await greeter.greet("hello") == "hello ada"


def test_a_caller_can_never_send_the_value_of_a_dependency():
    class Implementation(Greeter):
        async def greet(self, greeting: User) -> str:
            return greeting

    with pytest.raises(InterfaceError, match="'greeting' is a dependency, but the caller also sends it"):
        rpcfw.serve(Implementation())
    with pytest.raises(InterfaceError, match="Depends must apply to the whole type"):

        @rpcfw.service
        class Optional:
            async def get(self, user: User | None = None) -> None: ...


def test_fastapis_depends_is_rejected_with_a_hint():
    with pytest.raises(InterfaceError, match=r"parameter 'user'.*use rpcfw\.Depends"):

        @rpcfw.service
        class Wrong:
            async def get(self, user: Annotated[str, fastapi.Depends(get_user)]) -> None: ...

    with pytest.raises(InterfaceError, match=r"use rpcfw\.Depends"):
        rpcfw.serve(service_using(lambda user=fastapi.Depends(get_user): user))  # noqa: B008


def chicken(value: Annotated[str, Depends(egg)]): ...
def egg(value: Annotated[str, Depends(chicken)]): ...


@pytest.mark.parametrize(
    ("provider", "message"),
    [
        (lambda request: 1, "no value for its parameter 'request'"),
        (lambda self, /: 1, "must accept 'self' by keyword"),
        (chicken, "circular dependency: chicken -> egg -> chicken"),
    ],
)
def test_an_invalid_provider_is_rejected_at_startup(provider, message):
    with pytest.raises(InterfaceError, match=message):
        rpcfw.serve(service_using(provider))


@rpcfw.service
class Heavy:
    @rpcfw.in_process
    def run(self, user: User) -> None: ...


async def test_other_errors_are_explained():
    with pytest.raises(InterfaceError, match="another process, so it cannot have dependencies"):
        rpcfw.serve(Heavy())
    with pytest.raises(TypeError, match=r"not Depends\(get_session\(\)\)"):
        Depends("ada")
    with pytest.raises(AttributeError, match="pass this argument yourself"):
        Depends(get_user).upper()
    with pytest.raises(TypeError, match="with a `yield`"):
        around(get_user)


# Providers


async def async_generator(value="ada"):
    yield value


def generator():
    yield "ada"


@dataclasses.dataclass
class Unhashable:
    async def __call__(self, user: User):
        yield user


class Named:
    def __init__(self, user: User):
        self.user = user

    def __str__(self):
        return self.user


class Shared(contextlib.nullcontext):
    def __str__(self):
        return "ada"


@pytest.mark.parametrize(
    "provider",
    [
        get_user,
        lambda: "ada",
        functools.cache(lambda: "ada"),
        async_generator,
        generator,
        contextlib.asynccontextmanager(async_generator),
        contextlib.contextmanager(generator),
        functools.partial(async_generator, "ada"),
        Unhashable(),
        Named,
        lambda: Shared("entered"),
    ],
)
async def test_kinds_of_provider(provider):
    async with serving(service_using(provider)) as echo:
        assert await echo.get() == "ada"


@pytest.mark.parametrize("provider", [lambda: Shared("entered"), lambda: io.StringIO("entered")])
async def test_enter_enters_the_returned_context_manager(provider):
    manager = provider()
    async with serving(service_using(lambda: manager, enter=True)) as echo:
        assert await echo.get() == "entered" or manager.closed


async def test_values_are_cached_per_call():
    async def count(self):
        self.total += 1
        return self.total

    async def inner(call: rpcfw.Call, number=Depends(count)):
        return f"{call.method.name}{number}"

    @rpcfw.service
    class Counter:
        total = 0

        async def get(
            self, a: int = Depends(count), b: str = Depends(inner), c: int = Depends(count, use_cache=False)
        ) -> str:
            return f"{a} {b} {c}"

    async with serving(Counter()) as counter:
        assert [await counter.get(), await counter.get()] == ["1 get1 2", "3 get3 4"]


async def test_a_subclass_can_override_a_provider_but_clients_cannot_call_one():
    @rpcfw.service
    class Base:
        async def _user(self):
            return "base"

        async def get(self, user: str = Depends(_user)) -> str:
            return user

    class Derived(Base):
        async def _user(self, user: User):
            return user

    async with serving(Derived()) as derived:
        assert await derived.get() == "ada"

    @rpcfw.service
    class Exposed:
        async def get_secret(self) -> str: ...
        async def get(self, secret: str = Depends(get_secret)) -> None: ...

    with pytest.raises(InterfaceError, match="rename it to _get_secret"):
        rpcfw.serve(Exposed())


async def test_optional_parameters_of_a_provider():
    async def path(call: rpcfw.Call | None = None):
        return call.method.path

    async def greet(user: User):
        return user

    async def optional(user: User | None = None): ...

    async with serving(service_using(path)) as echo:
        assert await echo.get() == "Echo/get"
    async with serving(service_using(functools.partial(greet, user="bob"))) as echo:
        assert await echo.get() == "bob"
    with pytest.raises(InterfaceError, match="Depends must apply to the whole type"):
        rpcfw.serve(service_using(optional))


async def test_a_task_group_in_a_provider_does_not_hide_the_error():
    async def group():
        async with asyncio.TaskGroup():
            yield

    async def fail(_=Depends(group)):
        raise RpcError(Code.NOT_FOUND, "no such user")

    async with serving(service_using(fail)) as echo:
        with pytest.raises(RpcError) as caught:
            await echo.get()
    assert caught.value.code is Code.NOT_FOUND


async def test_overrides_nest_and_can_use_the_original():
    async with serving(service_using(Named)) as echo:
        with override_dependency(get_user, lambda user=Depends(get_user): user.upper()):
            with override_dependency(get_user, lambda: "bob"):
                assert await echo.get() == "bob"
            assert await echo.get() == "ADA"
        assert await echo.get() == "ada"


@pytest.mark.parametrize(("wait_s", "warnings"), [(0, 1), (600, 0)], ids=["long wait", "short wait"])
async def test_sync_providers_share_a_thread_with_the_method_and_do_not_deadlock(
    caplog, monkeypatch, wait_s, warnings
):
    pool = threading.Semaphore(1)

    def connect():
        token = tenant.set("acme")
        with pool, contextlib.closing(sqlite3.connect(":memory:")) as database:
            yield database
        tenant.reset(token)

    @rpcfw.service
    class Database:
        def get(self, database: sqlite3.Connection = Depends(connect)) -> str:
            return database.execute("SELECT ?", [tenant.get()]).fetchone()[0]

    monkeypatch.setattr(executors, "_LONG_WAIT_S", wait_s)
    async with serving(Database(), limits=rpcfw.Limits(threads=2)) as database:
        assert await asyncio.gather(*(database.get() for _ in range(50))) == ["acme"] * 50
    assert caplog.text.count("increase Limits.threads") == warnings


async def test_a_sync_provider_exits_if_the_call_is_cancelled_while_it_starts():
    started, resume, exited = threading.Event(), threading.Event(), threading.Event()
    calls = []

    def slow(call: rpcfw.Call):
        calls.append(call)
        started.set()
        resume.wait(30)
        try:
            yield
        except asyncio.CancelledError:
            exited.set()

    async with serving(service_using(slow)) as echo:
        task = asyncio.ensure_future(echo.get())
        await until(started.is_set)
        task.cancel()
        await until(lambda: calls[0].server_context.cancelled)
        resume.set()
    assert exited.is_set()


# The scope of a call


class Recorder:
    def __init__(self):
        self.events, self.resume = [], asyncio.Event()

    async def _transaction(self, call: rpcfw.Call):
        self.call, how, token = call, call.argument("how"), tenant.set("acme")
        if how == "no entry":
            raise RpcError(Code.PERMISSION_DENIED, how)
        try:
            yield
        except BaseException as error:
            await asyncio.sleep(0)
            self.events.append(f"rollback {type(error).__name__}")  # and try to suppress it
        else:
            self.events.append("committing")
            await (self.resume.wait() if how == "slow commit" else asyncio.sleep(0))
            if how == "conflict":
                raise RpcError(Code.ABORTED, how)
            self.events.append("committed")
        finally:
            tenant.reset(token)

    async def _work(self, how):
        self.events.append(f"work {tenant.get()}")
        if how == "fail":
            raise KeyError(how)
        if how == "hang":
            await asyncio.Event().wait()
        return 1


@rpcfw.service
class Provided(Recorder):
    async def unary(self, how: str, _: None = Depends(Recorder._transaction)) -> int:
        return await self._work(how)

    async def stream(self, how: str, _: None = Depends(Recorder._transaction)) -> AsyncIterator[int]:
        yield await self._work(how)


@rpcfw.service
class Wrapped(Recorder):
    async def unary(self, how: str) -> int:
        return await self._work(how)

    async def stream(self, how: str) -> AsyncIterator[int]:
        yield await self._work(how)


@pytest.fixture(params=[Provided, Wrapped])
def service(request):
    return request.param()


@pytest.fixture(params=["native", *CALLERS])
def protocol(request):
    return request.param


@pytest.fixture(params=["unary", "stream"])
def name(request):
    return request.param


@contextlib.asynccontextmanager
async def calling(service, protocol, name):
    middleware = [around(service._transaction)] if isinstance(service, Wrapped) else []
    protocols = [each.protocol() for each in CALLERS.values()]
    async with rpcfw.serve(service, middleware=middleware, protocols=protocols) as server:
        if protocol == "native":
            async with rpcfw.connect(server.endpoint) as client:

                async def call(how):
                    result = getattr(client.stub(type(service)), name)(how)
                    return await result if name == "unary" else [item async for item in result]

                yield call
        else:
            async with CALLERS[protocol](server.endpoint) as caller:
                yield lambda how: caller.call((type(service), name), {"how": how})
        await until(lambda: not server.running)


async def test_exit_code_runs_after_the_method_and_before_the_reply(service, protocol, name):
    async with calling(service, protocol, name) as call:
        assert await call("ok") in (1, [1])
        assert service.events == ["work acme", "committing", "committed"]


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("how", "code", "events"),
    [
        ("no entry", Code.PERMISSION_DENIED, []),
        ("fail", Code.UNKNOWN, ["work acme", "rollback KeyError"]),
        ("conflict", Code.ABORTED, ["work acme", "committing"]),
    ],
)
async def test_errors_reach_the_provider_and_the_caller(service, protocol, name, how, code, events):
    is_in_body = (protocol, name, how) == ("http", "stream", "conflict")  # a last line without a result
    async with calling(service, protocol, name) as call:
        with pytest.raises(KeyError if is_in_body else RpcError) as caught:
            await call(how)
        assert is_in_body or caught.value.code is code
        assert service.events == events


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("how", "count", "events"),
    [
        ("hang", 1, ["work acme", "rollback CancelledError"]),
        ("slow commit", 2, ["work acme", "committing", "committed"]),
    ],
)
async def test_cancellation_reaches_the_provider_but_does_not_interrupt_its_exit(
    service, protocol, name, how, count, events
):
    async with calling(service, protocol, name) as call:
        task = asyncio.ensure_future(call(how))
        await until(lambda: len(service.events) == count)
        task.cancel()
        await until(lambda: service.call.server_context.cancelled)
        service.resume.set()
    assert service.events == events


async def test_the_end_of_the_grace_period_interrupts_exit_code():
    service = Provided()
    async with rpcfw.serve(service) as server, rpcfw.connect(server.endpoint) as client:
        task = asyncio.ensure_future(client.stub(Provided).unary("slow commit"))
        await until(lambda: "committing" in service.events)
        await server.drain(0.01)
        with pytest.raises(RpcError):
            await task
    assert service.events == ["work acme", "committing"]


async def test_an_outer_provider_sees_the_failure_of_an_inner_one():
    seen = []

    async def outer():
        try:
            yield
        except RpcError as error:
            seen.append(error.code)
            raise RpcError(Code.NOT_FOUND, "replaced") from error

    async def inner(_=Depends(outer)):
        yield
        raise RpcError(Code.ABORTED, "conflict")

    async with serving(service_using(inner)) as echo:
        with pytest.raises(RpcError, match="replaced"):
            await echo.get()
    assert seen == [Code.ABORTED]


async def test_a_method_of_a_reference_can_have_dependencies():
    @rpcfw.service
    class Root:
        async def open(self) -> rpcfw.Ref[Places]:
            return Places()

    async with serving(Root()) as root, await root.open() as places:
        assert await places.first(1) == "ada 1 2"
