"""`rpcfw gen` and `rpcfw check` without arguments, which read `[tool.rpcfw]` in pyproject.toml."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.conftest import Done, Rpcfw

CONTRACT = """
import dataclasses
from typing import Protocol
import rpcfw

@dataclasses.dataclass
class Item:
    sku: str

@rpcfw.service("depot.Stock")
class Stock(Protocol):
    async def count(self, item: Item) -> int: ...
"""
OUTPUTS = 'contract = "depot"\npython = "depot/stubs"\nproto = "protos"\nopenapi = "api"\n'
RELEASED = 'released = "schemas/released.json"\n'
GENERATED = {
    "depot/stubs/__init__.py",
    "depot/stubs/stock.py",
    "depot/stock_proto_lock.py",
    "protos/depot.proto",
    "api/openapi.json",
}


def configure(table: str) -> None:
    Path("pyproject.toml").write_text(f"[tool.rpcfw]\n{table}")


def change(old: str, new: str) -> None:
    Path("depot/stock.py").write_text(CONTRACT.replace(old, new))


def forget_contract() -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "depot"]:
        del sys.modules[name]


@pytest.fixture
def run(rpcfw: Rpcfw, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rpcfw]:
    """Run commands in a project. Each one imports the contract again, as a new process would."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    (folder / "depot").mkdir()
    (folder / "depot/__init__.py").touch()
    (folder / "depot/stock.py").write_text(CONTRACT)
    configure(OUTPUTS + RELEASED)

    def command(*arguments: str) -> Done:
        forget_contract()
        return rpcfw(*arguments)

    yield command
    forget_contract()


def test_gen_writes_every_output_but_not_the_released_schema(run: Rpcfw) -> None:
    done = run("gen")
    assert (done.code, done.err) == (0, "")
    assert {*done.out.splitlines()} == {f"wrote {path}" for path in GENERATED}
    assert not Path("schemas").exists()
    assert run("gen").out == "depot/stubs is up to date\nprotos is up to date\napi is up to date\n"


def test_the_outputs_equal_those_of_the_commands_with_a_target(run: Rpcfw) -> None:
    configure(f"{OUTPUTS}width = 70")
    run("gen")
    assert run("gen", "depot", "-o", "depot/stubs", "--width", "70", "--check").code == 0
    assert run("gen", "depot", "-o", "protos", "--lang", "proto", "--check").code == 0
    assert run("gen", "depot", "-o", "api", "--lang", "openapi", "--check").code == 0


def test_gen_prints_one_json_document(run: Rpcfw, folder: Path) -> None:
    document = json.loads(run("gen", "--json").out)
    assert {*document["files"]} == {*document["changed"]} == {str(folder / path) for path in GENERATED}
    assert json.loads(run("gen", "--check", "--json").out) == []


def test_gen_works_if_the_contract_imports_stubs_that_do_not_exist_yet(run: Rpcfw) -> None:
    caller = "import rpcfw\nfrom depot.stubs import StockStub\n@rpcfw.service('depot.Till')\nclass Till:\n"
    Path("depot/till.py").write_text(f"{caller}    async def total(self) -> int: return 0\n")
    assert run("gen").code == 0
    assert "depot.Till" in Path("api/openapi.json").read_text()


@pytest.mark.parametrize("command", [["check"], ["gen", "--check"]])
def test_every_stale_output_is_reported_and_nothing_is_written(run: Rpcfw, command: list[str]) -> None:
    configure(OUTPUTS)
    run("gen")
    assert run(*command).code == 0
    change("Item", "Article")
    before = {path: Path(path).read_text() for path in GENERATED}
    done = run(*command)
    assert (done.code, done.err) == (5, "to fix it: rpcfw gen\n")
    for path in GENERATED - {"depot/stubs/__init__.py"}:
        assert f"{path}: stale\n" in done.out
    assert before == {path: Path(path).read_text() for path in GENERATED}
    run("gen")
    assert run(*command).code == 0


