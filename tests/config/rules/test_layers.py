"""Rules from several sources, some of which are invalid or unreachable."""

import json

import pytest

import rpcfw
from rpcfw.config import ConfigError, TrafficRules
from rpcfw.config.rules.layers import combine, explain
from rpcfw.config.source import Folder
from tests.config.rules.fleet import SERVICE, TRANSPORTS, Stock, Store, Warehouse, connect, serve

CANARY = {"percent": 50, "labels": {"tag": "canary"}}


def document(table, **others):
    return {"rpcfw": {"rules": {"services": {SERVICE: table, **others}}}}


@pytest.mark.parametrize(
    ("later", "labels"),
    [({"labels": {"a": "b"}}, {"a": "b"}), ({"version": "2"}, {}), ({}, CANARY["labels"])],
)
def test_a_complete_rule_replaces_the_earlier_one(later, labels):
    first = document({"canary": CANARY, "disabled": {"mem://a": True, "mem://b": True}})
    second = document({"Canary": {"percent": 0, **later}, "disabled": {"mem://a?x=y": False}})
    combined = combine([("file", first), ("store", second)])
    rules = combined.rules.services[SERVICE]
    assert (rules.canary.percent, rules.canary.labels) == (0, labels)
    assert rules.disabled == {"mem://a": False, "mem://b": True}
    assert combined.origins[SERVICE, "canary", None] == "store"


@pytest.mark.parametrize("table", [{"canary": {"percent": 101}}, {"canry": CANARY}, {"canary": []}, 7])
def test_an_invalid_rule_keeps_its_previous_version_and_others_apply(table):
    layers, previous = [("store", document(table, Mail={"retries": 1}))], [document({"canary": CANARY})]
    for _ in range(2):
        rules, _, problems, previous = combine(layers, previous)
        assert (rules.services[SERVICE].canary.percent, rules.services["Mail"].retries) == (50, 1)
        assert len(problems) == 1
    with pytest.raises(ConfigError, match="store"):
        explain(layers)


async def test_connect_applies_the_environment_despite_an_invalid_rule_and_an_outage(tmp_path, monkeypatch):
    (path := tmp_path / "a.json").write_text(json.dumps(document({"retries": "x", "timeout_s": 5})))
    monkeypatch.setenv("RPCFW_RULES__SERVICES", json.dumps({SERVICE: {"timeout_s": 600}}))
    assert (f"rpcfw.rules.services.{SERVICE}.timeout_s", 600, "environment") in explain([])
    down, up = Store(), Store()
    down.is_down, up.document = True, document({"disabled": {"mem://a": True}})
    async with (
        serve(Warehouse("a"), listen="mem://a"),
        serve(Warehouse("b"), listen="mem://b"),
        rpcfw.config.connect(path, down, up, servers=["mem://a", "mem://b"], transports=TRANSPORTS) as client,
    ):
        assert await client.stub(Stock).left_s() > 500
        assert {await client.stub(Stock).name() for _ in range(20)} == {"b"}


@pytest.mark.both_loops(uvloop="scenarios")
async def test_a_server_names_its_rate_limit_and_reports_an_unknown_method(caplog):
    limit = {"rate_limit": {"rate_per_s": 0.001}}
    (store := Store()).document = document(limit, **{f"{SERVICE}/tak": limit})
    async with (
        serve(Warehouse("a"), listen="mem://a", middleware=[TrafficRules(store)]),
        connect("mem://a") as client,
    ):
        assert caplog.text.count("tak rate_limit' matches nothing") == 1
        await client.stub(Stock).take()
        with pytest.raises(rpcfw.RpcError, match="Stock rate_limit") as raised:
            await client.stub(Stock).take()
        assert raised.value.details["rule"] == f"{SERVICE} rate_limit"


@pytest.mark.parametrize("in_folder", [False, True])
@pytest.mark.parametrize(
    "halves",
    [({"version": "2"}, {"percent": 0}), (CANARY, {"percent": 0, "version": "2"})],
    ids=["completed", "replaced"],
)
def test_files_in_a_folder_combine_like_sources(halves, in_folder):
    files = {name: document({"canary": half}) for name, half in zip("ab", halves, strict=True)}
    files["b"]["rpcfw"]["rules"]["service"] = {"Mail": {"retries": 1}}
    combined = combine([("folder", Folder(files, {}))] if in_folder else [*files.items()])
    assert combined.rules.services[SERVICE].canary.model_dump(exclude_defaults=True) == {
        "percent": 0,
        "version": "2",
    }
    assert ["did you mean services" in each for each in combined.problems] == [True]


async def test_the_next_client_starts_with_the_last_good_rules(tmp_path):
    (path := tmp_path / "a.json").write_text(json.dumps(document({"timeout_s": 6000})))
    rules = TrafficRules(path)
    for text in (json.dumps(document({"timeout_s": 600})), "{"):
        path.write_text(text)
        async with serve(Warehouse("a"), listen="mem://a"), connect("mem://a", rules=rules) as client:
            assert 100 < await client.stub(Stock).left_s() < 700


@pytest.mark.parametrize(
    "typo",
    [{"rules": {"service": {"pay.Cards": {}}}}, {"rule": {}}, {"rules": 5}, {"services": {"pay.Cards": {}}}],
)
def test_a_typo_in_one_file_of_a_folder_does_not_affect_the_others(typo, tmp_path):
    def folder(pay, stock):
        return [("folder", Folder({"pay.json": pay, "stock.json": document(stock)}, {}))]

    combined = combine(folder(document({}, **{"pay.Cards": {"retries": 1}}), {"retries": 2, "timeout_s": 1}))
    for retries in (3, 4):
        combined = combine(folder({"rpcfw": typo}, {"retries": retries}), combined.documents)
        found = combined.rules.model_dump(exclude_unset=True)["services"]
        assert found == {"pay.Cards": {"retries": 1}, SERVICE: {"retries": retries}}
        assert "pay.json" in combined.problems[0]
    (tmp_path / "pay.json").write_text(json.dumps({"rpcfw": typo}))
    TrafficRules(tmp_path)


@pytest.mark.parametrize("is_inside", [False, True])
def test_a_stray_table_only_keeps_the_rules_that_it_names(is_inside):
    before = combine([("file", document({"retries": 1}, **{"pay.Cards": {"retries": 2}}))])
    own, stray = (after := document({"timeout_s": 1}))["rpcfw"], {"pay.Cards": {"retries": 2}}
    own["rules"].update(service=stray) if is_inside else own.update(services=stray)
    found = combine([("file", after)], before.documents).rules.model_dump(exclude_unset=True)["services"]
    assert found == {SERVICE: {"timeout_s": 1}, **stray}
