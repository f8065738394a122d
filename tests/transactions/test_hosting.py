"""Transactions in tests, under ASGI and in one process, and what their callers see."""

import asyncio
import contextlib
from typing import Protocol
from unittest import mock

import httpx
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy import text

import rpcfw
from rpcfw import transactions as tx
from rpcfw._core.hints.shape import read_shape
from rpcfw.http import asgi
from rpcfw.middleware import Failback
from rpcfw.telemetry import Tracing
from rpcfw.testing.memory import in_memory
from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
from tests.transactions.shop import App, Declined, Order

pytestmark = pytest.mark.scenarios


@rpcfw.service
class Payments(Protocol):
    @tx.step(external=True, timeout_s=2500)
    @rpcfw.method(raises=[Declined])
    async def charge(self, cents: int) -> None: ...


class Provider(Payments):
    def __init__(self):
        self.events = []

    async def charge(self, cents):
        if cents > 100:
            raise Declined
        self.events.append(cents)

    @tx.compensate(Payments.charge)
    async def refund(self, cents):
        self.events.append(-cents)
        self.span = trace.get_current_span()


@rpcfw.service
class Orders:
    def __init__(self, url, *servers, **options):
        self.app = tx.Transactions("shop", SqlAlchemyStore(url), lease_s=1000)
        self.payments = self.app.stub(Payments, *servers, **options)

    @rpcfw.method(raises=[Declined, tx.Aborted])
    async def place(self, amounts: list[int]) -> None:
        async with self.app.saga():
            for cents in amounts:
                await self.payments.charge(cents)

    async def place_during_shutdown(self) -> None:
        self.started.set()
        await rpcfw.wait_for_shutdown()
        await self.place([1])


@rpcfw.service
class Stock(Protocol):
    @tx.step(timeout_s=30)
    async def count(self) -> None: ...

    @tx.step()
    async def take(self) -> int: ...

    @tx.reservation()
    async def hold(self) -> None: ...


class FakeStock(Stock):
    async def count(self):
        return None

    async def take(self):
        return 7


def test_one_application_runs_in_several_tests_with_fakes(tmp_path):
    orders = Orders(f"sqlite:///{tmp_path}/unused.db", f"unix://{tmp_path}/nowhere")
    stock = orders.app.stub(Stock, f"unix://{tmp_path}/nowhere")

    async def scenario(name):
        provider, store = Provider(), SqlAlchemyStore(f"sqlite:///{tmp_path}/{name}.db")
        async with in_memory(orders, provider, FakeStock(), transactions=orders.app, store=store) as client:
            async with orders.app.saga(id="same"):
                assert await stock.take() == 7
            with pytest.raises(Declined):
                await client.stub(Orders).place([1, 2, 101])
            await orders.app.wait_idle(60)
        return provider.events

    assert [asyncio.run(scenario(name)) for name in "ab"] == [[1, 2, -101, -2, -1]] * 2
    assert not (tmp_path / "unused.db").exists()


@pytest.mark.parametrize("is_down", [False, True])
async def test_asgi_serves_a_saga_and_reports_an_outage_without_addresses(file, tmp_path, is_down):
    orders = Orders(file, *[f"unix://{tmp_path}/internal"] * is_down)
    app = asgi(orders, provider := Provider(), transactions=orders.app)
    async with app.lifespan(), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        reply = await http.post("http://localhost/Orders/place", json={"amounts": [1]})
    assert (reply.status_code == 503, "(outage)" in reply.text) == (is_down, is_down)
    assert ("internal" in reply.text, provider.events) == (False, [] if is_down else [1])


