"""`rpcfw run` with configuration sources, environment variables and log options."""

import contextlib
import dataclasses
import inspect
import json
import os
import re
import signal
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from rpcfw._cli.run_options import resolve
from rpcfw._cli.serve import protocols
from rpcfw._cli.serve.run import RunOptions
from rpcfw._cli.serve.supervisor import Supervisor
from rpcfw._core.server_settings import SETTINGS

APP = """
import logging, sys, warnings
import pydantic, rpcfw

log = logging.getLogger("app")

@rpcfw.service("test.App")
class App:
    async def debugs(self) -> bool:
        return log.isEnabledFor(logging.DEBUG)

    async def imported(self) -> list[str]:
        return sorted({"rpcfw.config", "pydantic_settings"} & sys.modules.keys())

    async def greeting(self) -> str:
        from rpcfw.config.config import Config

        return Config(pydantic.create_model("Settings", greeting=(str, ""))).current.greeting

    async def fail(self) -> None:
        warnings.warn("careful")
        try:
            raise ValueError("茶\\nsecond line")
        except ValueError:
            log.exception("größe\\n\\u2028%s", "🍵")
"""
OWN = """
import contextlib, os, rpcfw, rpcfw.raft

LIMITS = rpcfw.Limits(threads=9, max_running=77, connection=rpcfw.ConnectionLimits(max_streams=21))

@rpcfw.service("test.Own")
class Own:
    async def limits(self) -> list[int]:
        return limits()

def limits():
    own, later = server.limits, rpcfw.serve().limits
    return [own.threads, own.max_running, own.connection.max_message_bytes, own.connection.max_streams, later.threads]

@rpcfw.raft.replicated
@rpcfw.service("test.Own")
class Replicated:
    async def limits(self) -> list[int]:
        return limits()

server = rpcfw.serve(Own(), limits=LIMITS, readiness=[lambda: not os.path.exists("down")])

@contextlib.asynccontextmanager
async def started():
    global server
    async with rpcfw.serve(Own(), limits=LIMITS) as server:
        yield server

def raft():
    global server
    return (server := rpcfw.raft.serve(Replicated, "mem://a", data="data", listen="tcp://127.0.0.1:0", limits=LIMITS))

def transactions():
    from rpcfw.transactions import Transactions
    from rpcfw.transactions.sqlalchemy import SqlAlchemyStore
    global server
    return (server := Transactions("own", SqlAlchemyStore("sqlite:///db")).serve(Own(), limits=LIMITS))
"""
ANY_PORT = ("--listen", "tcp://127.0.0.1:0")


@pytest.fixture(autouse=True)
def app(folder, monkeypatch):
    (folder / "app.py").write_text(APP, encoding="utf-8")
    monkeypatch.setenv("RPCFW_CONFIG", "")  # restores the variable, which the command sets


def save(text):
    Path("draft").write_text(text)
    os.utime("draft", (1, 1))
    os.replace("draft", "rpcfw.toml")


def test_flags_override_the_environment_which_overrides_files(monkeypatch):
    save(
        "[rpcfw.server]\nworkers = 4\ngrace_s = 1\nhttp = true\nmetrics = ':1'\n[rpcfw.log]\nlevel = 'ERROR'\n"
    )
    monkeypatch.setenv("RPCFW_SERVER__WORKERS", "3")
    monkeypatch.setenv("RPCFW_SERVER__GRACE_S", "0")
    monkeypatch.setenv("RPCFW_SERVER__LISTEN", "tcp://127.0.0.1:1 tcp://127.0.0.1:2")
    monkeypatch.setenv("RPCFW_SERVER__METRICS", "")
    monkeypatch.setenv("RPCFW_TOKEN", "unrelated")
    flags = {"server": {"workers": 1, "http": None}, "log": {"level": None}}
    options = resolve(RunOptions("app.py"), ["rpcfw.toml"], flags)
    assert (options.workers, options.grace_s, options.http, options.metrics) == (1, 0, True, ":1")
    assert options.listen == ["tcp://127.0.0.1:1", "tcp://127.0.0.1:2"]
    assert (options.log_level, options.log_format) == ("error", None)
    assert resolve(RunOptions("app.py", reload=True), ["rpcfw.toml"], {"server": {}, "log": {}}).workers == 1


