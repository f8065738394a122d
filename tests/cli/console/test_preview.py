"""The console shows what a rule will do before it is saved."""

import collections
import contextlib
import itertools
import json
import types

import pytest

import rpcfw
from rpcfw._cli.call.inventory import SERVING, InventoryEntry
from rpcfw._cli.console.effects import new_dangers
from rpcfw._cli.console.rules import RuleSources
from rpcfw._cli.console.shares import compare_shares
from rpcfw.balancer import WeightedRandom
from rpcfw.config import TrafficRules
from rpcfw.config.rules.model import Rules
from rpcfw.registry import MemoryRegistry, Registration
from tests.cli.console.browser import opened_page
from tests.cli.console.services import ADMIN, MARKUP, console_at, listing, repeating, state_where
from tests.cli.console.test_degraded_service import row
from tests.cli.console.test_incident import Broken, Stable, post, served, source
from tests.config.rules.fleet import SERVICE, Stock, Store, Warehouse, connect, serve
from tests.config.rules.test_routing import virtual_time

pytestmark = pytest.mark.usefixtures("patient_polls")

SAVE = "main .primary"
CANARY = {"percent": 8, "version": "1.1"}
MISSING = {"version": "9", "force": True}
NEW = {"percent": 30, "labels": {"tag": "new"}}


@pytest.fixture
async def fleet(tmp_path):
    """Run two stable instances, a canary, and a console with two rule sources."""

    async def write(last, first=None):
        # A new timeout in each source shows when the console has read it.
        markers = {float(next(timeouts)) for _ in range(2)}
        source(tmp_path / "a.json", first or {}, **{"shop.Orders/place": {"timeout_s": min(markers)}})
        source(tmp_path / "b.json", {**last, "timeout_s": max(markers)})
        expected = {*map(str, markers)}
        await state_where(web, lambda state: expected <= {rule["value"] for rule in state["rules"]["listed"]})

    timeouts = itertools.count(60)
    async with served(Stable()) as one, served(Stable()) as two, served(Broken()) as new:
        addresses = [server.endpoint.address for server in (one, two, new)]
        tag = MARKUP.replace("=", "%3D")
        urls = [
            f"{addresses[0]}?zone=eu-central-1a",
            f"{addresses[1]}?weight=300",
            f"{addresses[2]}?lane={tag}",
        ]
        registry = listing(tmp_path, {"shop.Orders": urls})
        rules = [source(tmp_path / name, {}) for name in ("a.json", "b.json")]
        async with console_at(registry, tmp_path, rules=rules) as web:
            await state_where(web, lambda state: str(state).count("SERVING") == 3)
            yield types.SimpleNamespace(web=web, addresses=addresses, write=write)


@pytest.fixture
async def page(fleet, tmp_path):
    async with opened_page(tmp_path / "profile") as page:
        await page.resize(1280, 900)
        await page.open(f"{fleet.web.base_url}#token={ADMIN}")
        await page.shows("Lock", "#lock")
        await page.press("Enter", "td a")
        await page.shows("Set a rule")
        yield page
        await page.value("0")
        assert page.errors == []


async def fill(page, kind, **fields):
    await page.value(f"$('[name=kind]').value = '{kind}'; $('[name=kind]').onchange()")
    for name, text in fields.items():
        await page.type(f"[name={name}]", text)


async def shows_shares(page, calls, expected):
    """Wait until the table of the preview for some calls has these shares, before and after, by address."""
    await page.until(f"""
        const table = $$('.preview table').find((one) => one.caption.textContent === {json.dumps(calls)});
        const rows = [...table.tBodies[0].rows].map(({{ cells }}) =>
            [cells[0].firstChild.textContent, cells[1].textContent, cells[2].textContent].join(' '));
        rows.sort().join() === {json.dumps(",".join(sorted(f"{name} {shares}" for name, shares in expected.items())))}
    """)


