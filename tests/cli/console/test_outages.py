"""The console asks before it causes an outage, does not hide one, and only shows messages that are true."""

import asyncio
import collections
import contextlib
import json
import types

import pytest

import rpcfw
from rpcfw._cli.console.rules import RuleSources
from rpcfw.config import TrafficRules
from tests.cli.console.browser import opened_page
from tests.cli.console.services import ADMIN, MARKUP, console_at, listing, repeating
from tests.cli.console.test_degraded_service import row
from tests.cli.console.test_incident import Stable, post, served, source
from tests.cli.console.test_preview import SAVE, changes, fill, shows_shares

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("patient_polls")]

CANARY = {"percent": 50, "version": "1.1"}
MISSING = {"version": "9", "force": True}
CANARY_ROW = '[data-key="shop.Orders canary"]'
STATUS = "form.card [role=status]"
ALERT = "form.card [role=alert]"


@rpcfw.service("shop.Orders", version="1.1")
class New:
    async def place(self) -> None: ...


@pytest.fixture
async def fleet(tmp_path):
    """Run three stable instances, a canary and a console."""
    path = tmp_path / "rules.json"
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        stable = [(await enter(served(Stable()))).endpoint.address for _ in range(3)]
        new = (await enter(served(New()))).endpoint.address
        registry = listing(tmp_path, {"shop.Orders": [*stable, new]})
        web = await enter(console_at(registry, tmp_path, rules=[source(path, {})]))
        yield types.SimpleNamespace(
            web=web,
            stable=stable,
            new=new,
            write=lambda rules: source(path, rules),
            register=lambda addresses: listing(tmp_path, {"shop.Orders": addresses}),
            connect=lambda: rpcfw.connect(registry, rules=TrafficRules(path)),
        )


@pytest.fixture
async def page(fleet, tmp_path):
    async with opened_page(tmp_path / "profile") as page:
        await page.resize(1280, 900)
        await page.open(f"{fleet.web.base_url}#token={ADMIN}")
        await page.shows("Lock", "#lock")
        await page.press("Enter", "td a")
        await page.shows("4 of 4 serving", ".health .good")
        yield page
        await page.value("0")
        assert page.errors == []


@pytest.fixture
def may_save(monkeypatch):
    """Hold the console's edits until the returned event is set."""
    event, edit = asyncio.Event(), RuleSources.edit

    async def held(*args):
        await event.wait()
        return await edit(*args)

    monkeypatch.setattr(RuleSources, "edit", held)
    return event


async def reads(page, selector, text):
    await page.until(f"$({selector!r}).textContent === {json.dumps(text)}")


async def has_focus(page, selector):
    await page.until(f"document.activeElement.matches({selector!r})")


@pytest.mark.parametrize(
    ("force", "danger", "warning"),
    [(True, "calls would fail", "so calls fail"), (False, "that was rolled back", "so calls fall back")],
)
async def test_rolling_back_asks_like_saving_if_no_instance_would_be_left(
    fleet, page, force, danger, warning
):
    drained = dict.fromkeys(fleet.stable, True)
    fleet.write({"canary": {**CANARY, "percent": 100, "force": force}, "disabled": drained})
    await page.press("Enter", f"{CANARY_ROW} button:nth-child(2)")
    await page.type("[name=percent]", "0")
    await page.press("Enter", SAVE)
    question = await page.until("$('#confirm[open] .notice').textContent")
    assert danger in question
    await page.press("Enter")
    await page.until(f"!$('{SAVE}').ariaBusy")
    await reads(page, STATUS, "")

    for button in (".health button", f"{CANARY_ROW} button.bad"):
        await page.press("Enter", button)
        assert await page.until("$('#confirm[open] .notice').textContent") == question
        await page.press("Enter")
        await has_focus(page, button)
    assert await changes(fleet) == []

    await page.press("Enter", ".health button")
    await page.press("Enter", "#confirm[open] button.bad")
    await page.shows(warning, "#outcome")
    await post(fleet.web, "edit", target="shop.Orders", kind="disabled", key=fleet.stable[0], value=None)
    await reads(page, "#outcome", "Rolled back shop.Orders canary")


