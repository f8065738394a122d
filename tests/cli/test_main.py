"""The command as a whole: help, version, completion, how light it starts."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from typing import Any, Literal

import pytest
import typer

from rpcfw._cli.help_page import Command
from rpcfw._cli.main import app
from tests.cli.conftest import TIMEOUT_S, Rpcfw

COMMANDS = ["run", "call", "list", "describe", "services", "bench", "new", "gen", "check"]


@pytest.mark.parametrize("command", COMMANDS)
def test_the_help_of_every_command_has_examples_and_exit_codes(rpcfw: Rpcfw, command: str) -> None:
    done = rpcfw(command, "--help")
    assert done.code == 0
    assert re.search(rf"\nExamples:\n  rpcfw {command}\b", done.out)
    assert "Exit codes: 0 success, 1 failure" in done.out


def _typed_names() -> list[tuple[list[str], list[str]]]:
    """Each command with the names of its options."""
    group: Any = typer.main.get_command(app)
    commands = [([name], inner) for name, inner in group.commands.items() if not hasattr(inner, "commands")]
    commands.append((["sim", "run"], group.commands["sim"].commands["run"]))
    return [
        (path, [name for one in inner.params for name in one.opts if name[0] == "-"])
        for path, inner in commands
    ]


@pytest.mark.parametrize("columns", [40, 80])
def test_help_is_whole_in_narrow_terminals(rpcfw: Rpcfw, columns: int) -> None:
    for path, options in _typed_names():
        page = rpcfw(*path, "--help", COLUMNS=str(columns)).out
        assert "…" not in page
        missing = [name for name in options if not re.search(rf"(^|\s){name}\b", page)]
        assert not missing, path
        words = page.split("Examples:")[0] + page.partition("\n\nExit codes")[2]
        assert max(map(len, words.splitlines()[1:])) <= columns
        assert max(map(len, page.splitlines())) <= 80, path


def test_the_help_shows_options_without_a_metavar(capsys: pytest.CaptureFixture[str]) -> None:
    def paint(color: Literal["red", "blue"] = "red", coats: int = 1) -> None: ...

    own = typer.Typer()
    own.command(cls=Command)(paint)
    own(["--help"], standalone_mode=False)
    page = capsys.readouterr().out
    assert "--color COLOR" in page
    assert "--coats COATS" in page


def test_the_help_lists_every_command(rpcfw: Rpcfw) -> None:
    done = rpcfw("--help")
    for command in COMMANDS:
        assert f"\n  {command} " in done.out
    assert "--install-completion" in done.out
    assert re.search(r"\n  5  breaking changes found \(check\)", done.out)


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
            "no such option: --metdata (Possible options: --data, --metadata, ",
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
