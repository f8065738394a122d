"""The console's back end: access control, the form, statistics and the call graph."""

import asyncio
import contextlib
import json
import socket

import pytest

import rpcfw
from rpcfw._cli.console.rates import Window
from rpcfw._cli.output import CommandError
from rpcfw.telemetry import Statistics
from rpcfw.telemetry.statistics import BOUNDS_S, Report, Totals
from tests.cli.console.services import (
    ADMIN,
    STATISTICS,
    Orders,
    Stock,
    console_at,
    listing,
    repeating,
    state_where,
)

pytestmark = pytest.mark.scenarios

UNLOCKED = {"Authorization": f"Bearer {ADMIN}"}
RULE = {"target": "shop.Stock", "kind": "retries", "key": None, "value": "2"}
CALL = {"service": "shop.Stock", "method": "echo", "form": {"number": "1"}}


@pytest.fixture
async def registry(tmp_path):
    async with rpcfw.serve(Stock()) as server:
        yield listing(tmp_path, {"shop.Stock": [server.endpoint.address]})


@pytest.fixture
async def web(registry, tmp_path):
    (tmp_path / "rules.json").write_text("{}")
    async with console_at(registry, tmp_path, rules=[str(tmp_path / "rules.json")]) as web:
        await state_where(web, bool)
        yield web


async def call(web, method, address="", **form):
    """Return the first result of a call, or its error message."""
    body = {"service": "shop.Stock", "method": method, "form": form, "address": address}
    reply = json.loads((await web.post("Console/call", json=body, headers=UNLOCKED)).text)
    return json.loads(reply["result"]) if "result" in reply else reply.get("error", reply)["message"]


async def test_without_a_token_the_console_is_read_only(registry, tmp_path):
    async with console_at(registry, tmp_path, admin="") as web:
        assert not (await state_where(web, bool))["writable"]
        assert (await web.post("Console/describe", json={"service": "shop.Stock"})).status_code == 200
        for method, body in (("call", CALL), ("edit", RULE), ("undo", {"source": "a", "id": 1})):
            assert "read-only" in (await web.post(f"Console/{method}", json=body, headers=UNLOCKED)).text


async def test_other_sites_and_users_without_the_token_are_rejected(web, tmp_path):
    for method, body in (("call", CALL), ("edit", RULE), ("undo", {"source": "a", "id": 1})):
        for headers in ({}, {"Authorization": f"Bearer {STATISTICS}"}):
            assert "UNAUTHENTICATED" in (await web.post(f"Console/{method}", json=body, headers=headers)).text
    preflight = {"Origin": "http://other.example", "Access-Control-Request-Method": "POST"}
    assert (await web.options("Console/edit", headers=preflight)).status_code == 403
    for path in ("", "events"):
        assert (await web.get(path, headers={"Host": "other.example"})).status_code == 403
    assert "default-src 'none'" in (await web.get("")).headers["content-security-policy"]
    assert (tmp_path / "rules.json").read_text() == "{}"


async def test_only_listed_instances_are_called(web):
    async with rpcfw.serve(Stock()) as unlisted:
        assert "lists no instance" in await call(web, "echo", unlisted.endpoint.address, number="1")
        assert unlisted.connections == 0


async def test_the_form_keeps_values_exact_and_explains_errors(web, tmp_path):
    assert await call(web, "echo", number=str(2**63 - 1), text="007") == [2**63 - 1, "007", None]
    assert await call(web, "echo", number="1", text="") == [1, "default", None]
    tree = {"id": 2**53 + 1, "children": []}
    assert await call(web, "tree", tree=json.dumps(tree)) == tree
    assert await call(web, "add", numbers=f"{2**53}\r\n\n1\n") == 2**53 + 1
    assert await call(web, "take", sku="tea") == 'Missing: sku="tea"'
    assert await call(web, "take", sku="") == "INTERNAL: broken"
    assert "number" in await call(web, "echo", number="many")
    assert "one JSON value per line" in await call(web, "add", numbers="one")
    (tmp_path / "tree.json").write_text(json.dumps(tree))
    assert "INVALID_ARGUMENT" in await call(web, "tree", tree=f"@{tmp_path}/tree.json")  # reads no file
    assert await call(web, "echo", number="1", data="@a") == [1, "default", "base64:QGE="]


