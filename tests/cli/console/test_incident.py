"""The console during an incident: errors by version, rules from several sources, rollback and history."""

import asyncio
import contextlib
import itertools
import json
import time

import pytest

import rpcfw
from rpcfw._cli.console.error_counts import ErrorCounts, Occurrences
from rpcfw._cli.console.rates import Rate
from rpcfw._cli.console.rules import RuleSources
from rpcfw._cli.console.timeline import Timeline
from rpcfw.auth import bearer_token
from rpcfw.config import TrafficRules, open_source
from rpcfw.grpc import Grpc
from rpcfw.telemetry import Statistics
from rpcfw.telemetry.statistics import Report, Totals
from tests.cli.console.browser import opened_page
from tests.cli.console.services import ADMIN, STATISTICS, console_at, listing, repeating, state_where
from tests.config.rules.fleet import Store
from tests.config.rules.test_routing import virtual_time

pytestmark = pytest.mark.usefixtures("patient_polls")

RETRIES = {"target": "shop.Orders", "kind": "retries", "key": None}


@rpcfw.service("shop.Orders", version="1.0")
class Stable:
    async def place(self) -> None: ...


@rpcfw.service("shop.Orders", version="1.1")
class Broken:
    async def place(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, "the table is missing")


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr("rpcfw._cli.console.api._UPDATE_S", 0.01)


def served(service, **options):
    return rpcfw.serve(service, observers=[Statistics(STATISTICS)], **options)


def source(path, rules, **others):
    draft = path.with_suffix(".draft")  # a reader must not see a half-written file
    draft.write_text(json.dumps({"rpcfw": {"rules": {"services": {"shop.Orders": rules, **others}}}}))
    draft.replace(path)
    return str(path)


async def post(web, method, **body):
    reply = await web.post(f"Console/{method}", json=body, headers={"Authorization": f"Bearer {ADMIN}"})
    return reply.json() if reply.is_success else reply.json()["message"]


@pytest.mark.slow_cases
@pytest.mark.parametrize(("first", "last"), [*itertools.product([{}, {"retries": 1}], [{}, {"retries": 2}])])
async def test_an_edit_takes_effect_or_says_why_not(tmp_path, quick, capsys, first, last):
    sources = [
        str(tmp_path / "missing.json"),
        source(tmp_path / "a.json", first),
        source(tmp_path / "b.json", last),
    ]
    seen = json.dumps((first | last).get("retries"))
    async with console_at(
        listing(tmp_path, {"shop.Orders": []}), tmp_path, names=["shop.Orders"], rules=sources
    ) as web:
        assert (await state_where(web, bool))["services"][0]["instances"] == []
        assert await post(web, "edit", **RETRIES, value="3", expected=seen, author="ada") is None
        for value in ("4", None):
            assert "has changed" in await post(web, "edit", **RETRIES, value=value, expected=seen)
        rules = (await state_where(web, bool))["rules"]
        assert (rules["listed"], rules["sources"]) == ([{**RETRIES, "value": "3"}], sources)
        assert "missing.json" in rules["problem"]
        (change,) = await post(web, "history")
        assert (change["author"], change["previous"]) == ("ada (console)", last.get("retries"))
        assert "ada (console): set to 3 (shop.Orders retries)" in capsys.readouterr().err
        warning = await post(web, "edit", **RETRIES, value=None, expected="3")
        assert warning == (f"the rule in {sources[1]} applies now" if first else None)
        if first:
            assert await post(web, "edit", **RETRIES, value=None, expected="1") is None
            assert await post(web, "undo", source=sources[2], id=2) is None
            assert "overrides this rule" in await post(web, "undo", source=sources[1], id=1)


async def test_rules_without_effect_are_reported(tmp_path, quick):
    written = {"retries": -1, "canary": {"percent": 5, "version": "9"}}
    rules = [source(tmp_path / "a.json", written, **{"shop.Orders/plaec": {"retries": 1}})]
    async with (
        served(Stable()) as server,
        console_at(
            listing(tmp_path, {"shop.Orders": [server.endpoint.address]}), tmp_path, rules=rules
        ) as web,
    ):
        state = await state_where(web, lambda state: "SERVING" in str(state) and state["rules"]["listed"])
        assert "retries" in state["rules"]["problem"]
        assert "version 9" in state["rules"]["details"][0]["warning"]
        assert "no such method" in state["rules"]["details"][1]["warning"]
        drain = {"target": "shop.Orders", "kind": "disabled", "key": server.endpoint.address, "value": "true"}
        assert "leave no serving instance" in (await post(web, "preview", **drain))["warning"]
        assert "leave no serving instance" in await post(web, "edit", **drain)