OPTIONS = {
    "listen": ("--listen a:1 -l b:2", '["a:1", "b:2"]', ["tcp://a:1", "tcp://b:2"]),
    "http": ("--http", "true", True),
    "http_listen": ("--http-listen a:1", '"a:1"', "a:1"),
    "grpc": ("--grpc", "true", True),
    "grpc_listen": ("--grpc-listen a:1", '"a:1"', "a:1"),
    "mcp": ("--mcp", "true", True),
    "mcp_listen": ("--mcp-listen a:1", '"a:1"', "a:1"),
    "cors_origins": ("--cors-origin http://a", '["http://a"]', ["http://a"]),
    "allowed_hosts": ("--allowed-host a", '"a"', ["a"]),
    "cors_credentials": ("--cors-credentials", "true", True),
    "trusted_proxies": ("--trusted-proxy ::1", '["::1"]', ["::1"]),
    "expose": ("--expose A --expose B", '"A B"', ["A", "B"]),
    "rest_only": ("--rest-only", "true", True),
    "proto_json": ("--proto-json", "true", True),
    "workers": ("-w 3", "3", 3),
    "worker_timeout_s": ("--worker-timeout 1.5", "1.5", 1.5),
    "dev": ("--dev", "true", True),
    "grace_s": ("--grace 0", "0", 0),
    "uvloop": ("--no-uvloop", "false", False),
    "registries": ("--register a:1", '["a:1"]', ["rpcfw://a:1"]),
    "advertise": ("--advertise a:1", '["a:1"]', ["tcp://a:1"]),
    "weight": ("--weight 0", "0", 0),
    "labels": ("--label zone=a=b", '{zone = "a=b"}', {"zone": "a=b"}),
    "probes": ("--probes http://a:1/livez", '"http://a:1/livez"', "a:1"),
    "metrics": ("--metrics http://a:1", '"http://a:1"', "a:1"),
    "statistics_token_file": ("--statistics-token-file token", '"token"', "token"),
}
"""For each key: its flag, its value in TOML, and the value that the server receives."""


@pytest.mark.slow_cases
@pytest.mark.parametrize("key", SETTINGS)
def test_a_flag_and_its_key_set_the_same_option_and_no_other(rpcfw, monkeypatch, key):
    served = []
    monkeypatch.setattr("rpcfw._cli.serve.run.run", served.append)
    monkeypatch.setattr("rpcfw._cli.serve.supervisor.run_workers", served.append)
    flags, text, value = OPTIONS[key]
    save(f"[rpcfw.server]\n{key} = {text}")
    registries = ["mem://"] * (key in ("advertise", "weight", "labels"))
    for arguments in (flags.split(), ["--config", "rpcfw.toml"]):
        done = rpcfw("run", "app.py", *arguments, *(f"--register={url}" for url in registries))
        assert done.code == 0, done.err
    expected = RunOptions("app.py", **{"registries": registries, key: value})
    assert [dataclasses.replace(one, configuration=None) for one in served] == [expected, expected]


def test_every_option_is_read_by_the_code_that_serves():
    source = "".join(path.read_text() for path in Path(inspect.getfile(RunOptions)).parent.glob("*.py"))
    read = {*re.findall(r"options\.(\w+)", source), *protocols._SHARED, *protocols._HTTP_ONLY}
    assert SETTINGS.keys() - read == set()


def test_workers_do_not_receive_the_password_of_a_registry():
    options = RunOptions("app.py", registries=["redis://:hunter2@127.0.0.1:1"], workers=2)
    assert "hunter2" not in repr(Supervisor(options, contextlib.ExitStack())._options)


def test_variables_apply_without_a_source(monkeypatch):
    monkeypatch.setenv("RPCFW_LOG__LEVEL", "debug")
    assert resolve(RunOptions("app.py"), [], {"server": {}, "log": {}}).log_level == "debug"


@pytest.mark.parametrize(
    ("text", "arguments", "message"),
    [
        ("[rpcfw.server]\nworker = 2", (), "workers"),
        ("[rpcfw.server]\nworkers = 0", (), "rpcfw.toml: rpcfw.server.workers"),
        ("[rpcfw.server.limits]\nmax_running = -1", (), "max_running"),
        ("", ("--log-level", "loud"), "invalid --log-level 'loud'; use one of debug"),
        ("", ("--config", "missing.toml"), "missing.toml: no such file"),
    ],
)
def test_invalid_options_are_usage_errors(rpcfw, text, arguments, message):
    save(text)
    done = rpcfw("run", "app.py", "--config", "rpcfw.toml", *arguments)
    assert done.code == 2
    assert message in done.err


