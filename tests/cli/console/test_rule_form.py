"""The form for traffic rules compares values in the spelling in which they are stored."""

import json

import pytest

from tests.cli.console.browser import opened_page
from tests.cli.console.services import ADMIN, console_at, listing
from tests.cli.console.test_incident import post, source


@pytest.fixture
async def web(tmp_path):
    rules = source(tmp_path / "rules.json", {"route": {"beta": {"version": "2"}}})
    async with console_at(listing(tmp_path, {"shop.Orders": []}), tmp_path, rules=[rules]) as client:
        yield client


async def test_a_preview_has_the_value_that_the_next_edit_expects(web):
    for kind, key, value in [
        ("route", "new", {"metadata": {"X-Lane": "Blue"}, "addresses": ["127.0.0.1:1"]}),
        ("by_tag", None, "Lane"),
        ("disabled", "127.0.0.1:1", False),
        ("force", None, False),
        ("timeout_s", None, 2),
    ]:
        rule = {"target": "shop.Orders", "kind": kind, "key": key, "value": json.dumps(value)}
        stored = (await post(web, "preview", **rule))["value"]
        for expected in ("", stored):
            edit = rule | {"expected": expected}
            reply = await web.post("Console/edit", json=edit, headers={"Authorization": f"Bearer {ADMIN}"})
            assert reply.is_success, reply.text


@pytest.mark.long
async def test_a_route_with_capitals_can_be_saved_twice(web, tmp_path):
    async with opened_page(tmp_path / "profile") as page:
        await page.open(f"{web.base_url}#/rules")
        await page.press("Enter", "#lock")
        await page.type("[name=token]", ADMIN)
        await page.press("Enter")
        await page.press("Enter", "tbody button")
        for lane in ("Blue", "Green"):
            await page.type("[name=metadata]", f"X-Lane={lane}")
            await page.press("Enter", "main .primary")
            await page.shows(f"x-lane={lane}", "tbody")
            await page.shows("Saved", "form.card")
            assert "has changed" not in await page.value("$('main form.card').innerText")
