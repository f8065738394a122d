"""What the console shows and asks while a service is degraded: health, causes of errors, charts and dangerous edits."""

import asyncio
import contextlib
import json
import types
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import rpcfw
from rpcfw._cli.call.inventory import take_inventory
from rpcfw._cli.console.departures import GONE_S, Departures
from rpcfw._cli.console.error_counts import ErrorCounts
from rpcfw._cli.console.rates import Rate, Window
from rpcfw._cli.console.rules import RuleSources
from rpcfw._cli.console.timeline import Timeline
from rpcfw._cli.output import CommandError
from rpcfw._core.observers.observer import Side
from rpcfw.config import TrafficRules, open_source
from rpcfw.registry import Registration, StaticRegistry
from rpcfw.telemetry import Statistics, Tracing
from rpcfw.telemetry.calls import CallMetrics
from rpcfw.telemetry.statistics import ErrorCause, Report, StatisticsService, Totals
from rpcfw.transport import MemoryTransport
from tests.cli.console.browser import opened_page
from tests.cli.console.services import (
    ADMIN,
    MARKUP,
    STATISTICS,
    Missing,
    Stock,
    console_at,
    listing,
    repeating,
    state_where,
)
from tests.cli.console.test_incident import Stable, post, served, source
from tests.cli.console.test_statistics import stub_of
from tests.config.rules.test_routing import virtual_time
from tests.registry.servers import Redis, owned

pytestmark = pytest.mark.usefixtures("patient_polls")

TRACES = "http://127.0.0.1:16686/trace/"
LIMITED = {"canary": {"percent": 5, "version": "1.1"}}
ROLLED_BACK = {"canary": {"percent": 0, "version": "1.1"}}


@rpcfw.service("shop.Orders", version="1.1")
class Crashing:
    error = KeyError

    async def place(self) -> None:
        raise self.error("a customer's secret")


@rpcfw.service("shop.Checkout", version="3.2")
class Checkout:
    async def pay(self) -> None: ...


def tracer():
    provider, spans = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    return provider, spans


def trace_ids(spans):
    return [f"{span.context.trace_id:032x}" for span in spans.get_finished_spans() if "place" in span.name]


@contextlib.asynccontextmanager
async def incident(folder):
    """Run three stable instances, a canary that fails half of the service's calls, a caller and a console."""

    async def place():
        with contextlib.suppress(rpcfw.RpcError):
            await client.stub(Stable).place()

    def register(addresses):
        return listing(folder, {"shop.Orders": addresses, "shop.Checkout": [checkout.endpoint.address]})

    provider, spans = tracer()
    rules = source(folder / "rules.json", {"canary": {"percent": 50, "version": "1.1", "force": True}})
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        stable = [(await enter(served(Stable()))).endpoint.address for _ in range(3)]
        crashing = await enter(rpcfw.serve(Crashing(), observers=[Statistics(STATISTICS), Tracing(provider)]))
        canary = crashing.endpoint.address
        checkout = await enter(served(Checkout()))
        registry = register([*stable, canary])
        web = await enter(console_at(registry, folder, rules=[rules], trace_url=TRACES + "{trace_id}"))
        client = await enter(rpcfw.connect(registry, rules=TrafficRules(rules), observers=[Statistics()]))
        await enter(repeating(place))
        page = await enter(opened_page(folder / "profile"))
        await page.open(f"{web.base_url}#token={ADMIN}")
        yield page, types.SimpleNamespace(stable=stable, canary=canary, spans=spans, register=register)
        assert page.errors == []


def row(address):
    return f'[aria-label=Instances] [data-key="{address}"]'


