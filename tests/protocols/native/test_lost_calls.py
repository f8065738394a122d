"""A server logs and counts the one-way calls that it rejects or cancels, without showing their requests."""

import asyncio
import contextlib
from typing import Literal

import httpx
import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.auth import Login, StaticTokens
from rpcfw.grpc import Grpc
from rpcfw.http import Http
from rpcfw.middleware import RateLimit
from tests.protocols.native.one_way import count_lost
from tests.support.harness import QUIET, until
from tests.telemetry.conftest import Metrics

SECRET = "never-in-the-log"
TOKEN = "0123456789abcdef0123456789abcdef"


@rpcfw.service("tests.lost.Audit")
class Audit:
    @rpcfw.method(oneway=True)
    async def record(self, entry: str) -> None:
        if entry == f"slow {SECRET}":
            await asyncio.Event().wait()
        if entry == f"denied {SECRET}":
            raise RpcError(Code.PERMISSION_DENIED, "not for you")

    @rpcfw.method(oneway=True)
    async def rate(self, level: str) -> None: ...


class StrictAudit(Audit):
    async def rate(self, level: Literal["low", "high"]) -> None:
        pass


class Failures(Metrics):
    """The server's metrics."""

    @property
    def codes(self):
        """The code of each call that was rejected or has failed."""
        found = []
        for code in Code:
            names = ("rpcfw_server_refused_calls_total", "rpc_server_call_duration_seconds_count")
            # A call that a middleware has rejected appears in both.
            count = max(self.value(name, rpc_status_code=code.name) or 0 for name in names)
            found += [code] * int(count)
        return found


@contextlib.asynccontextmanager
async def calling(scheme, middleware=()):
    """Yield a function that makes a one-way call, and the server's metrics."""
    failures = Failures()
    listen = "udp://127.0.0.1:0" if scheme == "udp" else "tcp://127.0.0.1:0"
    options = {"middleware": middleware, "observers": [failures], "limits": QUIET}
    async with (
        rpcfw.serve(StrictAudit(), listen=listen, protocols=[Grpc(), Http()], **options) as server,
        rpcfw.connect(
            f"{'tcp' if scheme == 'http' else scheme}://127.0.0.1:{server.endpoint.port}"
        ) as client,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{server.endpoint.port}", verify=False) as http,
    ):

        async def call(method, timeout_s=30, **arguments):
            metadata = {"authorization": f"Bearer {SECRET}"}
            if scheme == "http":
                headers = {**metadata, "rpcfw-timeout": str(timeout_s)}
                await http.post(f"/tests.lost.Audit/{method}", json=arguments, headers=headers)
            else:
                stub = client.stub(Audit).with_options(timeout_s=timeout_s, metadata=metadata)
                await getattr(stub, method)(**arguments)

        yield call, failures


all_protocols = pytest.mark.parametrize("scheme", ["tcp", "udp", "grpc", "http"])


def lines_about_calls(caplog):
    assert SECRET not in caplog.text
    return [text for text in caplog.messages if "tests.lost.Audit/" in text]


@all_protocols
async def test_invalid_arguments_are_logged(scheme, caplog):
    async with calling(scheme) as (call, failures):
        await call("rate", level=SECRET)
        await until(lambda: failures.codes)
    assert failures.codes == [Code.INVALID_ARGUMENT]
    assert lines_about_calls(caplog) == [
        "a one-way call of tests.lost.Audit/rate failed with INVALID_ARGUMENT: its arguments or metadata are invalid"
    ]


@all_protocols
async def test_an_invalid_token_is_logged(scheme, caplog):
    async with calling(scheme, [Login(StaticTokens({TOKEN: rpcfw.auth.Principal("ada")}))]) as (
        call,
        failures,
    ):
        await call("record", entry=SECRET)
        await until(lambda: failures.codes)
    assert count_lost(caplog) == 1
    assert "record failed with UNAUTHENTICATED" in caplog.text
    assert SECRET not in caplog.text


@all_protocols
async def test_a_flood_of_rejections_is_counted(scheme, caplog):
    limit = RateLimit(0.001, burst=1, key=lambda call: call.argument("entry"))
    async with calling(scheme, [limit]) as (call, failures):
        for _ in range(21):
            await call("record", entry=SECRET)
        await until(lambda: len(failures.codes) == 20)
    assert count_lost(caplog) == 20
    assert len(lines_about_calls(caplog)) == 6


@all_protocols
@pytest.mark.parametrize(
    ("entry", "timeout_s", "code"),
    [("slow", 0.3, Code.DEADLINE_EXCEEDED), ("denied", 30, Code.PERMISSION_DENIED)],
)
async def test_a_handler_that_times_out_or_raises_an_rpc_error_is_logged_once(
    scheme, entry, timeout_s, code, caplog
):
    async with calling(scheme) as (call, failures):
        await call("record", entry=f"{entry} {SECRET}", timeout_s=timeout_s)
        await until(lambda: failures.codes)
    assert failures.codes == [code]
    (line,) = lines_about_calls(caplog)
    assert code.name in line


async def test_unknown_methods_over_udp_are_counted_together(caplog):
    async with (
        rpcfw.serve(StrictAudit(), listen="udp://127.0.0.1:0", limits=QUIET) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        for number in range(20):
            await client.stub(rpcfw.service(f"tests.lost.Other{number}")(other_service())).record()
        await until(lambda: server._dispatcher.refused == 20)
    assert (count_lost(caplog), len(caplog.messages)) == (20, 6)


def other_service():
    class Other:
        @rpcfw.method(oneway=True)
        async def record(self) -> None: ...

    return Other
