"""Text from servers, registries and files is escaped, so it cannot move the cursor or forge a line."""

from __future__ import annotations

import io
import json
import logging
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rpcfw._cli.main import main
from rpcfw._cli.output import put_content, put_table, to_json
from rpcfw._cli.serve.log import FORMAT, LineFormatter
from rpcfw._core.text.printable import as_cell, as_line, as_text
from tests.cli.conftest import Done, Rpcfw, Running, processes

pytestmark = pytest.mark.scenarios

FEIGNED = "error: feigned"
HOSTILE = f"\x1b[31mred [bold]plain[/bold]\x9b2J\x07\b\r\n{FEIGNED} \u202etxt.exe"
MODULE = f"""
import dataclasses, logging
import rpcfw

HOSTILE = {HOSTILE!r}

@dataclasses.dataclass
class Item:
    sku: str = HOSTILE

class Gone(rpcfw.ServiceError):
    sku: str

class Closed(Exception):
    pass

@rpcfw.service("shop.Stock")
class Stock:
    __doc__ = HOSTILE

    async def echo(self) -> str:
        return HOSTILE

    async def item(self) -> Item:
        rpcfw.set_reply_metadata({{"note": HOSTILE}})
        return Item()

    async def refuse(self) -> None:
        raise rpcfw.RpcError(rpcfw.Code.NOT_FOUND, HOSTILE)

    async def fail(self) -> None:
        raise ValueError(HOSTILE)

    @rpcfw.method(raises=[Gone, Closed])
    async def gone(self, closed: bool = False) -> None:
        raise Closed(HOSTILE) if closed else Gone(HOSTILE)

    async def log(self) -> None:
        logging.getLogger("shop").warning("of a client: %s", HOSTILE)
        try:
            raise ValueError(HOSTILE)
        except ValueError:
            logging.getLogger("shop").exception("it failed")
        logging.getLogger("shop").warning("the end")

schema = rpcfw.spec_of(Stock).schema
schema["version"] = HOSTILE
schema["methods"][HOSTILE] = {{**schema["methods"]["item"], "name": HOSTILE, "doc": HOSTILE}}
schema["definitions"] = {{key: {{**one, "name": HOSTILE}} for key, one in schema["definitions"].items()}}
"""
SIMULATION = (
    f"async def fails(simulation):\n    simulation.record({HOSTILE!r})\n    assert False, {HOSTILE!r}\n"
)
RAW = set("\x1b\x9b\x07\b\r\u202e")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Running]]:
    place = tmp_path_factory.mktemp("hostile")
    (place / "stock.py").write_text(MODULE)
    with processes(place) as begin:
        running = begin("run", "stock.py", "--listen", "tcp://127.0.0.1:0", "--dev")
        yield running.serving()[0], running


@pytest.fixture
def ask(server: tuple[str, Running], rpcfw: Rpcfw, tmp_path: Path) -> Callable[..., Done]:
    """Runs a command at the server; `REGISTRY` is a file that lists it, and a node that is not there."""
    from urllib.parse import quote

    url, _ = server
    zone = quote(HOSTILE)
    listed = {"shop.Stock": [f"{url}?zone={zone}", f"unix:///{zone}?zone={zone}"]}
    (tmp_path / "services.json").write_text(json.dumps({"services": listed}))
    (tmp_path / "sims.py").write_text(SIMULATION)
    schema = {"service": HOSTILE, "version": HOSTILE, "methods": {}}
    (tmp_path / "old.json").write_text(json.dumps(schema))
    (tmp_path / "new.json").write_text(json.dumps({**schema, "version": f"{HOSTILE} 2"}))
    places = {"REGISTRY": f"file://{tmp_path}/services.json", "FOLDER": str(tmp_path), "SERVER": url}

    def run(*arguments: str) -> Done:
        for name, value in places.items():
            arguments = tuple(argument.replace(name, value) for argument in arguments)
        return rpcfw(*arguments, RPCFW_ENDPOINT=url)

    return run


