"""The trailer `grpc-retry-pushback-ms` (gRFC A6) delays or forbids a retry."""

import asyncio
import json

import grpc
import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw.grpc import Grpc
from rpcfw.middleware import Hedge, Retry
from tests.protocols.grpc.raw import GRPC
from tests.protocols.grpc.service import Lab, error_of, request, served
from tests.protocols.grpc.test_browsers import over_http2
from tests.support.harness import QUIET
from tests.support.virtual_time import virtual_time

PUSHBACK = "grpc-retry-pushback-ms"


def pushing_back(value, arrivals, details=None):
    """Return an action that sets the trailer itself, and records the time of each call."""

    async def action():
        arrivals.append(asyncio.get_running_loop().time())
        rpcfw.grpc.add_trailers({PUSHBACK: value})
        raise RpcError(Code.UNAVAILABLE, "busy", details)

    return action


async def sent_pushback(setup, name):
    response = await (await setup.peer()).ask(*request(name), GRPC)
    return response.headers.get(PUSHBACK)


@pytest.mark.parametrize(("value", "delay_s"), [("0", 0), ("800", 0.8)])
@virtual_time
async def test_a_retry_waits_for_the_pushback(value, delay_s):
    arrivals = []
    async with served(pushing_back(value, arrivals)) as setup:
        await error_of(setup.connect(retry=Retry(2, first_wait_s=0.001)).read())
    assert arrivals[1] - arrivals[0] == pytest.approx(delay_s, abs=0.01)


@pytest.mark.parametrize("value", ["-1", "soon", "1.5", "", "9" * 400, "60000"], ids=lambda value: value[:6])
@virtual_time
async def test_a_negative_invalid_or_long_pushback_prevents_a_retry(value):
    arrivals = []
    async with served(pushing_back(value, arrivals)) as setup:
        error = await error_of(setup.connect(retry=Retry(2)).read())
    assert (error.code, len(arrivals)) == (Code.UNAVAILABLE, 1)


@virtual_time
async def test_a_pushback_does_not_make_a_call_retryable():
    arrivals = []
    async with served(pushing_back("10", arrivals)) as setup:
        await error_of(setup.connect(retry=Retry(2)).act())
    assert len(arrivals) == 1


@virtual_time
async def test_a_pushback_stops_hedging():
    arrivals = []
    fail = pushing_back("-1", arrivals)
    delays_s = iter([5, 0, 0, 0])

    async def action():
        await asyncio.sleep(next(delays_s))
        await fail()

    async with served(action) as setup:
        await error_of(setup.connect(middleware=[Hedge(1, max_hedges=3)]).read())
    assert len(arrivals) == 2


@virtual_time
async def test_a_handler_that_passes_the_error_on_still_reports_an_unknown_outcome():
    async with served(pushing_back("10", [])) as backend, served(backend.connect().act) as front:
        _, headers, _ = await over_http2(front, *request("act"), GRPC)
    assert (headers["grpc-status"], headers.get(PUSHBACK)) == ("2", None)


@pytest.mark.parametrize(
    ("name", "code", "details", "expected"),
    [
        ("read", Code.UNAVAILABLE, {"retry_after_s": 0.8}, "800"),
        ("read", Code.UNAVAILABLE, {"retry_after_s": 1e9}, str(2**31 - 1)),
        ("read", Code.UNAVAILABLE, {}, None),
        ("read", Code.UNAVAILABLE, {"retry_after_s": -1}, None),
        ("read", Code.UNAVAILABLE, {"retry_after_s": "soon"}, None),
        ("read", Code.UNAVAILABLE, {"retry_after_s": 30, "rpcfw_downstream": True}, None),
        ("read", Code.FAILED_PRECONDITION, {"retry_after_s": 0.8}, None),
        ("act", Code.UNAVAILABLE, {"retry_after_s": 0.8}, None),
        ("act", Code.RESOURCE_EXHAUSTED, {"retry_after_s": 0.8}, None),
    ],
)
@virtual_time
async def test_a_call_that_ran_only_gets_a_pushback_if_it_may_be_retried(name, code, details, expected):
    async def action():
        raise RpcError(code, "busy", details)

    async with served(action) as setup:
        assert await sent_pushback(setup, name) == expected


@virtual_time
async def test_a_rejected_call_gets_a_pushback():
    def reject(handler):
        async def handle(call):
            raise RpcError(Code.RESOURCE_EXHAUSTED, "too many calls", {"retry_after_s": 0.25})

        return handle

    async with served(middleware=[reject]) as setup:
        assert await sent_pushback(setup, "act") == "250"


@pytest.mark.parametrize(("header", "expected"), [("30S", "10000"), ("11S", None), ("1S", None)])
@virtual_time
async def test_a_pushback_leaves_time_for_the_retry(header, expected):
    async def action():
        raise RpcError(Code.UNAVAILABLE, "busy", {"retry_after_s": 10})

    async with served(action) as setup:
        response = await (await setup.peer()).ask(*request("read"), {**GRPC, "grpc-timeout": header})
    assert response.headers.get(PUSHBACK) == expected


@virtual_time
async def test_a_handlers_own_trailer_is_the_only_one():
    arrivals = []
    async with served(pushing_back("500", arrivals, {"retry_after_s": 0.1})) as setup:
        await error_of(setup.connect(retry=Retry(2, first_wait_s=0.001)).read())
    assert arrivals[1] - arrivals[0] == pytest.approx(0.5, abs=0.01)


async def test_grpcio_uses_the_pushback_instead_of_its_backoff():
    failures = [RpcError(Code.UNAVAILABLE, "busy", {"retry_after_s": 0.001})]

    async def action():
        if failures:
            raise failures.pop()
        return "done"

    # With this backoff, the call only ends before its deadline if the pushback replaces it.
    backoff = {"initialBackoff": "100000s", "maxBackoff": "100000s", "backoffMultiplier": 1}
    policy = {"maxAttempts": 2, "retryableStatusCodes": ["UNAVAILABLE"], **backoff}
    config = json.dumps({"methodConfig": [{"name": [{"service": "t.Lab"}], "retryPolicy": policy}]})
    async with (
        rpcfw.serve(Lab(action=action), protocols=[Grpc()], limits=QUIET) as server,
        grpc.aio.insecure_channel(
            f"127.0.0.1:{server.endpoint.port}", [("grpc.service_config", config)]
        ) as channel,
    ):
        assert b"done" in await channel.unary_unary("/t.Lab/Read")(b"", timeout=10)