async def changes(fleet):
    """Return the kind and value of the changes that the console has made, oldest first."""
    history = await post(fleet.web, "history")
    return [(each["kind"], each["value"]) for each in reversed(history) if each["author"] == "console"]


@pytest.mark.integration
async def test_the_preview_shows_the_shares_with_all_rules_in_effect(fleet, page):
    one, two, new = fleet.addresses
    await fill(page, "canary", percent="10", version="1.1")
    await shows_shares(page, "All calls", {one: "20% 22.5%", two: "60% 67.5%", new: "20% 10%"})
    await page.type("[name=percent]", "80")
    await shows_shares(page, "All calls", {one: "20% 5%", two: "60% 15%", new: "20% 80%"})

    await fleet.write({}, first={"disabled": {two: True}})
    await shows_shares(page, "All calls", {one: "50% 20%", two: "0% 0%", new: "50% 80%"})

    await fill(page, "route", key="beta", metadata=f"user={MARKUP}", version="1.1")
    await shows_shares(page, f"Calls with user={MARKUP}", {one: "50% 0%", new: "50% 100%"})
    await shows_shares(page, "Calls without a route or tag", {one: "50% 50%", two: "0% 0%", new: "50% 50%"})
    await fill(page, "by_tag", value="lane")
    await shows_shares(page, f"Calls with lane={MARKUP}", {one: "50% 0%", new: "50% 100%"})
    assert await page.value("$$('main img').length") == 0

    await fill(page, "retries", value="2")
    await page.until("!$('.preview table')")
    assert await changes(fleet) == []


@pytest.mark.integration
async def test_saving_asks_like_draining_if_no_instance_would_be_left(fleet, page):
    one, two, new = fleet.addresses
    await fleet.write({"canary": {**CANARY, "force": True}, "disabled": {two: True}})
    await page.shows("Restore", row(two))
    await page.press("Enter", f"{row(one)} button")
    question = await page.until("$('#confirm[open] .notice').textContent")
    await page.press("Enter")

    await fill(page, "weight", key=one, value="0")
    await shows_shares(
        page, "All calls", {"Calls that fail": "0% 92%", one: "92% 0%", two: "0% 0%", new: "8% 8%"}
    )
    await page.shows("so calls fail", ".preview")
    await page.press("Enter", SAVE)
    assert await page.until("$('#confirm[open] .notice').textContent") == question
    await page.press("Enter")
    await page.until(f"!$('#confirm').open && !$('{SAVE}').ariaBusy")
    assert await changes(fleet) == []

    await page.press("Enter", SAVE)
    await page.press("Enter", "#confirm[open] button.bad")
    await page.shows("Saved, but", "form.card")
    assert await changes(fleet) == [("weight", 0)]


