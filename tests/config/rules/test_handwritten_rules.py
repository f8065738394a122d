"""Short addresses and a forgotten prefix in rule files."""

import json

import pytest

from rpcfw.config import TrafficRules
from rpcfw.config.rules.layers import combine
from tests.config.rules.test_command import rules


def document(address):
    table = {
        "weight": {address: 5},
        "disabled": {address: True},
        "canary": {"percent": 0, "addresses": [address]},
        "route": {"a:1": {"addresses": [address]}},
    }
    return {"rpcfw": {"rules": {"format": 1, "services": {"shop.Stock": table}}}}


@pytest.mark.parametrize("address", ["10.0.0.1:7000", "stock-1:7000", "[::1]:7000"])
def test_host_and_port_means_tcp(address):
    short = combine([("file", document(address))])
    assert short.problems == []
    assert short.rules == combine([("file", document(f"tcp://{address}"))]).rules


def test_an_edit_finds_an_address_in_either_spelling(tmp_path):
    (path := tmp_path / "rules.json").write_text(json.dumps(document("stock:1")))
    for line in (
        "weight 5 --for stock:1",
        "disabled true --for tcp://stock:1",
        'canary {"percent":0,"addresses":["stock:1"]}',
        "route addresses=stock:1 --for a:1",
    ):
        assert rules("set", path, f"shop.Stock {line}").exit_code == 0
    assert json.loads(path.read_text()) == document("stock:1")


@pytest.mark.parametrize(
    ("text", "is_reported"),
    [
        ('[rules.services."shop.Stock"]\ntimeout_s = 1', True),
        ('[Rules.services."Stock/count"]\ntimeout-s = 1', True),
        ('[rules."shop.Stock"]\nretries = 1', True),
        ("[rules.services.stock]\ncanary = {percent = 0, version = '2'}", True),
        ('[services."shop.Stock"]\ntimeout_s = 1', True),
        ("[services.Stock]\ntimeout_s = 1", True),
        ("[services.shop.Stock]\ntimeout_s = 1", True),
        ("[rules.services.shop.Stock]\ntimeout_s = 1", True),
        ('["shop.Stock"]\nretries = 1', True),
        ('["shop.Stock/count"]\nretries = 1', True),
        ('[rpcfw."shop.Stock"]\nretries = 1', True),
        ("[shop.Stock.canary]\npercent = 0\nversion = '2'", True),
        ('[shop.Stock.disabled]\n"stock:1" = true', True),
        ('[rpcfw.rules.services.Prices]\nretries = 1\n[services."shop.Stock"]\nretries = 1', True),
        ('[rpcfw.rules.services."shop.Stock"]\ntimeout_s = 1', False),
        ("[rpcfw.rules.services.stock]\ncanary = {percent = 0, version = '2'}", False),
        ("[rpcfw.client]\nretries = 1", False),
        ("[Database]\ntimeout_s = 1", False),
        ("[clients.Stock]\ntimeout_s = 1", False),
        ("[services.mail]\nretries = 1", False),
        ('[services."shop.Stock"]\nendpoints = ["stock:1"]', False),
        ("canary = {percent = 5}", False),
        ("[deploy]\ncanary = {percent = 5}", False),
        ("rules = ['a']", False),
        ("[rules]\nretries = 3\nservices = ['mail']", False),
        ("[rules.Express]\nweight = 3", False),
        ('[rules.services."mail.example.com"]\nretries = 3', False),
        ('[rules.services."shop.Stock"]\nretries = 3\nowner = "ada"', False),
    ],
)
def test_rules_without_the_prefix_are_reported_but_settings_are_not(tmp_path, text, is_reported, caplog):
    (path := tmp_path / "shop.toml").write_text(text)
    TrafficRules(path)
    assert ("did you mean rpcfw.rules.services?" in caplog.text) == is_reported
    shown = rules("show", path)
    assert shown.exit_code == 0
    assert ("did you mean rpcfw.rules.services?" in shown.stderr) == is_reported


def test_the_warning_names_the_table_and_its_advice_works(tmp_path):
    (path := tmp_path / "shop.toml").write_text('[services."shop.Stock"]\nretries = 1')
    assert 'services."shop.Stock": not read as traffic rules' in rules("show", path).stderr
    path.write_text('[rpcfw.rules.services."shop.Stock"]\nretries = 1')
    shown = rules("show", path)
    assert "retries" in shown.stdout
    assert not shown.stderr