async def test_the_wording_of_an_error_does_not_get_a_grpc_server_the_token(tmp_path, quick, monkeypatch):
    tokens = []

    def require_token(token):
        tokens.append(bearer_token(rpcfw.current_call()))
        raise rpcfw.RpcError(rpcfw.Code.UNAUTHENTICATED, "the token is missing or wrong")

    monkeypatch.setattr("rpcfw.telemetry.statistics.require_token", require_token)
    async with (
        served(Broken(), protocols=[grpc := Grpc("127.0.0.1:0")]),
        console_at(listing(tmp_path, {"shop.Orders": [str(grpc.endpoints[0])]}), tmp_path) as web,
    ):
        state = await state_where(web, lambda state: "SERVING" in str(state))
    assert "require a current rpcfw server" in state["services"][0]["instances"][0]["hint"]
    assert tokens == [None]


@pytest.mark.parametrize("expose", [None, ["shop.Orders"]])
async def test_a_grpc_port_has_statistics_unless_it_is_restricted(tmp_path, quick, monkeypatch, expose):
    monkeypatch.setattr("rpcfw._cli.call.inventory.POLL_S", 0.02)
    async with (
        served(Broken(), protocols=[grpc := Grpc("127.0.0.1:0", expose=expose)]) as server,
        rpcfw.connect(server.endpoint) as client,
        console_at(listing(tmp_path, {"shop.Orders": [str(grpc.endpoints[0])]}), tmp_path) as web,
    ):
        state = await state_where(web, lambda state: "SERVING" in str(state))
        assert bool(state["services"][0]["instances"][0]["hint"]) == bool(expose)
        if not expose:
            with pytest.raises(rpcfw.RpcError):
                await client.stub(Broken).place()
            async with asyncio.timeout(60):
                while not (errors := (await post(web, "timeline", service="shop.Orders"))["errors"]):
                    pass
            assert [row[:4] for row in errors] == [["1.1", "place", "FAILED_PRECONDITION", 1]]


@pytest.mark.parametrize(("uptime_s", "counted"), [(1, 9), (100, 4)])
def test_each_error_since_the_start_of_the_console_is_counted_once(uptime_s, counted):
    errors = ErrorCounts(0)
    for now, count in ((2, 5), (60, 8), (60, 7), (61, 9)):
        totals = {"a/b": Totals(count, count, {}, {"UNIMPLEMENTED": count})}
        errors.add(now, Report("s", "p", now, totals, totals, {}, uptime_s))
    assert errors.take(61) == {
        (server, "a/b", "UNIMPLEMENTED", ""): Occurrences(counted, 61) for server in ("s", "")
    }


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    ("others", "query", "change", "warning"),
    [
        ({}, "", {"percent": 0}, "None"),
        ({}, "", {"version": "1.0"}, "full share"),
        ({}, "?weight=0", {"percent": 0}, "calls fall back"),
        ({}, "?weight=0", {"percent": 2}, "calls fall back"),
        ({}, "?weight=0", {"force": True}, "calls fail"),
        ({"route": {"new": {"methods": ["place"], "version": "1.1"}}}, "", {"percent": 0}, "route new still"),
        ({"by_tag": "tag"}, "", {"percent": 0}, "by_tag still"),
    ],
)
@pytest.mark.usefixtures("quick")
async def test_a_change_of_a_canary_warns_about_its_effects(tmp_path, others, query, change, warning):
    canary = {"percent": 1, "version": "1.1"}
    rules = [source(tmp_path / "a.json", {"canary": canary, **others})]
    async with served(Stable()) as old, served(Broken()) as new:
        addresses = [old.endpoint.address + query, new.endpoint.address + "?tag=new"]
        async with console_at(listing(tmp_path, {"shop.Orders": addresses}), tmp_path, rules=rules) as web:
            await state_where(
                web, lambda state: str(state).count("SERVING") == 2 and state["rules"]["listed"]
            )
            reply = await post(web, "edit", **RETRIES | {"kind": "canary"}, value=json.dumps(canary | change))
    assert warning in str(reply)


async def test_an_edit_finds_another_spelling_and_reports_a_rule_that_stays(tmp_path, quick):
    rules = [source(tmp_path / "a.json", {"retries": 1}, **{"shop.Orders.place": {"retries": 1}})]
    async with console_at(listing(tmp_path, {}), tmp_path, names=["shop.Orders"], rules=rules) as web:
        await state_where(web, lambda state: state["rules"]["listed"])
        assert not await post(
            web, "edit", **RETRIES | {"target": "shop.Orders/place"}, value="2", expected="1"
        )
        source(tmp_path / "a.json", {"retires": 1})
        assert "still applies" in await post(web, "edit", **RETRIES, value=None, expected="1")


