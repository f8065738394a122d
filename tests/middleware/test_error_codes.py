"""`ErrorCodes` maps exception types to status codes."""

import asyncio
import builtins
import contextlib
from collections.abc import AsyncIterator

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.middleware import ErrorCodes
from rpcfw.transport import default_transports
from tests.protocols.callers import CALLERS

TRANSPORTS = default_transports()
CODES = {LookupError: Code.NOT_FOUND, IndexError: Code.OUT_OF_RANGE, OSError: Code.UNAVAILABLE}


def fail(name):
    raise RpcError(Code.ABORTED, "own") if name == "RpcError" else getattr(builtins, name)("secret")


async def fails_on_entry(call: rpcfw.Call):
    fail(call.argument("name"))


async def fails_on_exit(call: rpcfw.Call):
    yield
    fail(call.argument("name"))


@rpcfw.service
class Failing:
    @rpcfw.method(raises=[ConnectionError])
    async def unary(self, name: str) -> None:
        fail(name)

    def blocking(self, name: str) -> None:
        fail(name)

    async def entry(self, name: str, _: None = rpcfw.Depends(fails_on_entry)) -> None: ...

    async def commit(self, name: str, _: None = rpcfw.Depends(fails_on_exit)) -> None: ...

    async def group(self, name: str) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.unary(name))

    async def empty_stream(self, name: str) -> AsyncIterator[int]:
        yield fail(name)

    async def stream(self, name: str) -> AsyncIterator[int]:
        yield 1
        fail(name)

    async def stream_commit(self, name: str, _: None = rpcfw.Depends(fails_on_exit)) -> AsyncIterator[int]:
        yield 1


@contextlib.asynccontextmanager
async def running(*middleware, protocols=()):
    server = rpcfw.serve(
        Failing(), listen="mem://failing", transports=TRANSPORTS, middleware=middleware, protocols=protocols
    )
    async with server, rpcfw.connect(server.endpoint, transports=TRANSPORTS) as client:
        yield client.stub(Failing)


async def error_of(call):
    with pytest.raises(RpcError) as caught:
        await call
    return caught.value


@pytest.mark.slow_cases
@pytest.mark.parametrize("protocol", CALLERS)
@pytest.mark.parametrize("method", ["unary", "blocking", "entry", "commit", "group", "empty_stream"])
async def test_http_and_grpc_callers_get_the_code_without_the_text(protocol, method):
    async with (
        running(ErrorCodes(CODES), protocols=[CALLERS[protocol].protocol()]),
        CALLERS[protocol](rpcfw.Endpoint.parse("mem://failing"), TRANSPORTS) as caller,
    ):
        error = await error_of(caller.call((Failing, method), {"name": "KeyError"}))
    assert (error.code, error.message) == (Code.NOT_FOUND, "not found")
    assert error.executed


@pytest.mark.parametrize("method", ["stream", "stream_commit"])
async def test_a_stream_delivers_its_items_and_then_the_code(method):
    async with running(ErrorCodes(CODES)) as stub:
        items = getattr(stub, method)("KeyError")
        assert await anext(items) == 1
        assert (await error_of(anext(items))).code is Code.NOT_FOUND


@pytest.mark.parametrize("codes", [CODES, dict(reversed(CODES.items()))])
async def test_the_nearest_base_class_applies_in_any_order(codes):
    async with running(ErrorCodes(codes)) as stub:
        assert (await error_of(stub.unary("IndexError"))).code is Code.OUT_OF_RANGE
        assert (await error_of(stub.unary("ValueError"))).code is Code.UNKNOWN


async def test_a_catch_all_changes_neither_declared_errors_nor_rpc_errors():
    async with running(ErrorCodes({Exception: Code.INTERNAL})) as stub:
        with pytest.raises(ConnectionError):
            await stub.unary("BrokenPipeError")
        assert (await error_of(stub.unary("RpcError"))).code is Code.ABORTED
        assert (await error_of(stub.blocking("BrokenPipeError"))).code is Code.INTERNAL


async def test_a_dependency_sees_the_original_exception():
    async def session():
        try:
            yield
        except KeyError:
            seen.append("rolled back")
            raise

    @rpcfw.service
    class Store:
        async def get(self, _: None = rpcfw.Depends(session)) -> None:
            raise KeyError

    seen, server = [], rpcfw.serve(Store(), middleware=[ErrorCodes(CODES)])
    async with server, rpcfw.connect(server.endpoint) as client:
        assert (await error_of(client.stub(Store).get())).code is Code.NOT_FOUND
    assert seen == ["rolled back"]


async def test_only_exposed_entries_send_their_text():
    async with running(ErrorCodes(CODES, expose=[LookupError])) as stub:
        assert (await error_of(stub.unary("KeyError"))).message == "'secret'"
        assert "secret" not in (await error_of(stub.unary("IndexError"))).message


async def test_only_server_faults_are_logged_as_errors(caplog):
    async with running(ErrorCodes(CODES)) as stub:
        await error_of(stub.unary("KeyError"))
        await error_of(stub.unary("OSError"))
    assert [record.exc_info[0] for record in caplog.records] == [OSError]


async def test_errors_of_later_middleware_are_mapped_and_not_reported_as_safe_to_retry():
    async with running(ErrorCodes(CODES), lambda handler: fails_on_entry) as stub:
        error = await error_of(stub.unary("OSError"))
    assert (error.code, error.executed) == (Code.UNAVAILABLE, True)


@pytest.mark.parametrize(
    ("codes", "expose", "message"),
    [
        ([KeyError], (), "must be a mapping"),
        ({(KeyError, OSError): Code.NOT_FOUND}, (), "one Exception class"),
        ({asyncio.CancelledError: Code.NOT_FOUND}, (), "CancelledError"),
        ({KeyError: 404}, (), "got 404"),
        (CODES, True, "must be a list"),
        (CODES, [ValueError], "add it to codes"),
    ],
)
def test_invalid_options_are_explained(codes, expose, message):
    with pytest.raises((TypeError, ValueError), match=message):
        ErrorCodes(codes, expose=expose)
