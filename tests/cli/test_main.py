"""The command as a whole: help, version, completion, how light it starts."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from rpcfw import Code, RpcError
from rpcfw._cli.main import app
from rpcfw._cli.output import describe_error
from rpcfw._protocols.calls.attempts import TIMEOUT_ADVICE
from tests.cli.conftest import TIMEOUT_S, Rpcfw

COMMANDS = ["run", "call", "list", "describe", "services", "bench", "new", "gen", "check"]


def _commands(command: Any = None, *path: str) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each command that has no subcommands, with the words that select it."""
    command = command or typer.main.get_command(app)
    if not hasattr(command, "commands"):
        yield path, command
        return
    for name, inner in command.commands.items():
        yield from _commands(inner, *path, name)


def test_the_help_of_every_command_has_examples_exit_codes_and_debug(rpcfw: Rpcfw) -> None:
    for path, command in _commands():
        done = rpcfw(*path, "--help")
        assert done.code == 0
        assert re.search(rf"\n  Examples:\n    rpcfw {' '.join(path)}\b", done.out), path
        assert "Exit codes: 0 success, 1 failure" in done.out
        assert " --debug " in done.out, path
        if "may also be the first argument" in " ".join(done.out.split()):
            assert "URL" in done.out.splitlines()[0], path
        options = {name for one in command.params for name in one.opts}
        for example in re.findall(rf"^    rpcfw {' '.join(path)}\b([^|\n]*)", done.out, re.MULTILINE):
            assert set(re.findall(r" (--?[a-zA-Z][\w-]*)", example)) <= options, example


@pytest.mark.parametrize(
    "line",
    [
        "config show missing.toml",
        "raft status -e mem://missing",
        "raft add a,b",
        "raft restore missing --data missing --peers a:1",
        "rules show missing.toml",
        "rules set missing.toml A retries 1 --no-create",
        "transactions list -d sqlite:///missing.db",
        "transactions resume 7 -d sqlite:///missing.db",
    ],
)
def test_debug_shows_the_traceback(
    rpcfw: Rpcfw, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert "Traceback" in rpcfw(*line.split(), "--debug").err


@pytest.mark.parametrize(
    ("line", "ending"),
    [
        ("serve app.py", "no such command 'serve'. Did you mean 'run'?"),
        ("run app.py --port 8000", "--port; use --listen HOST:PORT"),
        ("registry --host=localhost", "--host; use --listen HOST:PORT"),
        ("list --port 8000", "--port; use --endpoint HOST:PORT"),
        ("call A.b --name Ada", "--name; to pass an argument to the method, write name=VALUE"),
        ("bench A.b --user-id=7", "--user-id; to pass an argument to the method, write user_id=VALUE"),
        ("call A.b -x", "no such option: -x"),
        ("list --name", "no such option: --name"),
        ("list --time 1", "--time (Possible options: --timeout)"),
        ("run app.py --listen 8000", "'8000' has no host; use an address such as 127.0.0.1:8000"),
        ("run app.py --http-listen 80", "'80' has no host; use an address such as 127.0.0.1:80"),
        ("registry -l 8000", "'8000' has no host; use an address such as 127.0.0.1:8000"),
        ("console -l 8000", "'8000' has no host; use an address such as 127.0.0.1:8000"),
    ],
)
def test_a_usage_error_names_its_fix(rpcfw: Rpcfw, line: str, ending: str) -> None:
    done = rpcfw(*line.split())
    assert done.code == 2
    assert done.err.splitlines()[0].endswith(ending)


def test_the_advice_for_a_timeout_names_the_option() -> None:
    error = RpcError(Code.DEADLINE_EXCEEDED, f"A/b: no reply; {TIMEOUT_ADVICE}")
    assert describe_error(error) == "DEADLINE_EXCEEDED: A/b: no reply; to wait longer, use --timeout"


@pytest.mark.parametrize("columns", [50, 80])
def test_help_is_whole_in_narrow_terminals(columns: int) -> None:
    for path, command in _commands():
        options = [name for one in command.params for name in one.opts if name[0] == "-"]
        page = CliRunner().invoke(app, [*path, "--help"], terminal_width=columns).stdout
        assert "…" not in page
        missing = [name for name in options if not re.search(rf"(^|\s){name}\b", page)]
        assert not missing, path
        words = page.split("Examples:")[0] + page.partition("\n\n  Exit codes")[2]
        assert max(map(len, words.splitlines()[1:])) <= columns
        assert max(len(line.strip()) for line in page.splitlines()) <= 80, path


def test_the_help_groups_options_under_headings(rpcfw: Rpcfw) -> None:
    page = rpcfw("list", "--help").out
    assert page.startswith("Usage: rpcfw list [OPTIONS] [URL]\n")
    assert re.findall(r"^(\w.*):$", page, re.MULTILINE) == [
        "Arguments",
        "Server and authentication",
        "Options",
    ]


def test_the_help_lists_every_command(rpcfw: Rpcfw) -> None:
    done = rpcfw("--help")
    for command in COMMANDS:
        assert f"\n  {command} " in done.out
    assert "--install-completion" in done.out
    assert "..." not in done.out.partition("Commands:")[2]
    assert re.search(r"\n    5  breaking changes found \(check\)", done.out)


def test_without_arguments_the_help_is_printed_instead_of_an_error(rpcfw: Rpcfw) -> None:
    done = rpcfw()
    assert (done.code, done.err) == (2, "")
    assert done.out.startswith("Usage: ")


def test_the_version_is_that_of_the_package(rpcfw: Rpcfw) -> None:
    import rpcfw as package
    from rpcfw._core import speedups as core

    assert rpcfw("--version").out == f"rpcfw {package.__version__} ({core.FORM} core)\n"


@pytest.mark.parametrize(
    "arguments", [["call"], ["dance"], ["run", "app.py", "--workers", "0"], ["list", "--what"]]
)
def test_wrong_options_exit_with_2(rpcfw: Rpcfw, arguments: list[str]) -> None:
    assert rpcfw(*arguments).code == 2


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (
            ["call", "--metdata", "a=b", "A.b"],
            "no such option: --metdata (Possible options: --data, --metadata",
        ),
        (["clal", "A.b"], "no such command 'clal'. Did you mean 'call'?"),
        (["call"], "missing argument '[URL] SERVICE.METHOD'"),
        (["list", "--timeout", "x"], "'--timeout': 'x'"),  # the rest depends on the Typer version
        (["call", "A.b", "-m"], "option '-m' requires an argument"),
    ],
)
def test_wrong_usage_is_reported_in_a_line_with_the_value_and_for_programs_as_json(
    rpcfw: Rpcfw, arguments: list[str], said: str
) -> None:
    done = rpcfw(*arguments)
    assert done.code == 2
    assert done.err.startswith("error: ")
    assert said in done.err.splitlines()[0]
    if arguments[-1] != "-m":
        told = json.loads(rpcfw(*arguments, "--json").err)
        assert said in told["message"]


