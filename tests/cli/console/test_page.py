"""The console's page in headless Chromium. Controls are operated with the keyboard."""

import asyncio
import json
import tempfile

import pytest

import rpcfw
from examples.search.cluster import SharedOptions, running, start_all
from examples.search.discovery import OWN, meeting_place
from examples.search.web_console import keep_calling, web_console
from rpcfw.telemetry import Statistics
from tests.cli.console.browser import opened_page
from tests.cli.console.services import ADMIN, MARKUP, STATISTICS, Stock, console_at, listing

pytestmark = pytest.mark.integration


@pytest.fixture
async def page(tmp_path):
    async with opened_page(tmp_path / "profile") as page:
        yield page
        await page.value("0")
        assert page.errors == []


@pytest.fixture
def sockets():
    with tempfile.TemporaryDirectory() as folder:  # tmp_path can be too long for a Unix socket
        yield folder


def calls_at(server):
    """Return an expression for the calls per second of a server."""
    return f"parseFloat($('tr[data-key={json.dumps(server.address)}]').cells[5].innerText)"


async def load_module(page, name):
    """Make one of the page's modules available as `module`."""
    await page.value(f"""
        window.module = null;
        import(new URL("{name}", $("script[src]").src)).then((loaded) => (window.module = loaded));
    """)
    await page.until("Boolean(module)")


async def check_error_thresholds(page):
    await load_module(page, "health.js")
    for errors, tone in ((9, "good"), (10, "warn"), (99, "warn"), (100, "bad")):
        service = {
            "instances": [{"status": "serving"}],
            "gone": [],
            "rate": {"calls": 1000, "errors": errors},
        }
        assert await page.value(f"module.healthOf({json.dumps(service)}).tone") == tone


async def check_colors_during_many_releases(page):
    await load_module(page, "charts.js")
    await page.value("[window.panel, window.update] = module.chartsPanel()")
    points = []
    for canary in "bcdefghijklmn":
        points.append([0, {"a": {"calls": 1}, canary: {"calls": 1}}])
        await page.value(f"update({{}}, {json.dumps(points)}, [])")
        stable_color, canary_color = [
            await page.value(f"panel.querySelector('[data-version={version}]').classList[0]")
            for version in ("a", canary)
        ]
        assert stable_color == "line0"
        assert canary_color in {f"line{number}" for number in range(1, 6)}


async def test_the_demo_is_shown_called_and_steered(page, tmp_path):
    async with (
        meeting_place(OWN) as found,
        web_console(found.url, tmp_path) as web,
        running(
            {"a": 100, "b": 100}, SharedOptions(found.url, tmp_path / "index", 5, web.statistics_token_file)
        ) as (a, b),
        asyncio.TaskGroup() as tasks,
    ):
        await start_all([a, b])
        calling = tasks.create_task(keep_calling(found.url, web.rules_file))
        await page.open(await web.url())
        await page.shows("2 of 2 serving")
        assert "token" not in await page.value("location.href")
        await page.press("Enter", "td a")
        await page.until(f"{calls_at(a)} > 0 && {calls_at(b)} > 0")

        b.kill()
        await b.gone()
        await page.shows("unreachable", f'tr[data-key="{b.address}"]')
        await start_all([b])
        await page.shows("serving", f'tr[data-key="{b.address}"]')

        await page.press("Enter", "main nav a:last-child")
        await page.shows("Full-text search over source code.")
        await page.type("[data-method=count] input", "import")
        await page.press("Enter")
        await page.shows('"occurrences"', "[data-method=count] form")
        await page.type("[data-method=find] input", "import")
        await page.press("Tab")
        await page.send("Input.insertText", text="3")
        await page.press("Enter")
        await page.shows("items: 3", "[data-method=find] form")

        await page.press("Enter", 'a[href="#/graph"]')
        await page.until("$('.graph').textContent.includes('Unidentified callers')")

        await page.press("Enter", 'a[href="#/rules"]')
        await page.type("[name=service]", "search.Search")
        await page.type("[name=percent]", "101")
        await page.type("[name=labels]", "node=b")
        await page.press("Enter", "main .primary")
        await page.shows("100", "main [role=alert]")
        await page.type("[name=percent]", "100")
        await page.press("Enter", "main .primary")
        await page.shows("canary", "tbody")
        await page.value("location.hash = '#/service/search.Search/'")
        await page.until(f"{calls_at(a)} === 0 && {calls_at(b)} > 0")
        calling.cancel()

        await check_error_thresholds(page)
        await check_colors_during_many_releases(page)