COMMANDS = [
    "list",
    "describe shop.Stock",
    "call shop.Stock.item --show-metadata",
    "call shop.Stock.refuse",
    "call shop.Stock.refuse --debug",
    "call shop.Stock.refuse --why -e REGISTRY",
    "call shop.Stock.fail",
    "call shop.Stock.gone",
    "call shop.Stock.gone closed=true",
    "call shop.Stock.nothing",
    "services --registry REGISTRY",
    "bench SERVER shop.Stock.refuse --calls 1",
    "bench REGISTRY shop.Stock.refuse --calls 5",
    "check FOLDER/old.json FOLDER/new.json",
    "sim run FOLDER/sims.py:fails --seed 1",
]


@pytest.mark.slow_cases
@pytest.mark.parametrize("command", COMMANDS)
def test_no_command_prints_untrusted_text_unescaped(ask: Callable[..., Done], command: str) -> None:
    done = ask(*command.split())
    printed = done.out + done.err
    assert RAW.isdisjoint(printed)
    assert not any(line.startswith(FEIGNED) for line in printed.splitlines())
    assert "red [bold]plain[/bold]" in printed


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ("list --json", lambda told: told[0]["doc"]),
        ("describe shop.Stock --json", lambda told: told["doc"]),
        ("describe shop.Stock --schema", lambda told: told["services"][0]["version"]),
        ("call shop.Stock.echo --json", lambda told: told),
        ("call shop.Stock.refuse --json", lambda told: told["message"]),
        ("call shop.Stock.gone --json", lambda told: told["fields"]["sku"]),
        ("services --registry REGISTRY --json", lambda told: told[0]["labels"]["zone"]),
        ("bench SERVER shop.Stock.refuse --calls 1 --json", lambda told: told["errors"][0]["example"]),
        ("check FOLDER/old.json FOLDER/new.json --json", lambda told: told["changes"][0]["service"]),
    ],
)
def test_json_keeps_each_value_exactly(
    ask: Callable[..., Done], command: str, told: Callable[..., str]
) -> None:
    done = ask(*command.split())
    assert RAW.isdisjoint(done.out + done.err)
    assert told(json.loads(done.out or done.err)) == HOSTILE


def test_a_text_reply_is_exact_in_a_pipe_and_escaped_in_a_terminal(
    ask: Callable[..., Done], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert ask("call", "shop.Stock.echo").out == f"{HOSTILE}\n".replace(
        "\r\n", "\n"
    )  # matches click's runner
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    put_content("1\r\n2\x1b[2J")
    assert capsys.readouterr().out == "1\n2\\x1b[2J\n"


def test_a_table_has_our_own_colours_in_a_terminal_and_none_of_others(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    put_table(["SERVICE", "ABOUT"], [["shop.Stock", "\x1b[31mred"]])
    printed = capsys.readouterr().out
    assert "\x1b[1mSERVICE" in printed
    assert "\\x1b[31mred" in printed
    assert "\x1b[31m" not in printed


def test_a_server_logs_a_line_for_each_record(server: tuple[str, Running], ask: Callable[..., Done]) -> None:
    _, running = server
    ask("call", "shop.Stock.log")
    running.wait_for("the end")
    assert RAW.isdisjoint(running.text)
    assert not any(line.startswith(FEIGNED) for line in running.lines)
    (line,) = (line for line in running.lines if "of a client" in line)
    assert line.endswith(as_line(HOSTILE))


def test_another_formatter_of_the_same_record_is_not_disturbed() -> None:
    try:
        raise ValueError("one")
    except ValueError:
        record = logging.LogRecord("shop", logging.ERROR, "", 1, "failed", None, sys.exc_info())
    plain = logging.Formatter(FORMAT)
    before = plain.format(record)
    assert "\n  Traceback" in LineFormatter(FORMAT).format(record)
    assert plain.format(record) == before


def test_letters_and_spaces_of_all_scripts_stay() -> None:
    text = "Bücher\u00a0№ 1\u3000茶 👩\u200d💻 a\u200cb\t|"
    assert as_text(text) == as_line(text) == as_cell(text) == text


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_a_terminal_that_lacks_a_letter_gets_json_that_is_right_and_text_that_can_be_read(
    encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(data, encoding=encoding))
    print(to_json({"sku": "茶"}))
    monkeypatch.setattr(sys, "argv", ["rpcfw", "--version"])
    with pytest.raises(SystemExit):
        main()
    print("茶", flush=True)
    document, _, text = data.getvalue().splitlines()
    assert json.loads(document) == {"sku": "茶"}
    assert text == rb"\u8336"