def test_a_timeline_is_bounded_and_expires():
    timeline = Timeline()
    for now in range(3600):
        timeline.add(now, {"1.0": Rate(1)})
        timeline.add_errors((str(now), "place", "INTERNAL", "KeyError"), Occurrences(1, now))
    stored = timeline.document(0)
    assert (len(stored["points"]), len(stored["errors"])) == (180, 15 * 50 + 1)
    assert sum(row[3] for row in stored["errors"]) == 900
    assert timeline.document(4501) == {"points": [], "errors": []}


@pytest.mark.integration
async def test_a_bad_canary_is_found_and_rolled_back_with_one_click(tmp_path):
    rules, failures, successes = source(tmp_path / "rules.json", {}), [], []
    recovered = asyncio.Event()

    async def place():
        try:
            await client.stub(Stable).place()
            successes.append(None)
        except rpcfw.RpcError:
            failures.append(time.monotonic())
            successes.clear()
        (recovered.set if len(successes) >= 200 else recovered.clear)()

    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        good = [(await enter(served(Stable()))).endpoint.address for _ in range(2)]
        registry = listing(tmp_path, {"shop.Orders": good, "shop.Stock": good})
        web = await enter(console_at(registry, tmp_path, rules=[rules]))
        client = await enter(rpcfw.connect(registry, rules=TrafficRules(rules)))
        await enter(repeating(place))
        page = await enter(opened_page(tmp_path / "profile"))
        await page.open(str(web.base_url))
        await page.press("Enter", "#lock")
        await page.type("[name=token]", ADMIN)
        await page.type("[name=author]", "ada")
        await page.press("Enter")

        bad = (await enter(served(Broken()))).endpoint.address
        listing(tmp_path, {"shop.Orders": [*good, bad]})  # this registry has no versions
        await page.shows("down: no instances", '[data-key="shop.Stock"]')
        await page.press("Enter", '[data-key="shop.Orders"] a')
        await page.press("Enter", '[data-key="1.1"] button')
        await page.type("[name=percent]", "50")
        await page.until(rf"RegExp('{bad} 1.1\t[0-9.]+%\t50%').test($('.preview').innerText)")
        await page.press("Enter")
        await page.shows("Saved", "form.card")
        await page.type("[name=percent]", "75")
        await page.shows("1.1 canary 50%\tplace\tFAILED_PRECONDITION", "[aria-label=Errors]")
        assert await page.value("$$('[aria-label=Errors] tbody tr').length") == 1
        await page.until("$('[data-chart=Errors] path:last-child').getAttribute('d').includes(' 0h0')")
        await page.press("Enter", "[aria-label=Versions] th:nth-child(6) button")
        await page.shows("100%", "[aria-label=Versions] tbody tr")

        async with asyncio.timeout(60):  # the canary gets no calls while a late heartbeat makes it suspect
            while recovered.is_set():
                await asyncio.sleep(0.01)
        clicked = time.monotonic()
        await page.press("Enter", "button.bad")
        await page.shows("Rolled back", "#outcome")
        await asyncio.wait_for(recovered.wait(), 60)
        count = len(failures)
        print(f"the last error came {failures[-1] - clicked:.2f} s after the click")

        await page.press("Enter", "main .primary")
        await page.shows("has changed", "form.card [role=alert]")
        assert await page.value("$('[name=percent]').value") == "75"
        await page.focus(button := f'[data-key="{good[0]}"] button')
        for label in ("Restore", "Drain"):
            await page.press("Enter")
            await page.shows(label, button)

        await page.press("Enter", 'a[href="#/history"]')
        for text in ("ada (console)", "version 1.1 · 0%", "was version 1.1 · 50%"):
            await page.shows(text, "[aria-label=Changes] tr:nth-child(3)")
        await page.press("Enter", "tbody button")
        await page.until("$$('tbody tr').length === 5")
        assert (len(failures), page.errors) == (count, [])
        assert "force" not in (tmp_path / "rules.json").read_text()  # older clients would reject it


async def test_an_edit_goes_to_the_source_that_clients_prefer(tmp_path):
    await (store := Store()).set("retries", 1)
    rules = RuleSources([store, open_source(source(tmp_path / "a.json", {"retries": 2}))])
    await rules.edit(("shop.Stock", "retries", None), 3, ..., "ada")
    assert store.document["rpcfw"]["rules"]["services"]["shop.Stock"] == {"retries": 3}


@virtual_time
async def test_the_console_waits_for_a_file_that_may_be_half_written(tmp_path):
    (path := tmp_path / "a.toml").write_text('[rpcfw.rules.services."a.B"]\nretries = 1\n')
    rules = RuleSources([open_source(path)])
    await rules._read(str(path))
    path.write_text("# no rules\n")
    await rules._read(str(path))
    assert (rules.summary({})["listed"], rules.summary({})["problem"]) == ([], "")