async def test_rules_are_set_and_removed(web):
    assert (await web.post("Console/edit", json={**RULE, "value": "{"}, headers=UNLOCKED)).status_code == 400
    for value, listed in (("2", [RULE]), (None, [])):
        (await web.post("Console/edit", json={**RULE, "value": value}, headers=UNLOCKED)).raise_for_status()
        assert await state_where(web, lambda state, listed=listed: state["rules"]["listed"] == listed)


@pytest.mark.parametrize(("admin", "problem"), [("short", "at least 16"), (STATISTICS, "a token of its own")])
async def test_a_weak_or_shared_admin_token_is_rejected(tmp_path, admin, problem):
    with pytest.raises(CommandError, match=problem):
        async with console_at("static://127.0.0.1:1", tmp_path, admin=admin):
            pass


async def test_a_timeout_does_not_suggest_an_option_of_another_command(tmp_path, monkeypatch):
    monkeypatch.setattr("rpcfw._cli.console.fleet.TIMEOUT_S", 0.05)
    monkeypatch.setattr("rpcfw._cli.call.inventory.Channel.connected", lambda _: asyncio.Event().wait())
    async with console_at(listing(tmp_path, {"a.Hung": ["mem://hung"]}), tmp_path) as web:
        state = await state_where(web, lambda state: "UNREACHABLE" in str(state))
    assert state["services"][0]["instances"][0]["reason"] == "no answer within 0.05 s"


async def test_hung_instances_do_not_delay_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr("rpcfw._cli.console.fleet.TIMEOUT_S", 600)
    async with contextlib.AsyncExitStack() as stack:
        hung = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(40)
        ]
        server = await stack.enter_async_context(rpcfw.serve(Stock()))
        services = {
            "a.Hung": [f"tcp://127.0.0.1:{port}" for port in hung],
            "shop.Stock": [server.endpoint.address],
        }
        web = await stack.enter_async_context(console_at(listing(tmp_path, services), tmp_path))
        state = await state_where(web, lambda state: len(state["services"]) == 2 and "SERVING" in str(state))
        assert {one["health"] for one in state["services"][0]["instances"]} == {"UNKNOWN"}


@pytest.mark.slow
async def test_the_graph_has_reporting_and_unidentified_callers(tmp_path):
    async with (
        rpcfw.serve(Orders(), observers=[Statistics(STATISTICS)]) as orders,
        rpcfw.serve(Stock(), observers=[Statistics("another-0123456789abcdef")]) as stock,
        rpcfw.connect(stock.endpoint, observers=[Statistics()]) as reporting,
        rpcfw.connect(orders.endpoint) as silent,
        repeating(lambda: reporting.stub(Stock).echo(1)),
        repeating(silent.stub(Orders).ping),
    ):
        services = {"shop.Orders": [orders.endpoint.address], "shop.Stock": [stock.endpoint.address]}
        async with console_at(listing(tmp_path, services), tmp_path) as web:
            state = await state_where(
                web, lambda state: len(state["calls"]) > 1 and "token is missing or wrong" in str(state)
            )
    edges = [(edge["caller"], edge["callee"]) for edge in state["calls"]]
    assert edges == [("", "shop.Orders"), ("shop.Orders", "shop.Stock")]


def test_rates_and_percentiles_cover_only_the_recent_calls():
    window = Window()
    window.add(Report("s", "p", 10.0, {"a/b": Totals(5000, 70, {60: 5000})}, {}))
    window.add(Report("s", "p", 12.0, {"a/b": Totals(5100, 74, {60: 5000, 20: 98, 40: 2})}, {}))
    assert window.incoming["a/b"].document() == {
        "calls": 50,
        "errors": 2,
        "p50_ms": pytest.approx(BOUNDS_S[20] * 1000, rel=0.25),
        "p99_ms": pytest.approx(BOUNDS_S[40] * 1000, rel=0.25),
    }