@pytest.mark.slow
def test_a_shell_can_complete_commands() -> None:
    code = "from rpcfw._cli.main import main; main()"
    environment = {"_RPCFW_COMPLETE": "complete_bash", "COMP_WORDS": "rpcfw de", "COMP_CWORD": "1"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        env=environment,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("describe\n", "")


def test_help_needs_neither_the_generator_nor_the_engines_of_commands() -> None:
    code = """if True:
        import sys
        import rpcfw._cli.main
        heavy = {"rpcfw_codegen", "uvloop", "pydantic", "orjson", "rich.table"}
        heavy |= {"rpcfw._cli.serve.run", "rpcfw._cli.call.command"}
        heavy |= {"aiohttp", "rich.live", "zeroconf", "rpcfw._cli.call.services", "rpcfw._cli.targets", "rpcfw.probes"}
        heavy |= {"rpcfw._cli.bench.command", "rpcfw._cli.bench.load"}
        heavy |= {"httptools", "rpcfw.http", "rpcfw._protocols.http"}
        heavy |= {"rpcfw._client.client", "rpcfw._server", "rpcfw.transactions"}
        print(sorted(heavy & set(sys.modules)))
    """
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=TIMEOUT_S, check=True
    )
    assert done.stdout == "[]\n"


@pytest.mark.parametrize("arguments", [["run", "a.py", "--weight", "heavy"], ["list", "--timeout", "heavy"]])
def test_a_value_that_cannot_be_read_is_shown(rpcfw: Rpcfw, arguments: list[str]) -> None:
    done = rpcfw(*arguments)
    assert done.code == 2
    assert "'heavy'" in done.err
