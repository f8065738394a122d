"""`rpcfw rules`, and the editing functions behind it."""

import asyncio
import json
import socket

import pytest
from typer.testing import CliRunner

import rpcfw
from rpcfw._cli import rule_check
from rpcfw._cli.main import app
from tests.config.rules.fleet import Warehouse

pytestmark = pytest.mark.scenarios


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


def test_history_and_undo(path, monkeypatch):
    monkeypatch.setenv("LOGNAME", "bob")
    path.chmod(0o640)
    assert rules("history", path).stdout == "no recorded changes\n"
    rules("set", path, "shop.Orders retries 1 --author alice")
    rules("unset", path, "shop.Orders retries")
    assert "has changed" in rules("undo", path, "1").stderr
    assert "no change 9" in rules("undo", path, "9").stderr
    assert rules("undo", path, "2").stdout == "set retries of shop.Orders to 1\n"
    found = json.loads(rules("history", path, "--json").stdout)
    assert [(each["author"], each["previous"]) for each in found] == [
        ("bob", None),
        ("bob", 1),
        ("alice", None),
    ]
    assert "alice" in rules("history", path).stdout
    assert [each.stat().st_mode & 0o777 for each in path.parent.iterdir()] == [0o640, 0o640]


def test_set_says_when_it_creates_a_source(tmp_path):
    assert rules("history", tmp_path / "new.toml").exit_code == 1
    assert "created" in rules("set", tmp_path / "new.toml", "shop.Orders retries 1").stderr
    assert not rules("set", tmp_path / "new.toml", "shop.Orders retries 2").stderr


def test_no_create_requires_a_source_with_contents(tmp_path):
    path, line = tmp_path / "rules.toml", "shop.Orders retries 1 --no-create"
    assert "is missing or empty" in rules("set", path, line).stderr
    assert not [*tmp_path.iterdir()]
    path.touch()
    assert (rules("set", path, line).exit_code, path.read_text()) == (1, "")
    path.write_text("name = 'shop'\n")
    assert rules("set", path, line).exit_code == 0


@pytest.mark.slow_cases
@pytest.mark.parametrize("invalid", ["timeot = 1", "timeout_s = nan", "retries = 2026-01-01", "weight = 3"])
def test_an_invalid_rule_and_an_unwritable_history_do_not_block_a_rollback(path, invalid):
    path.write_text(f'[rpcfw.rules.services."shop.Orders"]\n{invalid}\n')
    assert "another rule is invalid" in rules("set", path, "shop.Orders canary percent=5 version=2").stderr
    assert rules("undo", path, "1").exit_code == 0
    (history := path.with_name(".rpcfw.toml.history.json")).unlink()
    history.mkdir()
    result = rules("set", path, "shop.Orders canary percent=0 version=2")
    assert (result.exit_code, "percent = 0" in path.read_text()) == (0, True)
    assert "warning: cannot record" in result.stderr


@pytest.mark.slow_cases
@pytest.mark.parametrize("way", ["option", "client.servers", "server.registries"])
async def test_rules_that_match_nothing_are_reported(path, way, monkeypatch):
    monkeypatch.setattr(rule_check, "TIMEOUT_S", 30)
    async with rpcfw.serve(Warehouse("a"), listen="tcp://127.0.0.1:0") as server:
        url = address = server.endpoints[0].address
        if way == "server.registries":
            (listing := path.with_name("list.toml")).write_text(f'[services]\n"shop.Stock" = ["{url}"]\n')
            url = f"file://{listing}"
        option = f"-e {url}" * (way == "option")
        path.write_text("" if option else f'[rpcfw]\n{way} = ["{url}"]\n')
        for line, reason in (
            ("shop.Stok retries 1", "did you mean shop.Stock?"),
            ("shop.Stock/tak retries 1", "no such method"),
            (f"shop.Stock disabled true --for {address.replace('tcp', 'tls')}", "the address tls://"),
            (f"shop.Stock weight 5 --for {address}", ""),
            ("shop.Stock canary percent=1 labels.tag=x", "the label tag=x"),
            (f"shop.Stock disabled true --for {address}", "so calls fail"),
        ):
            result = await asyncio.to_thread(rules, "set", path, f"{line} {option}")
            assert (result.exit_code, result.stderr.count("warning")) == (0, bool(reason))
            assert reason in result.stderr
        result = await asyncio.to_thread(rules, "show", path, f"--json {option}")
        assert (len(json.loads(result.stdout)), result.stderr.count("matches nothing")) == (6, 4)


async def test_a_rollback_that_leaves_no_instance_is_reported(path, monkeypatch):
    monkeypatch.setattr(rule_check, "TIMEOUT_S", 30)
    async with rpcfw.serve(Warehouse("a")) as old, rpcfw.serve(Warehouse("b")) as new:
        stable = old.endpoint.address
        (listing := path.with_name("list.toml")).write_text(
            f'[services]\n"shop.Stock" = ["{stable}", "{new.endpoint.address}?tag=new"]\n'
        )
        for line, warning in (
            ("canary percent=100 labels.tag=new force=true", ""),
            (f"disabled true --for {stable}", ""),
            ("canary percent=0 labels.tag=new", "so calls fall back"),
            ("canary percent=0 labels.tag=new force=true", "so calls fail"),
            (f"disabled false --for {stable}", ""),
            # This registry has no versions, so the effect is unknown.
            ("canary percent=50 version=2 force=true", "cannot check the version"),
        ):
            result = await asyncio.to_thread(rules, "set", path, f"shop.Stock {line} -e file://{listing}")
            assert (result.exit_code, result.stderr.count("warning")) == (0, bool(warning))
            assert warning in result.stderr


@pytest.mark.parametrize("scheme", ["tcp", "etcd", "redis", "rpcfw", "typo"])
def test_a_silent_registry_only_causes_a_warning(path, scheme, monkeypatch):
    monkeypatch.setattr(rule_check, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        result = rules(
            "set", path, f"shop.Orders retries 1 --registry {scheme}://127.0.0.1:{silent.getsockname()[1]}"
        )
    assert (result.exit_code, result.stdout) == (0, "set retries of shop.Orders\n")
    assert "cannot check the rules" in result.stderr


@pytest.mark.parametrize("rule", ["canary.percent = 5", "rate_limit.burst = 5", "route.beta.force = true"])
def test_show_accepts_a_rule_that_amends_another_source(path, rule):
    path.write_text(f'[rpcfw.rules.services."shop.Orders"]\nretries = 1\n{rule}')
    (servers := path.with_name("servers.toml")).write_text("")
    shown = rules("show", path, f"--json --registry file://{servers}")
    assert shown.exit_code == 0, shown.output
    assert len(json.loads(shown.stdout)) == 2
    assert shown.stderr.count("is incomplete") == 1


@pytest.mark.parametrize(
    "rule", ["canary.percent = 500", "canary.precent = 5", "canary.percent = 5\nretries = -1"]
)
def test_an_amendment_does_not_hide_an_error(path, rule):
    path.write_text(f'[rpcfw.rules.services."shop.Orders"]\n{rule}')
    assert rules("show", path).exit_code == 2
