"""A call runs in its own context and task, from decoding its arguments to logging its error, on both cores."""

import asyncio
import contextlib
import contextvars
import inspect
import logging

import pydantic
import pytest

import rpcfw
from rpcfw._protocols.native.wire.frames import REQUEST
from rpcfw.middleware import Hedge
from tests.support.harness import assert_idle, until
from tests.support.virtual_time import virtual_time

pytestmark = pytest.mark.both_loops
TENANT = contextvars.ContextVar("tenant", default="")


class Claim(pydantic.BaseModel):
    tenant: str

    @pydantic.field_validator("tenant")
    @classmethod
    def bind(cls, tenant):
        TENANT.set(tenant)
        return tenant


class Receipt(pydantic.BaseModel):
    issuer: str = ""

    @pydantic.field_serializer("issuer")
    def fill(self, issuer) -> str:
        return f"{TENANT.get()} {rpcfw.current_call().method.name} {asyncio.current_task().get_name()}"


@rpcfw.service
class Tenants:
    def __init__(self):
        self.started = asyncio.Event()

    async def current(self) -> str:
        return TENANT.get()

    async def claim(self, claim: Claim) -> str:
        return TENANT.get()

    async def finish(self, how: str, waits: bool) -> Receipt:
        TENANT.set("acme")
        if waits:
            await asyncio.sleep(0)
        if how == "after a timeout":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await asyncio.Event().wait()
        if how != "result":
            raise KeyError(how)
        return Receipt()

    async def inspect_task(self) -> list[str]:
        task = asyncio.current_task()
        names = [frame.f_code.co_name for frame in task.get_stack()]
        return [inspect.getcoroutinestate(task.get_coro()), task.get_coro().cr_code.co_name, *names]

    async def hang(self) -> None:
        self.started.set()
        await asyncio.Event().wait()

    @rpcfw.method(oneway=True)
    async def notify(self) -> None:
        self.notified_as = TENANT.get()
        self.started.set()


@pytest.fixture
async def served():
    async with rpcfw.serve(Tenants()) as server, rpcfw.connect(server.endpoint, timeout_s=60) as client:
        stub = client.stub(Tenants)
        await stub.current()
        yield server, stub
        await until(lambda: not server.running)
        assert_idle(server)


async def test_reading_that_a_handler_resumes_does_not_take_its_context(served):
    server, stub = served
    (connection,) = server._connections
    session, seen = connection.session, []
    session.link.pause_reading()
    session.replace_handler(REQUEST, lambda *frame: (seen.append(TENANT.get()), connection._request(*frame)))

    def write_reply():
        TENANT.set("acme")
        session.resume_writing()

    contextvars.copy_context().run(write_reply)
    assert await stub.current() == ""
    assert seen == [""]


async def test_a_variable_that_a_validator_sets_stays_with_its_call(served):
    _, stub = served
    claim = contextvars.Context().run(Claim, tenant="acme")
    assert [await stub.claim(claim), await stub.current()] == ["acme", ""]


@pytest.mark.parametrize("waits", [False, True])
async def test_a_serializer_runs_in_the_context_and_task_of_its_call(served, waits):
    receipt = await served[1].finish("result", waits)
    assert receipt.issuer == "acme finish Tenants/finish"


@pytest.mark.parametrize(("how", "waits"), [("error", False), ("error", True), ("after a timeout", False)])
async def test_an_error_is_logged_in_the_context_of_its_call(served, caplog, how, waits):
    seen = []
    caplog.handler.addFilter(lambda record: seen.append((TENANT.get(), asyncio.current_task().get_name())))
    try:
        with caplog.at_level(logging.ERROR), pytest.raises(rpcfw.RpcError, match="KeyError"):
            await served[1].finish(how, waits)
    finally:
        caplog.handler.filters.clear()
    assert seen == [("acme", "Tenants/finish")]


async def test_a_task_has_a_coroutine_and_a_stack_before_the_first_await(served):
    state, coroutine, *stack = await served[1].inspect_task()
    assert state == inspect.CORO_RUNNING
    assert coroutine in ("inspect_task", "run")
    assert coroutine in stack


@contextlib.contextmanager
def task_factory(prepare=lambda task: None):
    """Set a factory that wraps each coroutine, as Sentry's does. Yields the list of its tasks."""
    tasks = []

    async def wrapped(coroutine):
        TENANT.set("set by the factory")
        return await coroutine

    def factory(loop, coroutine, **options):
        tasks.append(asyncio.Task(wrapped(coroutine), loop=loop, **options))
        prepare(tasks[-1])
        return tasks[-1]

    loop = asyncio.get_running_loop()
    loop.set_task_factory(factory)
    try:
        yield tasks
    finally:
        loop.set_task_factory(None)


async def test_handlers_use_a_task_factory_while_one_is_set(served):
    _, stub = served
    with task_factory() as tasks:
        assert await stub.current() == "set by the factory"
    assert [task.get_name() for task in tasks] == ["Tenants/current"]
    assert await stub.current() == ""


async def test_a_call_is_answered_if_a_task_of_the_factory_is_cancelled_before_it_starts(served):
    with task_factory(lambda task: task.cancel()), pytest.raises(rpcfw.RpcError) as raised:
        await served[1].current()
    assert raised.value.code is rpcfw.Code.CANCELLED


async def test_a_caller_can_cancel_a_task_of_the_factory(served):
    server, stub = served
    calling = asyncio.ensure_future(stub.hang())
    with task_factory() as tasks:
        await server.implementations[0].started.wait()
    calling.cancel()
    await asyncio.wait([calling, *tasks])


async def test_other_protocols_use_the_task_factory():
    tenants = Tenants()
    async with (
        rpcfw.serve(tenants, listen="udp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        with task_factory():
            await client.stub(Tenants).notify()
            await tenants.started.wait()
    assert tenants.notified_as == "set by the factory"


@virtual_time
async def test_a_hedged_attempt_runs_in_the_context_of_its_own_call():
    @rpcfw.service
    class Slow:
        @rpcfw.idempotent
        async def get(self, tenant: str) -> None:
            await asyncio.sleep(1)

    attempts = []

    def record(handler):
        def attempt(call):
            attempts.append((call.arguments[0], TENANT.get()))
            return handler(call)

        return attempt

    async def call_as(tenant):
        TENANT.set(tenant)
        await client.stub(Slow).get(tenant)

    transports = rpcfw.transport.default_transports()
    async with (
        rpcfw.serve(Slow(), listen=["mem://one", "mem://two"], transports=transports) as server,
        rpcfw.connect(*server.endpoints, transports=transports, middleware=[Hedge(0.1), record]) as client,
    ):
        await client.ready(Slow, 2)
        await asyncio.gather(call_as("ada"), call_as("bob"))
    assert sorted(attempts) == [("ada", "ada")] * 2 + [("bob", "bob")] * 2
