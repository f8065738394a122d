"""The access log has a structured record for each call and omits the call's values."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
from collections.abc import Callable
from typing import Any

import pytest

import rpcfw
from rpcfw import Code, RpcError
from rpcfw._core.observers.observer import ObservedCall, RefusedRequest, Side
from rpcfw.telemetry import AccessLog, JsonFormatter, PrometheusMetrics, Tracing
from tests.seed import seeded_rng
from tests.support.harness import Harness
from tests.telemetry.conftest import Spans

SECRET = "4111-1111"


@rpcfw.service("shop.Payments")
class Payments:
    async def pay(self, card: str) -> str:
        logging.getLogger("shop").info("paying")
        return card

    async def refuse(self, card: str) -> None:
        raise RpcError(Code.FAILED_PRECONDITION, f"{card} has expired")

    async def wait(self, card: str) -> None:
        logging.getLogger("shop").info("waiting")
        await asyncio.sleep(0)
        raise ValueError(card)

    async def broken(self) -> None:
        raise RpcError(Code.INTERNAL, "broken")


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO)
    caplog.handler.setFormatter(JsonFormatter())
    return caplog


def told(lines: pytest.LogCaptureFixture, logger: str = "rpcfw.access") -> list[dict[str, object]]:
    return [known for line in lines.text.splitlines() if (known := json.loads(line))["logger"] == logger]


async def test_a_record_has_the_facts_of_its_call_and_no_values(
    harness: Harness, spans: Spans, lines: pytest.LogCaptureFixture
) -> None:
    log = AccessLog(metadata=["request-id"])
    client = harness.connect(await harness.serve(Payments(), observers=[log, Tracing(spans.provider)]))
    payments = rpcfw.with_options(
        client.stub(Payments), timeout_s=5.0, metadata={"request-id": "r1", "token": SECRET}
    )
    await payments.pay(SECRET)
    with pytest.raises(RpcError):
        await payments.refuse(SECRET)
    await harness.settle()
    paid, refused = told(lines)
    assert SECRET not in lines.text
    (served, _) = spans.ended()
    assert paid["message"] == f"shop.Payments/pay OK {paid['duration_ms']:.1f} ms {paid['peer']}"
    assert paid["trace_id"] == f"{served.context.trace_id:032x}"
    assert (paid["rpc_method"], paid["rpc_status_code"]) == ("shop.Payments/pay", "OK")
    assert paid["metadata"] == {"request-id": "r1"}
    assert 4900 < float(str(paid["deadline_ms"])) <= 5000
    assert (refused["rpc_status_code"], refused["level"]) == ("FAILED_PRECONDITION", "INFO")
    (own,) = told(lines, "shop")  # the handler's log record belongs to its call
    assert (own["call_id"], own["rpc_method"]) == (paid["call_id"], "shop.Payments/pay")
    assert own["call_id"] != refused["call_id"]


async def test_errors_and_slow_calls_are_logged_whatever_the_sampling(
    harness: Harness, lines: pytest.LogCaptureFixture
) -> None:
    log = AccessLog(sample_ratio=0.0, slow_s=1.0)
    payments = harness.connect(await harness.serve(Payments(), observers=[log])).stub(Payments)
    await payments.pay("")
    with pytest.raises(RpcError):
        await payments.broken()
    await harness.settle()
    slow = ObservedCall(rpcfw.Call(rpcfw.spec_of(Payments).methods["pay"], ("",)), Side.SERVER, 1.0, 2.5)
    log.end(slow, "")
    assert [(line["rpc_status_code"], line["level"]) for line in told(lines)] == [
        ("INTERNAL", "WARNING"),
        ("OK", "INFO"),
    ]


@pytest.mark.parametrize("beside", [[], [PrometheusMetrics]], ids=["alone", "beside metrics"])
async def test_a_failed_call_has_the_same_record_whatever_the_sampling(
    harness: Harness, lines: pytest.LogCaptureFixture, beside: list[Callable[[], rpcfw.Observer]]
) -> None:
    found = []
    for ratio in (1.0, 0.0):
        lines.clear()
        observers = [AccessLog(sample_ratio=ratio), *(make() for make in beside)]
        payments = harness.connect(await harness.serve(Payments(), observers=observers)).stub(Payments)
        for _ in range(2):
            await payments.pay("")
            for fail in (payments.refuse, payments.wait):
                with pytest.raises(RpcError):
                    await fail(SECRET)
        await harness.settle()
        records = [record for record in told(lines) if record["rpc_status_code"] != "OK"]
        waiting = [record["call_id"] for record in told(lines, "shop") if record["message"] == "waiting"]
        assert waiting == [record["call_id"] for record in records if "wait" in str(record["rpc_method"])]
        assert len({record["call_id"] for record in told(lines, "shop")}) == 4
        assert all(0 < float(str(record["duration_ms"])) < 5000 for record in records)
        for record in records:
            for name in ("time", "message", "peer", "call_id", "duration_ms", "deadline_ms"):
                assert record.pop(name)
        found.append(records)
    assert found[0] == found[1]
    assert len(found[0]) == 4


async def test_the_share_of_calls_that_succeed_is_logged(
    harness: Harness, lines: pytest.LogCaptureFixture
) -> None:
    log = AccessLog(sample_ratio=0.25)
    payments = harness.connect(await harness.serve(Payments(), observers=[log])).stub(Payments)
    for _ in range(400):
        await payments.pay("")
    await harness.settle()
    assert 50 <= len(told(lines)) <= 150


def test_untrusted_text_stays_on_one_line(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    forged = "shop/x OK\nshop/pay OK 1.0 ms"
    AccessLog().refuse(
        RefusedRequest(forged, "10.0.0.1:5 (CN=a\x1b[2J)", Code.UNIMPLEMENTED, "", known=False)
    )
    (record,) = caplog.records
    assert record.getMessage() == (
        r"shop/x OK\nshop/pay OK 1.0 ms UNIMPLEMENTED refused 10.0.0.1:5 (CN=a\x1b[2J)"
    )
    assert logging.Formatter("%(rpc_method)s %(peer)s").format(record).isprintable()
    assert len(JsonFormatter().format(record).splitlines()) == 1


async def test_the_callers_trace_is_logged_without_tracing(
    harness: Harness, lines: pytest.LogCaptureFixture
) -> None:
    client = harness.connect(await harness.serve(Payments(), observers=[AccessLog()]))
    traceparent = f"00-{7:032x}-{8:016x}-01"
    await rpcfw.with_options(client.stub(Payments), metadata={"traceparent": traceparent}).pay("")
    await harness.settle()
    (line,) = told(lines)
    assert (line["trace_id"], line["span_id"]) == (f"{7:032x}", f"{8:016x}")


def test_a_wrong_share_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"sample_ratio must be between 0 .*, got -1"):
        AccessLog(sample_ratio=-1)
    with pytest.raises(TypeError, match=r"use metadata=\['user'\]"):
        AccessLog(metadata="user")


class OwnLogger(logging.Logger):
    """The access log calls `log` on a subclass, so its records are the reference."""


class RecordingHandler(logging.Handler):
    def __init__(self, logger: logging.Logger) -> None:
        super().__init__()
        self.records: list[dict[str, object]] = []
        logger.addHandler(self)
        logger.addFilter(lambda record: record.__dict__["peer"] != "filtered")

    def emit(self, record: logging.LogRecord) -> None:
        varying = ("created", "msecs", "relativeCreated", "lineno")
        self.records.append({name: value for name, value in vars(record).items() if name not in varying})


@pytest.mark.parametrize("added", [None, "tenant", "peer"])
def test_records_equal_those_of_logger_log(added: str | None) -> None:
    def factory(*arguments: Any) -> logging.LogRecord:
        record = logging.LogRecord(*arguments)
        setattr(record, str(added), "set by the factory")
        return record

    rng, method = seeded_rng(), rpcfw.spec_of(Payments).methods["pay"]
    loggers = [logging.Logger("access", logging.INFO), OwnLogger("access", logging.INFO)]  # noqa: LOG001
    quick, general = map(RecordingHandler, loggers)
    logs, original = [AccessLog(logger) for logger in loggers], logging.getLogRecordFactory()
    logging.setLogRecordFactory(factory if added else logging.LogRecord)
    try:
        for _ in range(100):
            call = rpcfw.Call(method, (), rng.choice([math.inf, 9 * rng.random()]))
            peer, code = rng.choice(["a:1", "filtered", "é\n"]), rng.choice([None, None, *Code])
            seen = ObservedCall(call, Side.SERVER, 1.0, 1 + rng.random(), peer, code=code)
            for log in logs:
                with pytest.raises(KeyError) if added == "peer" else contextlib.nullcontext():
                    log.log(seen, "id")
            if quick.records and peer != "filtered":
                assert quick.records[-1]["duration_ms"] == round((seen.ended_at - 1) * 1000, 3)
                assert "\n" not in str(quick.records[-1]["peer"])
    finally:
        logging.setLogRecordFactory(original)
    assert quick.records == general.records
    assert bool(quick.records) is (added != "peer")


@pytest.mark.parametrize("name", ["pay", "wait"])
async def test_the_compiled_core_reports_calls_like_the_dispatcher(
    harness: Harness, lines: pytest.LogCaptureFixture, name: str
) -> None:
    for others in ([], [rpcfw.Observer()]):  # with two observers, the dispatcher runs each call
        server = await harness.serve(Payments(), observers=[AccessLog(), *others])
        call = getattr(harness.connect(server).stub(Payments), name)
        for size in range(3):
            await asyncio.gather(call("x" * size), return_exceptions=True)
        await harness.settle()
    varying = dict.fromkeys(["time", "message", "peer", "call_id", "duration_ms", "deadline_ms"])
    records = [record | varying for record in told(lines)]
    assert records[:3] == records[3:]
    assert [own["call_id"] for own in told(lines, "shop")] == [record["call_id"] for record in told(lines)]