@pytest.mark.long_cases
@pytest.mark.slow
@pytest.mark.parametrize("target", ["server", "started", "raft", "transactions"])
def test_the_applications_server_gets_the_limits_and_follows_the_rules(start, rpcfw, target):
    Path("own.py").write_text(OWN)
    save(fixed := "[rpcfw.server.limits]\nthreads = 3\nconnection.max_message_bytes = 20000\n")
    endpoint, _ = start("run", f"own.py:{target}", "--config", "rpcfw.toml").serving()
    assert json.loads(rpcfw("call", endpoint, "test.Own.limits", "--json").out) == [3, 77, 20000, 21, 32]
    save(fixed + '[rpcfw.rules.services."test.Own"]\nrate_limit = { rate_per_s = 0.001, burst = 1 }')
    while (done := rpcfw("call", endpoint, "test.Own.limits")).code == 0:
        pass
    assert "RESOURCE_EXHAUSTED" in done.err


@pytest.mark.slow
def test_the_readiness_probe_follows_the_checks_of_workers(start):
    def status(page):
        try:
            response = urllib.request.urlopen(f"{url}/{page}")
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status

    Path("own.py").write_text(OWN)
    Path("down").touch()
    running = start("run", "own.py:server", "-w", "2", "-l", "127.0.0.1:0", "--probes", "http://127.0.0.1:0")
    url = re.search(r"http://[^/]+", running.wait_for("probes:"))[0]
    running.wait_for("2 workers serve")
    assert (status("readyz"), status("livez")) == (503, 200)
    Path("down").unlink()
    running.wait_for("has recovered")
    while status("readyz") != 200:
        pass


@pytest.mark.slow
def test_workers_follow_the_log_level_and_rules_and_report_other_changes(start, rpcfw):
    fixed = "greeting = 'hi'\n[rpcfw.server]\nworkers = 2\nlimits.connection.max_message_bytes = 20000\n"
    save(fixed)
    running = start("run", "app.py", "--config", "rpcfw.toml", *ANY_PORT)
    endpoint, _ = running.serving()
    running.serving()

    def call(method):
        done = rpcfw("call", f"test.App.{method}", "--json", RPCFW_ENDPOINT=endpoint)
        return done.out.strip() or done.err

    assert (call("greeting"), call("debugs")) == ('"hi"', "false")
    rule = "[rpcfw.rules.services.'test.App/greeting']\nrate_limit = {rate_per_s = 0.001, burst = 1}\n"
    save(f"{fixed}grace_s = 3\n[rpcfw.log]\nlevel = 'debug'\n{rule}")
    for _ in range(2):
        running.wait_for("restart `rpcfw run` to apply the change of server.grace_s")
    assert call("debugs") == "true"
    assert any("RESOURCE_EXHAUSTED" in call("greeting") for _ in range(1000))
    running.signal(signal.SIGTERM)
    assert running.code() == 0


@pytest.mark.slow
def test_json_logs_are_one_object_per_line_and_need_no_configuration(start, rpcfw):
    running = start("run", "app.py", "--log-format", "json", *ANY_PORT, RPCFW_TOKEN="unrelated")
    endpoint, _ = running.serving()
    assert json.loads(rpcfw("call", "test.App.imported", "--json", RPCFW_ENDPOINT=endpoint).out) == []
    rpcfw("call", "test.App.fail", RPCFW_ENDPOINT=endpoint)
    running.signal(signal.SIGTERM)
    assert running.code() == 0
    assert running.text.isascii()
    records = {record["logger"]: record for record in map(json.loads, running.lines)}
    assert records["app"]["message"] == "größe\n\u2028🍵"
    assert records["app"]["exception"].endswith("ValueError: 茶\nsecond line")
    assert records.keys() >= {"rpcfw.run", "py.warnings"}


@pytest.mark.slow
def test_a_crashed_worker_is_replaced_with_the_last_good_configuration(start, rpcfw):
    save("greeting = 'hi'\n[rpcfw.rules.services.'test.App']\nrate_limit = {rate_per_s = 0.001}\n")
    running = start("run", "app.py", "--config", "rpcfw.toml", "--worker-timeout", "60", *ANY_PORT)
    endpoint, pid = running.serving()
    running.wait_for("1 worker serves")
    assert "hi" in rpcfw("call", endpoint, "test.App.greeting").out
    save("greeting = [\n")
    os.kill(pid, signal.SIGKILL)
    running.serving()
    assert "hi" in rpcfw("call", endpoint, "test.App.greeting").out
    assert "test.App rate_limit" in rpcfw("call", endpoint, "test.App.greeting").err