@pytest.mark.integration
async def test_an_incident_is_handled_on_a_phone(tmp_path, caplog):
    async with incident(tmp_path) as (page, fleet):
        first, second, third = fleet.stable
        await page.resize(360, 740)

        # Every instance answers, but the service is not healthy. Each view marks the canary.
        await page.shows("% errors", '[data-key="shop.Orders"] .badge.bad')
        await page.shows("4 of 4 serving", '[data-key="shop.Orders"] .badge.bad')
        await page.shows("1 of 2 degraded", ".tiles")
        for view in ("", "graph", "service/shop.Orders/methods", "service/shop.Orders/"):
            await page.value(f"$('main').replaceChildren(); location.hash = '#/{view}/'")
            await page.until("$('main').textContent.includes('canary 50%')")
            assert await page.value("document.documentElement.scrollWidth <= 360")
        for place in (".health", ".legend", "[aria-label=Errors]", '[data-key="1.1"]', row(fleet.canary)):
            await page.shows("canary 50%", place)

        # The cause, and who is affected.
        await page.shows("KeyError", "[aria-label=Errors]")
        link = await page.until("$('[aria-label=Errors] a').href")
        assert link in [TRACES + each for each in trace_ids(fleet.spans)]
        await page.shows("shop.Checkout", "[aria-label=Callers]")
        chart = "[data-chart=Errors]"
        await page.until(rf"/^0%50%100%(\d\d:\d\d:\d\d){{3}}$/.test($('{chart} svg').textContent)")
        await page.until(f"$$('{chart} path').map((line) => line.dataset.version).join() === '1.0,1.1'")
        await page.hover(f"{chart} .plot", across=0.99)
        await page.shows("100%", f"{chart} .tooltip")
        assert await page.value("$$('.marker').length") == 0

        await page.tap(".health button")
        await page.shows("3 of 4 serving", ".health")
        await page.shows("rolled back", f"{row(fleet.canary)} [data-label=Health]")
        await page.until(f"$$('{chart} .marker').length === 1")
        async with asyncio.timeout(60):  # the marker moves as time passes
            while "0%" not in (await page.value(f"$('{chart} .tooltip p.warn').innerText") or ""):
                await page.hover(f"{chart} .marker")

        # A harmless drain needs no confirmation. A lost instance stays visible.
        await page.tap(f"{row(first)} button")
        await page.shows("1 drained", ".health")
        fleet.register([first, third, fleet.canary])
        await page.shows("1 gone", ".health .warn")
        await page.shows("left the registry", row(second))

        saved = (tmp_path / "rules.json").read_text()
        for button, danger in (
            (f"{row(third)} button", "calls would fail"),
            ('[data-key="shop.Orders canary"] button:last-child', "the canary that was rolled back"),
        ):
            await page.tap(button)
            await page.shows(danger, "#confirm[open]")
            await page.press("Enter")
            await page.until("!$('#confirm').open")
        assert (tmp_path / "rules.json").read_text() == saved
        await page.tap(f"{row(third)} button")
        await page.tap("#confirm[open] button.bad")
        await page.shows("0 of 3 serving", ".health .bad")

        # Undoing the rollback asks first.
        await page.value("location.hash = '#/history'")
        await page.tap("[aria-label=Changes] tr:nth-child(3) button")
        await page.shows("the canary that was rolled back", "#confirm[open]")
        await page.press("Enter")
        await page.until("!$('#confirm').open")

        # The rule of a drained canary can be removed without a warning.
        source(tmp_path / "rules.json", {**ROLLED_BACK, "disabled": {fleet.canary: True}})
        await page.value("location.hash = '#/service/shop.Orders/'")
        await page.shows("2 of 3 serving", ".health")
        await page.tap('[data-key="shop.Orders canary"] button:last-child')
        await page.shows("Remove", "#confirm[open]")
        assert await page.value("$('#confirm .notice').textContent") == ""
        await page.press("Enter")

        # Calls that reach no server count too.
        source(tmp_path / "rules.json", {"route": {"typo": {"labels": {"zone": "esat"}, "force": True}}})
        await page.shows("3 of 3 serving · 100% errors", ".health .bad")
    assert "KeyError" in caplog.text


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("first", "last", "change", "danger"),
    [
        ({}, ROLLED_BACK, "drain", "rolled back"),
        ({}, {}, "drain", None),
        ({}, LIMITED, "drain", "more than its 5%"),
        ({}, LIMITED, "remove", "more than its 5%"),
        ({}, {**LIMITED, "disabled": {"CANARY": True}}, "remove", None),
        ({}, {"canary": {"percent": 100, "version": "1.1"}}, "drain", None),
        ({}, {**ROLLED_BACK, "force": True}, "drain", "would fail"),
        ({}, {"disabled": {"CANARY": True}}, "drain", "would fail"),
        ({}, {"weight": {"CANARY": 0}}, "drain", "fall back to drained"),
        ({}, ROLLED_BACK, "remove", "rolled back"),
        ({}, {**ROLLED_BACK, "disabled": {"CANARY": True}}, "remove", None),
        (ROLLED_BACK, ROLLED_BACK, "remove", None),
        (LIMITED, {"canary": {"percent": 0}}, "remove", "rolled back"),
    ],
)
async def test_only_a_dangerous_edit_needs_confirmation(tmp_path, first, last, change, danger):
    async with served(Stable()) as old, served(Crashing()) as new:
        last = json.loads(json.dumps(last).replace("CANARY", new.endpoint.address))
        rules = [
            source(tmp_path / "a.json", {"retries": 2, **first}),
            source(tmp_path / "b.json", {"retries": 1, **last}),
        ]
        edits = {
            "drain": {"kind": "disabled", "key": old.endpoint.address, "value": "true"},
            "remove": {"kind": "canary", "key": None, "value": None},
        }
        registry = listing(tmp_path, {"shop.Orders": [old.endpoint.address, new.endpoint.address]})
        async with console_at(registry, tmp_path, rules=rules) as web:
            await state_where(web, lambda state: str(state).count("SERVING") == 2)
            await state_where(
                web, lambda state: rules in [each["sources"] for each in state["rules"]["details"]]
            )
            found = await post(web, "dangers", target="shop.Orders", **edits[change])
            assert await post(web, "history") == []
    assert danger in found[0] if danger else found == []