async def test_the_preview_starts_from_the_measured_shares(fleet, page):
    slow, second, third = fleet.stable
    await fill(page, "weight", key=slow, value="50")
    await reads(page, ".preview th.number", "Before (estimated)")

    async def place():  # the shares of a balancer that avoids a slow instance
        for stub, count in zip(stubs, (1, 13, 13, 13), strict=True):
            for _ in range(count):
                await stub.place()

    async def shows_about(calls, before, after):
        await page.until(f"""
            const table = $$('.preview table').find((one) => one.caption.textContent === {calls!r});
            const {{ cells }} = [...table.tBodies[0].rows].find((one) => one.textContent.startsWith('{slow} '));
            const isAbout = (cell, share) =>
                share === null ? !cell : Math.abs(parseFloat(cell.textContent) - share) < 1;
            isAbout(cells[1], {before}) && isAbout(cells[2], {json.dumps(after)})
        """)

    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        stubs = [(await enter(rpcfw.connect(each))).stub(Stable) for each in (slow, second, third, fleet.new)]
        await enter(repeating(place))
        await shows_about("All calls", 2.5, 14.3)
        await reads(page, ".preview th.number", "Before (measured)")
        await page.shows("from the default (power_of_two) to weighted_random", ".preview")

        # The balancer stays, so it keeps avoiding the instance.
        await fill(page, "weight", key=second, value="0")
        await shows_about("All calls", 2.5, 3.7)
        assert "balancer" not in await page.value("$('.preview').textContent")

        # Statistics do not separate the calls of a route from the others.
        fleet.write({"route": {"beta": {"metadata": {"user": "ada"}, "version": "1.1"}}})
        await shows_about("Calls without a route or tag", 25, 33.3)
        await shows_about("All calls", 2.5, None)


async def test_the_form_says_when_a_rule_changes_the_balancer(fleet, page):
    one, two, three = fleet.stable
    for rules, change in (
        ({"balancer": "round_robin"}, "from round_robin to weighted_random"),
        ({"balancer": "least_in_flight"}, None),
        ({"weight": {"tcp://127.0.0.1:1": 5}}, "to weighted_random"),
        ({"weight": {two: 100}}, None),
    ):
        fleet.write(rules)
        await fill(page, "weight", key=one, value="200")
        await shows_shares(
            page, "All calls", {one: "25% 40%", **dict.fromkeys([two, three, fleet.new], "25% 20%")}
        )
        if change:
            await page.shows(change, ".preview")
        else:
            await page.until("!$('.preview').textContent.includes('balancer')")
    await fill(page, "balancer")
    await page.value("$('[name=value]').value = 'least_loaded'; $('.fields').oninput()")
    await page.shows("from weighted_random to least_loaded", ".preview")


async def test_a_service_whose_rules_fail_calls_is_not_green(fleet, page):
    fleet.write({"canary": {"percent": 50, **MISSING}})
    outcomes = collections.Counter()
    async with fleet.connect() as client:
        for _ in range(60):
            (outcome,) = await asyncio.gather(client.stub(Stable).place(), return_exceptions=True)
            outcomes[type(outcome)] += 1
    assert len(outcomes) == 2
    await page.shows("4 of 4 serving · rules fail calls", ".health .bad")
    await page.shows("matches nothing", CANARY_ROW)
    await page.shows("so calls fail", CANARY_ROW)
    await page.value("location.hash = '#/'")
    await page.shows("1 of 1 degraded", ".tiles .bad")

    for rules, tone in (
        ({"canary": {"percent": 50, "version": "9"}}, "good"),
        ({"canary": {"percent": 5, **MISSING}}, "warn"),
        ({"canary": {"percent": 0, **MISSING}}, "good"),
        ({"route": {"beta": {"metadata": {"user": "ada"}, **MISSING}}}, "warn"),
        ({"canary": {**CANARY, "force": True}}, "good"),
        ({"canary": {"percent": 50, "version": "9"}, "force": True}, "bad"),
    ):
        fleet.write(rules)
        await page.shows("4 of 4 serving", f'[data-key="shop.Orders"] .badge.{tone}')


async def test_saving_shows_progress_and_saved_only_beside_the_saved_value(fleet, page, may_save):
    await fill(page, "retries", value="2")
    await page.press("Enter", SAVE)
    await reads(page, STATUS, "Saving…")
    await page.type("[name=value]", "3")
    await reads(page, STATUS, "Saving…")
    may_save.set()
    await reads(page, "#outcome", "Set shop.Orders retries to 2")
    assert await page.value(f"$('{STATUS}').textContent") == ""

    await page.press("Enter", SAVE)
    await reads(page, STATUS, "Saved")
    await reads(page, "#outcome", "")
    assert await changes(fleet) == [("retries", 2), ("retries", 3)]
    fleet.write({"retries": 1})
    await page.shows("It is now: 1", "form.card")
    await reads(page, STATUS, "")