@pytest.mark.slow
def test_a_breaking_change_fails_until_the_schema_is_released_again(run: Rpcfw) -> None:
    run("gen")
    saved = run("gen", "--schema")
    # Nothing may go to stdout, which a user may redirect to the same file.
    assert (saved.code, saved.out, saved.err) == (0, "", "wrote schemas/released.json\n")
    assert Path("schemas/released.json").read_text() == run("gen", "depot", "--schema").out
    assert run("check").code == 0

    change("sku: str", "sku: int")
    unnumbered = run("check")
    assert unnumbered.code == 5
    assert "cannot be compared with schemas/released.json until its lock file is up to date" in unnumbered.err

    run("gen")
    assert run("gen", "--check").code == 0
    done = run("check", "--json")
    document = json.loads(done.out)
    assert (done.code, document["stale"]) == (5, [])
    assert document["compatibility"] == json.loads(
        run("check", "schemas/released.json", "depot", "--json").out
    )

    run("gen", "--schema")
    assert run("check").code == 0


@pytest.mark.slow
def test_check_reports_stale_outputs_and_then_breaking_changes(run: Rpcfw) -> None:
    configure(f'contract = "depot"\npython = "depot/stubs"\n{RELEASED}')
    run("gen")
    run("gen", "--schema")
    change("-> int", "-> str")
    done = run("check")
    assert done.code == 5
    assert done.out.index("depot/stubs/stock.py: stale") < done.out.index("BREAKING")


@pytest.mark.slow
def test_a_safe_change_only_fails_until_gen_has_run(run: Rpcfw) -> None:
    run("gen")
    run("gen", "--schema")
    change("sku: str", "sku: str\n    size: int = 0")
    done = run("check")
    assert done.code == 5
    assert "BREAKING" not in done.out
    run("gen")
    assert run("check").code == 0


def test_check_fails_if_the_released_schema_is_missing(run: Rpcfw) -> None:
    done = run("check")
    assert done.code == 2
    assert "schemas/released.json does not exist; create it with `rpcfw gen --schema`" in done.err


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "pyproject.toml has no [tool.rpcfw] table; add one"),
        ("tool = 1", "pyproject.toml has no [tool.rpcfw] table; add one"),
        ("[tool]\nrpcfw = 'depot'", "pyproject.toml has no [tool.rpcfw] table; add one"),
        ("[tool.rpcfw", "cannot read pyproject.toml: Expected ']'"),
        ("[tool.rpcfw]\npython = 'stubs'", "has no contract; set it to the module or package"),
        (
            "[tool.rpcfw]\npyton = 'stubs'",
            "unknown key 'pyton'; use contract, python, proto, openapi, released",
        ),
        ("[tool.rpcfw]\ncontract = ['a']", "has contract = ['a']; set it to the module or package"),
        ("[tool.rpcfw]\npython = true", "has python = True; set it to a folder"),
        ("[tool.rpcfw]\nproto = ''", "has proto = ''; set it to a folder"),
        ("[tool.rpcfw]\nreleased = 'depot'", "has released = 'depot'; set it to a .json file"),
        ("[tool.rpcfw]\nwidth = '88'", "has width = '88'; set it to a line length of at least 60"),
        ("[tool.rpcfw]\nwidth = 59", "has width = 59; set it to a line length of at least 60"),
        ("[tool.rpcfw]\ncontract = 'depot'", "has no output; set python, proto or openapi to a folder"),
    ],
)
@pytest.mark.parametrize("command", ["gen", "check"])
def test_an_invalid_table_is_rejected(run: Rpcfw, command: str, text: str, message: str) -> None:
    Path("pyproject.toml").write_text(text)
    done = run(command)
    assert (done.code, done.out) == (2, "")
    assert message in done.err


def test_a_missing_pyproject_is_reported(run: Rpcfw) -> None:
    Path("pyproject.toml").unlink()
    done = run("gen")
    assert done.code == 2
    assert "no pyproject.toml in the current folder; run the command in your project's folder" in done.err


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("gen -o stubs", "--output requires a module or package"),
        ("gen --lang python", "--lang requires a module or package"),
        ("gen --width 110", "--width requires a module or package"),
        ("gen --from-proto", "--from-proto requires .proto files"),
        ("gen -I protos", "--include requires .proto files"),
        ("gen --schema --check", "use `rpcfw check`"),
        ("gen --schema", "has no released; set it to a .json file"),
        ("check released.json", "missing argument NEW"),
    ],
)
def test_arguments_that_would_have_no_effect_are_rejected(run: Rpcfw, command: str, message: str) -> None:
    configure(OUTPUTS)
    done = run(*command.split())
    assert (done.code, done.out) == (2, "")
    assert message in done.err


def test_a_target_ignores_the_table(run: Rpcfw) -> None:
    configure("unknown = 1")
    assert run("gen", "depot", "-o", "stubs").out == "wrote stubs/__init__.py\nwrote stubs/stock.py\n"