@pytest.mark.integration
async def test_a_double_click_saves_once(fleet, page):
    async def click(count):
        x, y = await page.until(f"reach('{SAVE}', 0.5)")
        for kind in ("mousePressed", "mouseReleased"):
            await page.send("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=count)

    await page.value("""
        const original = fetch;
        window.edits = 0;
        window.fetch = (url, options) => ((edits += url.endsWith('/edit')), original(url, options));
    """)
    await fill(page, "retries", value="2")
    await page.until("!$('.preview').hidden")
    await click(1)
    await page.shows("Saved", "form.card")
    await click(2)  # on a fast link, the second click comes after the reply
    await page.until(f"!$('{SAVE}').ariaBusy")
    assert await page.value("edits") == 1

    await page.type("[name=value]", "3")
    await page.value(f"$('{SAVE}').click(); $('{SAVE}').click()")
    await page.shows("Saved", "form.card")
    assert await page.value("[edits, $('form.card [role=alert]').textContent]") == [2, ""]
    assert await changes(fleet) == [("retries", 2), ("retries", 3)]


@pytest.mark.integration
async def test_an_instance_with_weight_0_can_be_restored(fleet, page):
    one, two, new = fleet.addresses
    await fleet.write({"weight": {one: 0, new: 5}, "disabled": {two: True}}, first={"weight": {two: 0}})
    for address in (one, two):
        await page.shows("Restore", row(address))
        await page.press("Enter", f"{row(address)} button")
        await page.shows("Drain", f"{row(address)} button")
        await page.shows("serving", row(address))
    await page.shows("Drain", f"{row(new)} button")
    # The rule of an earlier source is overridden with the registered weight.
    assert await changes(fleet) == [("weight", None), ("weight", 300), ("disabled", None)]


@pytest.mark.integration
async def test_no_button_covers_a_figure_or_needs_scrolling(fleet, page):
    await fleet.write({"canary": CANARY})
    await post(fleet.web, "edit", target="shop.Orders", kind="weight", key=fleet.addresses[0], value="0")
    await fill(page, "canary", percent="25", version="1.1")
    async with rpcfw.connect(fleet.addresses[1]) as client, repeating(client.stub(Stable).place):
        await page.shows(" ms", row(fleet.addresses[1]))
        for view, awaited in (
            ("service/shop.Orders/", ".preview table"),
            ("history", "[aria-label=Changes]"),
        ):
            await page.value(f"location.hash = '#/{view}'")
            await page.until(f"Boolean($('{awaited}'))")
            for width in (800, 360, 720, 1024, 1280):
                await page.resize(width, 900)
                faults = await page.value("""
                    const overlap = (a, b) =>
                        a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
                    const box = (node) => node.getBoundingClientRect();
                    $$('td button').flatMap((button) => [
                        ...$$('td').filter((cell) => !cell.contains(button) && overlap(box(cell), box(button))),
                        ...(box(button).right > box(button.closest('.card')).right ? [button] : []),
                    ]).map((node) => node.outerHTML)
                """)
                assert faults == [], (view, width)


@pytest.mark.integration
async def test_an_invalid_rule_is_rejected_without_a_question(fleet, page):
    await fleet.write({"weight": dict.fromkeys(fleet.addresses, 0)})
    await page.shows("0 of 3 serving")
    await fill(page, "weight", key=fleet.addresses[0], value="-1")
    await page.shows("greater than or equal to 0", ".preview")
    await page.press("Enter", SAVE)
    await page.shows("greater than or equal to 0", "form.card [role=alert]")
    assert await changes(fleet) == []


@pytest.mark.parametrize(
    ("rules", "kind", "key", "value", "danger"),
    [
        ({"canary": NEW}, "canary", None, {**NEW, "percent": 100}, None),
        ({"canary": {**NEW, "percent": 0}}, "canary", None, NEW, None),
        ({"canary": {**NEW, "percent": 0}}, "route", "beta", {"labels": {"tag": "new"}}, None),
        ({}, "canary", None, {"percent": 5, "version": "9"}, None),
        ({}, "weight", "mem://a", 0, None),
        ({"canary": {"percent": 5, **MISSING}}, "retries", None, 1, None),
        ({"canary": {"percent": 5, **MISSING}}, "canary", None, {"percent": 1, **MISSING}, None),
        ({"canary": {"percent": 5, **MISSING}}, "canary", None, {"percent": 50, **MISSING}, "would fail"),
        ({}, "route", "beta", {"metadata": {"user": "ada"}, **MISSING}, "would fail"),
        ({"canary": {"percent": 5, "version": "9"}}, "force", None, True, "would fail"),
        ({"canary": NEW, "weight": {"mem://a": 5}}, "weight", "mem://a", 0, "more than its 30%"),
        ({"weight": {"mem://b": 0}}, "weight", "mem://a", 0, "fall back to drained"),
    ],
)
@virtual_time
async def test_saving_asks_only_if_a_rule_leaves_no_instance(rules, kind, key, value, danger):
    store = Store()
    store.document = {"rpcfw": {"rules": {"services": {SERVICE: rules}}}}
    sources = RuleSources([store])
    await sources._read(store.name)
    after = sources.after((SERVICE, kind, key), value)
    entries = [InventoryEntry(each, SERVING) for each in registrations("a", "b?tag=new")]
    found = new_dangers(SERVICE, sources.combined.rules, after, entries, is_from_form=True)
    assert danger in "".join(found) if danger else found == []


def registrations(*urls):
    """Return a registration for each name. The server "standby" has a worse priority than the others."""
    return [
        Registration(SERVICE, rpcfw.Endpoint.parse(f"mem://{url}"), priority=int(url.startswith("standby")))
        for url in urls
    ]


def shares_of(listed, rules):
    entries = [InventoryEntry(each, SERVING) for each in listed]
    return compare_shares(SERVICE, Rules(), Rules(services={SERVICE: rules}), entries, {})


@pytest.mark.slow_cases
@pytest.mark.parametrize(
    "rules",
    [
        {"canary": NEW, "weight": {"mem://a": 50}},
        {},
        {"canary": {**NEW, "force": True}, "weight": {f"mem://{name}": 0 for name in ("a", "b", "standby")}},
        {"canary": {**NEW, "percent": 0}, "disabled": {"mem://a": True}},
        {"canary": {**NEW, "labels": {"tag": "none"}}},
        {"canary": {"percent": 30, "addresses": ["mem://standby"]}},
        {"weight": {f"mem://{name}": 0 for name in ("a", "b", "c", "idle", "standby")}},
        {"weight": {f"mem://{name}": 0 for name in "abc"}},
        {"weight": {"mem://idle": 200}},
        {"balancer": "round_robin"},
        {"balancer": "round_robin", "weight": {"mem://c": 500}},
        {"balancer": "round_robin", "weight": {"mem://c": 500}, "canary": NEW},
        {"by_tag": "tag"},
        {"route": {"all": {"addresses": ["mem://a", "mem://c"]}}, "canary": NEW},
    ],
)
@virtual_time
async def test_the_shares_are_those_of_real_calls(rules):
    listed = registrations("a", "b?weight=300", "c?tag=new", "idle?weight=0", "standby")
    store, counts, calls = Store(), collections.Counter(), 2000
    store.document = {"rpcfw": {"rules": {"services": {SERVICE: rules}}}}
    async with contextlib.AsyncExitStack() as stack:
        registry = MemoryRegistry()
        stack.push_async_callback(registry.close)
        for each in listed:
            address = each.endpoint.address
            await stack.enter_async_context(registry.register(each))
            await stack.enter_async_context(serve(Warehouse(address), listen=address))
        client = connect(registry, rules=TrafficRules(store), balancer=WeightedRandom())
        stub = (await stack.enter_async_context(client)).stub(Stock)
        for _ in range(calls):
            try:
                counts[await stub.take()] += 1
            except rpcfw.RpcError:
                counts[None] += 1
    *_, ordinary = shares_of(listed, rules)
    shown = {each.address: each.after for each in ordinary.rows if each.after}
    assert shown == pytest.approx({address: count / calls for address, count in counts.items()}, abs=0.06)


def test_a_large_preview_lists_the_largest_changes():
    listed = registrations(*(f"{number}?tag={number // 2}" for number in range(100)))
    (table,) = shares_of(listed, {"weight": {"mem://77": 0}})
    assert "mem://77" in [each.address for each in table.rows]
    assert (len(table.rows), table.omitted) == (20, 80)
    assert len(shares_of(listed, {"by_tag": "tag"})) == 6


def test_an_instance_without_measured_calls_is_estimated_by_its_weight():
    entries = [InventoryEntry(each, SERVING) for each in registrations("slow", "restored")]
    [table] = compare_shares(SERVICE, Rules(), Rules(), entries, {"mem://slow": 50.0, "mem://restored": 0.0})
    assert {(row.address, row.before, row.after) for row in table.rows} == {
        ("mem://slow", 1.0, 0.5),
        ("mem://restored", 0.0, 0.5),
    }
