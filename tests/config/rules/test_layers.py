"""Rules from several sources, some of which are invalid or unreachable."""

import json

import pytest

import rpcfw
from rpcfw.config import ConfigError, TrafficRules
from rpcfw.config.rules.layers import combine, explain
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