@pytest.mark.parametrize("sample_ratio", [0, 1, None], ids=["unsampled", "sampled", "untraced"])
@pytest.mark.parametrize("has_metrics", [False, True])
async def test_a_server_reports_the_type_and_only_an_exported_trace(caplog, sample_ratio, has_metrics):
    provider, spans = tracer()
    observers = [Statistics(STATISTICS)]
    if has_metrics:
        observers.append(CallMetrics(Side.SERVER))
    if sample_ratio is not None:
        observers.insert(0, Tracing(provider, sample_ratio=sample_ratio))
    with provider.get_tracer("test").start_as_current_span("startup"):
        async with (
            rpcfw.serve(Crashing(), observers=observers) as server,
            rpcfw.connect(server.endpoint) as client,
        ):
            for _ in range(3):
                with pytest.raises(rpcfw.RpcError) as raised:
                    await client.stub(Crashing).place()
            (report,) = await stub_of(client, StatisticsService, STATISTICS).read()
    trace_id = trace_ids(spans)[-1] if sample_ratio else ""
    assert report.incoming["shop.Orders/place"].causes == [
        ErrorCause(raised.value.code.name, "KeyError", 3, trace_id)
    ]
    assert "secret" in caplog.text
    assert "secret" not in repr(report)


async def test_an_unsampled_error_keeps_the_last_trace(caplog):
    provider, _ = tracer()
    sampled, unsampled = "a" * 32, "b" * 32
    async with (
        rpcfw.serve(Crashing(), observers=[Tracing(provider), Statistics(STATISTICS)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        for parent in (f"00-{sampled}-{'1' * 16}-01", f"00-{unsampled}-{'1' * 16}-00"):
            with pytest.raises(rpcfw.RpcError):
                await rpcfw.with_options(client.stub(Crashing), metadata={"traceparent": parent}).place()
        (report,) = await stub_of(client, StatisticsService, STATISTICS).read()
    (cause,) = report.incoming["shop.Orders/place"].causes
    assert (cause.count, cause.trace_id) == (2, sampled)
    assert "KeyError" in caplog.text


@virtual_time
async def test_a_cause_names_no_wrapper_and_no_cancellation(caplog):
    @rpcfw.service("a.B")
    class Failing:
        async def hang(self) -> None:
            await asyncio.Event().wait()

        async def one(self) -> None:
            raise ExceptionGroup("outer", [ExceptionGroup("inner", [KeyError()])])

        async def two(self) -> None:
            raise ExceptionGroup("both", [KeyError(), OSError()])

    transports = {"mem": MemoryTransport()}
    async with (
        served(Failing(), listen="mem://causes", transports=transports) as server,
        rpcfw.connect(server.endpoint, transports=transports) as client,
    ):
        stub = rpcfw.with_options(client.stub(Failing), timeout_s=1)
        for call in (stub.hang, stub.one, stub.two):
            with pytest.raises(rpcfw.RpcError):
                await call()
        await asyncio.sleep(1)
        (report,) = await stub_of(client, StatisticsService, STATISTICS).read()
    found = {path: [cause.exception for cause in each.causes] for path, each in report.incoming.items()}
    assert found == {"a.B/hang": [""], "a.B/one": ["KeyError"], "a.B/two": ["ExceptionGroup"]}
    assert "KeyError" in caplog.text


@pytest.mark.parametrize(
    ("code", "health"),
    [("UNAVAILABLE", "NOT_SERVING"), ("UNIMPLEMENTED", "SERVING"), ("UNAUTHENTICATED", "SERVING")],
)
async def test_a_failed_grpc_health_check_counts_only_if_it_is_unavailable(code, health):
    def check(request, context):
        context.abort(grpc.StatusCode[code], "no healthy upstream")

    methods = {"Check": grpc.unary_unary_rpc_method_handler(check)}
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(
            threads, [grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)]
        )
        registry = StaticRegistry({"a.B": [f"grpc://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"]})
        server.start()
        try:
            (entry,) = await take_inventory(registry, (), 60, "here")
        finally:
            await asyncio.to_thread(server.stop(0).wait)
            await registry.close()
    assert entry.health == health


async def test_causes_are_bounded_and_leave_out_declared_errors(caplog):
    orders = Crashing()
    async with (
        rpcfw.serve(orders, Stock(), observers=[Statistics(STATISTICS)]) as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        for number in range(25):
            orders.error = type(f"Error{number}" * 100, (Exception,), {})
            with pytest.raises(rpcfw.RpcError):
                await client.stub(Crashing).place()
        with pytest.raises(Missing):
            await client.stub(Stock).take("tea")
        (report,) = await stub_of(client, StatisticsService, STATISTICS).read()
    assert [len(cause.exception) for cause in report.incoming["shop.Orders/place"].causes] == [100] * 20
    assert report.incoming["shop.Stock/take"].causes == []
    assert "Error0" in caplog.text


def test_errors_without_a_cause_are_counted_and_an_invalid_trace_is_dropped():
    errors = ErrorCounts(0)
    totals = Totals(5, 5, {}, {"UNKNOWN": 5}, [ErrorCause("UNKNOWN", "KeyError", 3, MARKUP)])
    errors.add(2, Report("s", "p", 2, {"a/b": totals}, {}, {}, 1))
    found = {kind.exception: (each.count, each.trace_id) for kind, each in errors.take(2).items()}
    assert found == {"KeyError": (3, ""), "": (2, "")}


@pytest.mark.parametrize("url", ["javascript:{trace_id}", TRACES])
async def test_a_trace_url_must_be_a_template_for_a_web_page(tmp_path, url):
    with pytest.raises(CommandError, match="--trace-url must be"):
        async with console_at(listing(tmp_path, {}), tmp_path, trace_url=url):
            pass


def test_an_instance_is_gone_until_it_returns_is_replaced_or_expires():
    departures = Departures()
    for now, present, gone in (
        (0, "abcd", ""),
        (1, "a", "bcd"),
        (2, "ad", "bc"),
        (3, "ade", "c"),
        (1 + GONE_S, "ade", ""),
    ):
        departures.update(
            now, [Registration("a.B", rpcfw.Endpoint.parse(f"mem://{name}")) for name in present]
        )
        assert list(departures.gone) == [f"mem://{name}" for name in gone]


@pytest.mark.parametrize(
    ("snapshots", "gone"),
    [
        pytest.param("ab abc bc bce ce", "", id="start before stop"),
        pytest.param("ab b bc c ce", "", id="stop before start"),
        pytest.param("ab abc c", "b", id="one replaces one"),
        pytest.param("ab abc abc abc abc bc", "a", id="an old arrival"),
        pytest.param("ab abcd abc", "d", id="a new instance crashes"),
        pytest.param("ab a ab b", "a", id="a return replaces nothing"),
    ],
)
def test_a_new_instance_replaces_one_older_instance(snapshots, gone):
    departures = Departures()
    for step, present in enumerate(snapshots.split()):
        registrations = [Registration("a.B", rpcfw.Endpoint.parse(f"mem://{name}")) for name in present]
        departures.update(step * GONE_S / 4, registrations)
    assert list(departures.gone) == [f"mem://{name}" for name in gone]


def test_the_least_busy_versions_share_a_line():
    timeline = Timeline()
    timeline.add(0, {str(calls): Rate(calls) for calls in range(10)})
    lines = {version: rate["calls"] for version, rate in timeline.document(0)["points"][0][-1].items()}
    assert lines == {"9": 9, "8": 8, "7": 7, "6": 6, "5": 5, "(other)": 10}


def test_rare_polls_do_not_keep_old_errors_in_the_rate():
    window = Window()
    for at, errors in ((0, 0), (10, 10), (20, 10)):
        window.add(Report("s", "p", at, {"a/b": Totals(at, errors, {})}, {}))
    assert window.incoming["a/b"] == Rate(1, 0)


async def test_an_edit_after_a_file_was_lost_keeps_the_rollback(tmp_path):
    path = tmp_path / "a.json"
    rules = RuleSources([open_source(source(path, ROLLED_BACK))])
    await rules._read(str(path))
    path.unlink()
    assert "missing source" in await rules.edit(("shop.Orders", "retries", None), 2, None, "ada")
    assert json.loads(path.read_text())["rpcfw"]["rules"]["services"] == {
        "shop.Orders": {**ROLLED_BACK, "retries": 2}
    }


@pytest.mark.integration
async def test_an_edit_after_a_restart_of_redis_keeps_the_rollback(tmp_path):
    rule = {"target": "shop.Orders", "key": None}
    with owned(Redis()) as redis:
        await redis.start()
        url = f"redis://127.0.0.1:{redis.port}/rules.json"
        async with console_at(listing(tmp_path, {}), tmp_path, names=["shop.Orders"], rules=[url]) as web:
            await post(web, "edit", **rule, kind="canary", value=json.dumps(ROLLED_BACK["canary"]))
            redis.kill()
            redis.forget()
            await redis.start()
            await state_where(web, lambda state: "disappeared" in state["rules"]["problem"])
            assert "missing source" in await post(web, "edit", **rule, kind="retries", value="2")
        stored = open_source(url)
        document = await stored.read()
        await stored.close()
    assert document["rpcfw"]["rules"]["services"] == {"shop.Orders": {**ROLLED_BACK, "retries": 2}}
