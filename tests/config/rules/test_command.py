"""`rpcfw rules`, and the editing functions behind it."""

import json

import pytest
from typer.testing import CliRunner

from rpcfw._cli.main import app


@pytest.fixture
def path(tmp_path):
    (path := tmp_path / "rpcfw.toml").write_text("# Shop\nname = 'shop'\n")
    return path


def rules(command, path, line=""):
    return CliRunner().invoke(app, ["rules", command, str(path), *line.split()])


def test_set_show_and_unset_keep_the_rest_of_the_file(path):
    for line in (
        "shop.Orders/place timeout_s 0.5",
        "shop.Orders canary percent=10 labels.v=2 version=2.10",
        "shop.Orders weight 10 --for tcp://10.0.0.1:7000?zone=a",
        "shop.Orders weight 20 --for tcp://10.0.0.1:7000",
    ):
        assert rules("set", path, line).exit_code == 0
    assert [list(rule.values()) for rule in json.loads(rules("show", path, "--json").stdout)] == [
        ["shop.Orders", "weight", "tcp://10.0.0.1:7000", 20],
        ["shop.Orders", "canary", None, {"labels": {"v": "2"}, "version": "2.10", "percent": 10}],
        ["shop.Orders/place", "timeout_s", None, 0.5],
    ]
    assert "shop.Orders/place" in rules("show", path).stdout
    for line in (
        "shop.Orders/place timeout_s",
        "shop.Orders canary",
        "shop.Orders weight --for tcp://10.0.0.1:7000",
    ):
        assert rules("unset", path, line).exit_code == 0
    assert rules("unset", path, "shop.Orders canary").exit_code == 1
    assert rules("show", path).stdout == "no rules\n"
    assert path.read_text().startswith("# Shop\nname = 'shop'\n")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("shop.Orders timeout 1", "did you mean timeout_s?"),
        ("shop.Orders timeout_s NaN", "finite"),
        ("shop.Orders retries true", "expected a number"),
        ("shop.Orders canary percent=110 version=2", "less than or equal to 100"),
        ("shop.Orders canary percent=10", "labels, version or addresses"),
        ("shop.Orders weight 1", "requires an instance's address"),
        ("shop.Orders disabled true --for 10.0.0.1", "10.0.0.1"),
        ("shop.Orders/place balancer round_robin", "set it for shop.Orders"),
        ("shop.* retries 1", "not a service or method"),
    ],
)
def test_invalid_rule_changes_nothing(path, line, message):
    before, result = path.read_text(), rules("set", path, line)
    assert (result.exit_code, path.read_text()) == (2, before)
    assert message in result.stderr


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('rpcfw.rule.services."shop.Orders"', "did you mean rules?"),
        ("rpcfw.rules.services.shop.Orders", 'in quotes: "shop.Orders"'),
    ],
)
def test_misspelled_table_is_reported(path, table, message):
    path.write_text(f"[{table}]\nretries = 1\n")
    assert message in rules("show", path).stderr
    assert message in rules("set", path, "shop.Stock retries 1").stderr


def test_show_accepts_the_same_spellings_as_a_client(path):
    path.write_text('[rpcfw.Rules.services."shop.Orders"]\ntimeout-s = 1\n')
    assert "timeout_s" in rules("show", path).stdout


def test_a_service_rule_for_a_method_with_a_dot_causes_a_warning(path):
    assert "set it for shop.Orders" in rules("set", path, "shop.Orders.place by_tag tag").stderr
    assert not rules("set", path, "shop.Orders.place retries 1").stderr
    assert not rules("set", path, "shop.v1.Orders retries 1").stderr


def test_unset_repairs_an_invalid_rule(path):
    path.write_text('[rpcfw.rules.services."shop.Orders"]\ntimeot = 1\n')
    assert "timeot" in rules("show", path).stderr
    assert rules("unset", path, "shop.Orders timeot").exit_code == 0
    assert rules("show", path).exit_code == 0


def test_newer_format_is_not_edited(path):
    path.write_text('[rpcfw.rules]\nformat = 2\nservices."shop.Orders".retries = 1\n')
    assert "format 2" in rules("set", path, "shop.Orders retries 2").stderr
    assert "format 2" in rules("unset", path, "shop.Orders retries").stderr
