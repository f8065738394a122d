"""`@requires` on a helper that runs outside any call: in an executor, a lifespan, a periodic task or a test."""

import asyncio
import contextlib
import dataclasses
from concurrent.futures import ThreadPoolExecutor

import pytest

import rpcfw
from rpcfw.auth import BearerToken, Login, Principal, StaticTokens, acting_as, requires
from rpcfw.middleware import only_for

CLEANUP = Principal("cleanup", {"admin"})
LOGIN = Login(StaticTokens({"customer": Principal("customer"), "admin": Principal("ada", {"admin"})}))
REFUSAL = r"load_salaries has @requires\('admin'\), but runs outside a call.*to_thread.*acting_as"


@requires("admin")
def load_salaries() -> int:
    return 1000


def load_detached() -> int:
    with rpcfw.detached():
        return load_salaries()


@rpcfw.service
class Payroll:
    async def in_executor(self) -> int:
        return await asyncio.get_running_loop().run_in_executor(None, load_salaries)

    async def detached_in_executor(self) -> int:
        return await asyncio.get_running_loop().run_in_executor(None, load_detached)

    async def in_thread(self) -> int:
        return await asyncio.to_thread(load_salaries)

    @requires("admin")
    async def count(self) -> int:
        return 3


@contextlib.asynccontextmanager
async def payroll_for(token, login=LOGIN, **options):
    async with (
        rpcfw.serve(Payroll(), middleware=[login], **options) as server,
        rpcfw.connect(server.endpoint, middleware=[BearerToken(token)]) as client,
    ):
        yield client.stub(Payroll)


@pytest.mark.parametrize("login", [LOGIN, only_for(Payroll, LOGIN)])
@pytest.mark.parametrize("method", ["in_executor", "detached_in_executor"])
async def test_a_helper_does_not_run_in_an_executor(login, method, caplog):
    async with payroll_for("customer", login) as payroll:
        with pytest.raises(rpcfw.RpcError, match="UNKNOWN"):
            await getattr(payroll, method)()
    assert "use asyncio.to_thread" in caplog.text


async def test_to_thread_checks_the_caller():
    async with payroll_for("admin") as admin, payroll_for("customer") as customer:
        assert await admin.in_thread() == 1000
        with pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"):
            await customer.in_thread()


async def test_a_helper_is_only_refused_while_a_server_with_login_runs():
    @rpcfw.service
    class Open:
        async def ping(self) -> None: ...

    server = rpcfw.serve(Payroll(), middleware=[LOGIN])
    async with rpcfw.serve(Open()):
        assert load_salaries() == 1000
    async with server:
        async with payroll_for("admin"):
            pass
        with pytest.raises(RuntimeError, match=REFUSAL):
            load_salaries()
    assert load_salaries() == 1000


async def test_a_remote_method_can_be_called_directly():
    async with payroll_for("customer"):
        assert await Payroll().count() == 3


async def test_a_lifespan_without_a_principal_fails_at_startup():
    @contextlib.asynccontextmanager
    async def lifespan():
        yield load_salaries()

    server = rpcfw.serve(Payroll(), middleware=[LOGIN], lifespan=lifespan)
    with pytest.raises(RuntimeError, match=REFUSAL):
        await server.start()
    assert load_salaries() == 1000


async def test_a_job_that_outlasts_the_calls_is_refused_during_shutdown():
    jobs = []

    @contextlib.asynccontextmanager
    async def lifespan():
        with ThreadPoolExecutor(1) as executor:
            yield
            jobs.append(executor.submit(load_salaries))

    async with payroll_for("customer", lifespan=lifespan):
        pass
    assert isinstance(jobs[0].exception(), RuntimeError)


async def test_a_lifespan_and_its_tasks_act_as_a_principal_that_no_caller_inherits():
    seen, has_started = [], asyncio.Event()

    async def periodic():
        await has_started.wait()
        seen.append(load_salaries())

    @contextlib.asynccontextmanager
    async def lifespan():
        with acting_as(CLEANUP):
            seen.append(load_salaries())
            task = asyncio.create_task(periodic())
            yield
            await task

    async with payroll_for("customer", lifespan=lifespan) as payroll:
        has_started.set()
        with pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"):
            await payroll.in_thread()
    assert seen == [1000, 1000]


def test_a_unit_test_can_check_the_rule():
    with acting_as(CLEANUP):
        assert load_salaries() == 1000
    with (
        acting_as(dataclasses.replace(CLEANUP, roles={"support"})),
        pytest.raises(rpcfw.RpcError, match="PERMISSION_DENIED"),
    ):
        load_salaries()
    with pytest.raises(TypeError, match="Principal"):
        acting_as("admin")


def test_a_server_that_was_abandoned_with_its_loop_does_not_refuse_later_tests():
    servers = []

    async def start_and_abandon():
        servers.append(await rpcfw.serve(Payroll(), middleware=[LOGIN], listen=[]).start())

    asyncio.run(start_and_abandon())
    assert load_salaries() == 1000