async def test_local_steps_work_during_a_graceful_shutdown(file):
    orders, provider = Orders(file), Provider()
    orders.started = asyncio.Event()
    async with (
        orders.app.serve(orders, provider, grace_s=60) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        call = asyncio.create_task(client.stub(Orders).place_during_shutdown())
        await orders.started.wait()
        await asyncio.gather(server.drain(), call)
    assert provider.events == [1]


async def test_a_stub_without_a_url_needs_a_local_service(file):
    with pytest.raises(ValueError, match="the stub for Payments has no server"):
        await Orders(file).app.__aenter__()


async def test_the_implementation_of_a_protocol_cannot_be_called_directly(file):
    orders, provider = Orders(file), Provider()
    async with orders.app.serve(provider):
        await provider.charge(1)
        with pytest.raises(RuntimeError, match="called directly"):
            async with orders.app.saga():
                await provider.charge(2)
    assert provider.events == [1]


async def test_an_implementation_that_is_defined_after_the_stub_cannot_be_called_directly(file, tmp_path):
    orders = Orders(file, f"unix://{tmp_path}/nowhere")

    class Late(Payments):
        async def charge(self, cents): ...

        @tx.compensate(Payments.charge)
        async def refund(self): ...

    with pytest.raises(RuntimeError, match="called directly"):
        async with orders.app, orders.app.saga():
            await Late().charge(1)


async def test_a_plain_method_that_a_saga_calls_cannot_call_a_step_directly(file, tmp_path, caplog):
    async with App(file, tmp_path) as app:
        app.service.hooks["nested"] = lambda _: app.service.mail("ada")
        with pytest.raises(tx.Aborted):
            async with app.saga():
                await app.stub.nested()
    assert (app.service.events, "called directly" in caplog.text) == ([], True)


async def test_a_wrapper_of_a_stub_can_inherit_the_protocol(file):
    class WithFee(Payments):
        async def charge(self, cents):
            await orders.payments.charge(cents + 30)

    orders, provider = Orders(file), Provider()
    async with orders.app.serve(provider), orders.app.saga():
        await WithFee().charge(1)
    assert provider.events == [31]


@pytest.mark.parametrize("kind", ["autospec", "patch"])
async def test_a_mock_is_compensated(file, kind):
    orders = Orders(file)
    if kind == "autospec":
        fake = mock.create_autospec(Provider, instance=True)
        fake.charge.side_effect = Declined
    else:
        fake = Provider()
        fake.refund = mock.AsyncMock()
    async with in_memory(fake, transactions=orders.app):
        with pytest.raises(Declined):
            await orders.place([101])
        await orders.app.wait_idle(60)
    fake.refund.assert_awaited_once_with(cents=101)


async def test_follow_ups_run_on_the_server_that_has_started(file):
    orders = Orders(file)
    server = orders.app.serve(served := Provider())
    asgi(unused := Provider(), transactions=orders.app)
    async with server:
        with pytest.raises(Declined):
            await orders.place([1, 101])
        await orders.app.wait_idle(60)
    assert (served.events, unused.events) == ([1, -101, -1], [])


async def test_a_refused_connection_in_a_step_is_an_outage_but_a_bug_is_not(file):
    class Failing(Provider):
        async def charge(self, cents):
            raise ConnectionRefusedError if cents else ZeroDivisionError

    orders = Orders(file)
    async with orders.app.serve(Failing()):
        for cents in (0, 1):
            with pytest.raises(tx.Aborted) as caught:
                await orders.place([cents])
            assert caught.value.is_outage == bool(cents)


class ReadTimeout(Exception):
    """Like the errors of HTTP clients and database drivers, it does not inherit from a built-in one."""


class SlowReply(ReadTimeout): ...


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (BrokenPipeError(), True),
        (SlowReply(), True),
        (ValueError("the job failed with Timeout"), False),
        (rpcfw.RpcError(rpcfw.Code.UNKNOWN, "Other/charge failed with ConnectError"), False),
    ],
)
async def test_a_provider_reports_whether_its_error_is_an_outage(file, error, is_outage, caplog):
    class Failing(Provider):
        async def charge(self, cents):
            raise error

    orders = Orders(file)
    async with orders.app.serve(Failing(), dev=True):
        with pytest.raises(tx.Aborted) as caught:
            await orders.place([1])
    assert caught.value.is_outage == is_outage