async def test_markup_is_text_and_values_survive_the_form(page, tmp_path):
    stock = Stock()
    async with rpcfw.serve(stock) as server:
        address = f"{server.endpoint.address}?zone={MARKUP.replace('=', '%3D')}"
        async with console_at(
            listing(tmp_path, {"shop.Stock": [address], MARKUP: [address]}), tmp_path
        ) as web:
            await page.open(str(web.base_url))
            await page.shows("Statistics are off")
            await page.press("Enter", "td a")
            await page.shows(MARKUP, "h1")
            await page.shows(f"zone={MARKUP}")
            await page.value("location.hash = '#/service/shop.Stock/methods'")
            await page.shows("Return <script>alert(1)</script> the arguments.")
            assert await page.value("$$('main .primary').map((button) => button.disabled)") == [True] * 5

            await page.press("Enter", "#lock")
            await page.type("dialog input", "wrong")
            await page.press("Enter")
            await page.shows("the token is missing or wrong", "dialog")
            await page.type("dialog input", ADMIN)
            await page.press("Enter")
            await page.type("[data-method=echo] input", "1694620889412087811")
            await page.press("Enter")
            await page.shows("1694620889412087811", "[data-method=echo] form pre")
            await page.press("Enter", "[data-method=forever] .primary")
            await page.shows(MARKUP, "[data-method=forever] form pre")
            assert await page.value("$$('main img, main script, main b').length") == 0
            await page.press("Enter", "[data-method=forever] [type=button]")
            await asyncio.wait_for(stock.cancelled.wait(), 60)
        await page.shows("The connection to the console was lost")


async def test_a_token_with_punctuation_unlocks_the_page_from_its_url(page, tmp_path):
    token = f'{ADMIN}+/=%41"<>`'
    async with console_at(listing(tmp_path, {}), tmp_path, admin=token) as web:
        await page.open(f"{web.base_url}#token={token}")
        await page.until("sessionStorage.token || $('dialog').open")
        assert await page.value("sessionStorage.token") == token


@pytest.mark.long_cases
@pytest.mark.parametrize("count", [120, 1000])
async def test_instances_can_be_paged_and_filtered_while_the_page_updates(page, tmp_path, sockets, count):
    paths = [f"unix://{sockets}/{number}" for number in range(count)]
    served, missing = paths[::10], sorted(set(paths) - set(paths[::10]))
    async with (
        rpcfw.serve(Stock(), listen=served, observers=[Statistics(STATISTICS)]),
        console_at(listing(tmp_path, {"shop.Stock": served + missing}), tmp_path) as web,
    ):
        await page.open(f"{web.base_url}#/service/shop.Stock/")
        await page.shows(f"{len(served)} of {count:,}")
        await page.press("Enter", "main .row button:nth-child(2)")
        await page.shows(f"51–100 of {count:,}")  # noqa: RUF001  # a range
        await page.type("[aria-label='Filter instances']", paths[-1])
        await page.until("$$('[aria-label=Instances] tbody tr').length === 1")
        await page.value("getSelection().selectAllChildren($('td code'))")
        listing(tmp_path, {"shop.Stock": served[1:] + missing})
        await page.shows(f"{len(served) - 1} of {count - 1}")
        assert (
            await page.value("[String(getSelection()), $('[aria-label$=instances]').value]")
            == [paths[-1]] * 2
        )