async def test_a_message_goes_away_once_it_is_no_longer_true(fleet, page):
    await fill(page, "canary", percent="101", labels=f"lane={MARKUP}")
    await page.press("Enter", SAVE)
    await page.shows("100", ALERT)
    await page.type("[name=percent]", "10")
    await reads(page, ALERT, "")

    await page.press("Enter", SAVE)
    await page.shows(f"Saved, but it matches nothing: no instance has the label lane={MARKUP}", STATUS)
    assert await page.value("$$('main img').length") == 0
    fleet.register([*fleet.stable, f"{fleet.new}?lane={MARKUP.replace('=', '%3D')}"])
    await reads(page, STATUS, "Saved")

    await page.press("Enter", f"{CANARY_ROW} button:last-child")
    await page.press("Enter", "#confirm[open] button.bad")
    await page.shows(f"unless you drain {fleet.new}", "#outcome")
    await reads(page, STATUS, "")
    fleet.write({"disabled": {fleet.new: True}})
    await reads(page, "#outcome", "Removed shop.Orders canary")

    await page.shows("Restore", row(fleet.new))
    await page.press("Enter", f"{row(fleet.new)} button")
    await reads(page, "#outcome", f"Restored {fleet.new}")
    fleet.write({"disabled": {fleet.new: True}})
    await reads(page, "#outcome", "")


async def test_an_error_about_the_token_goes_away_after_unlocking(fleet, page):
    await page.value("sessionStorage.token = 'revoked'; location.reload()")
    await page.until("performance.getEntriesByType('navigation')[0].type === 'reload'")
    await page.press("Enter", f"{row(fleet.new)} button")
    await page.shows("Drain failed: the token is missing or wrong", "#outcome")
    await fill(page, "retries", value="2")
    await page.press("Enter", SAVE)
    await page.shows("the token is missing or wrong", ALERT)
    await page.press("Enter", "#lock")
    await page.press("Enter", "#lock")
    await page.type("[name=token]", ADMIN)
    await page.press("Enter")
    await reads(page, "#outcome", "")
    await reads(page, ALERT, "")


async def test_instances_are_sorted_by_the_weight_in_effect(fleet, page):
    one, two, three = fleet.stable
    fleet.register([f"{one}?weight=300", f"{two}?weight=200", three, f"{fleet.new}?weight=50"])
    fleet.write({"weight": {one: 0, fleet.new: 1000}})
    await page.press("Enter", "[aria-label=Instances] th:nth-child(5) button")
    order = ",".join([fleet.new, two, three, one])
    await page.until(
        f"$$('[aria-label=Instances] tbody tr').map((row) => row.dataset.key).join() === '{order}'"
    )
    await page.shows("1,000\nregistered: 50", row(fleet.new))


async def test_the_filter_of_the_history_searches_the_change(fleet, page):
    for percent in (15, 25, 35):
        value = json.dumps({**CANARY, "percent": percent})
        await post(fleet.web, "edit", target="shop.Orders", kind="canary", key=None, value=value)
    await page.value("location.hash = '#/history'")
    for text, count in (("version 1.1", 3), ("25%", 2), ("35%", 1), ("canary", 3)):
        await page.type("[aria-label='Filter changes']", text)
        await page.until(f"$$('tbody tr').length === {count}")


async def test_the_focus_stays_nearby_when_its_button_disappears(fleet, page):
    for button, place in ((".health button", ".health"), (f"{CANARY_ROW} button.bad", CANARY_ROW)):
        fleet.write({"canary": CANARY})
        await page.press("Enter", button)
        await page.shows("canary, rolled back", ".health")
        await has_focus(page, place)
    await page.press("Tab")
    assert await page.value("document.activeElement.textContent") == "Edit"

    await page.press("Enter", f"{CANARY_ROW} button:last-child")
    await page.press("Enter", "#confirm[open] button.bad")
    await page.shows("There are no rules")
    await has_focus(page, "section")
    assert await page.value("document.activeElement.querySelector('h2').textContent") == "Rules in effect"


async def test_the_focus_stays_on_the_button_that_turns_to_the_first_or_last_page(fleet, page):
    fleet.write({"route": {f"route{number}": {"version": "1.0"} for number in range(51)}})
    for position, label, rows in ((2, "Next", 1), (1, "Previous", 50)):
        await page.press("Enter", f"section .stack > .row button:nth-child({position})")
        await page.press("Enter")  # there is no further page
        assert await page.value("$$('[aria-label=\"Rules in effect\"] tbody tr').length") == rows
        assert (
            await page.value(
                "document.activeElement.matches(':enabled') && document.activeElement.textContent"
            )
            == label
        )
        await page.until("""
            const { x, y, width, height } = document.activeElement.getBoundingClientRect();
            document.elementFromPoint(x + width / 2, y + height / 2) === document.activeElement
        """)