async def test_a_violated_check_constraint_is_not_an_outage(url, tmp_path):
    async with App(url, tmp_path) as app:
        async with app.transactions.begin() as db:
            await db.execute(text("CREATE TABLE stock (units INTEGER CHECK (units >= 0))"))
        app.service.hooks["pay"] = lambda db: db.execute(text("INSERT INTO stock VALUES (-1)"))
        with pytest.raises(tx.Aborted) as caught:
            async with app.saga() as id:
                await app.stub.pay(Order(cents=30))
        await app.wait(id)
    assert not caught.value.is_outage


async def test_failback_does_not_let_a_saga_commit_without_its_step(file, tmp_path):
    orders = Orders(file, f"unix://{tmp_path}/nowhere", middleware=[failback := Failback()])
    async with failback, orders.app:
        with pytest.raises(tx.Aborted, match="outage"):
            await orders.place([1])


def test_aborted_keeps_the_fields_that_are_in_the_grpc_lock_files_of_users():
    assert [field.name for field in read_shape(tx.Aborted).fields] == ["id", "cause"]


@pytest.mark.both_loops
@pytest.mark.parametrize(
    ("step", "options", "expected"),
    [("charge", {}, 2501), ("charge", {"timeout_s": 500}, 500), ("count", {}, 31)],
)
async def test_a_stub_waits_for_the_timeout_of_a_step(file, step, options, expected):
    seen, now = [], asyncio.get_running_loop().time

    def observe(handler):
        return lambda call: seen.append((call.deadline, now())) or handler(call)

    orders = Orders(file, middleware=[observe], **options)
    stock = orders.app.stub(Stock, middleware=[observe], **options)
    async with in_memory(Provider(), FakeStock(), transactions=orders.app), orders.app.saga():
        before = now()
        await (orders.payments.charge(1) if step == "charge" else stock.count())
    deadline, after = seen[0]
    assert before + expected <= deadline <= after + expected


async def test_follow_ups_and_deliveries_continue_the_trace(url):
    tracing, topic, spans = TracerProvider(), tx.Topic("sold", int), []
    orders, provider = Orders(url, observers=[Tracing(tracing)]), Provider()
    orders.app.route(topic, lambda _: spans.append(trace.get_current_span()))
    async with orders.app.serve(provider, observers=[Tracing(tracing)]):
        with (
            tracing.get_tracer("test").start_as_current_span("request") as request,
            contextlib.suppress(Declined),
        ):
            async with orders.app.begin() as db:
                await orders.app.send(db, topic, 1)
            await orders.place([101])
        await orders.app.wait_idle(60)
    assert len({span.get_span_context().trace_id for span in (request, provider.span, spans[0])}) == 1


async def test_an_implementation_cannot_be_called_directly_in_a_process_without_its_stub(file):
    class Unserved(Payments):
        async def charge(self, cents): ...

        @tx.compensate(Payments.charge)
        async def refund(self): ...

    with pytest.raises(RuntimeError, match="called directly"):
        async with tx.Transactions("shop", SqlAlchemyStore(file)) as app, app.saga():
            await Unserved().charge(1)


async def test_a_database_step_cannot_call_an_external_step_directly(file, tmp_path, caplog):
    async with App(file, tmp_path) as app:
        app.service.hooks["pay"] = lambda _: app.service.charge(card="4")
        with pytest.raises(tx.Aborted):
            async with app.saga():
                await app.stub.pay({"cents": 1})
    assert (app.service.events, "called directly" in caplog.text) == ([], True)


async def test_a_fake_that_is_down_is_compensated_without_waiting_for_its_timeout(file):
    orders, fake = Orders(file), Provider()
    fake.charge = mock.AsyncMock(side_effect=ConnectionError)
    async with in_memory(fake, transactions=orders.app):
        with pytest.raises(tx.Aborted):
            await orders.place([1])
        await orders.app.wait_idle(60)
    assert fake.events == [-1]


async def test_a_step_that_a_middleware_sends_through_another_client_is_compensated(file):
    orders, provider = (
        Orders(file, middleware=[lambda _: lambda call: other.attach() and other.handler(call)]),
        Provider(),
    )
    async with orders.app.serve(provider) as server, rpcfw.connect(server.endpoint) as other:
        with pytest.raises(Declined):
            await orders.place([1, 101])
        await orders.app.wait_idle(60)
    assert provider.events == [1, -101, -1]
