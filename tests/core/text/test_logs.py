"""Text from a peer cannot forge lines in rpcfw's log records."""

from __future__ import annotations

import logging
import re
from pathlib import Path

import pytest

import rpcfw
from rpcfw._core.text.logs import get_logger

FORGED = "tea\nFORGED\x1b[2J\rFORGED\x85FORGED\u2028FORGED\udc80"


@rpcfw.service
class Shop:
    async def buy(self, sku: str) -> None:
        raise ValueError(sku)


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def assert_escaped(record: logging.LogRecord) -> None:
    lines = logging.Formatter().format(record).split("\n")
    assert record.getMessage().isprintable()
    assert all(line.isprintable() for line in lines)
    assert all(line.startswith("  ") for line in lines[1:] if line)
    assert any(r"FORGED\x1b[2J" in line for line in lines)


async def test_an_argument_in_a_handlers_error_is_escaped(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        rpcfw.serve(Shop(), listen="tcp://127.0.0.1:0") as server,
        rpcfw.connect(server.endpoint) as client,
    ):
        with pytest.raises(rpcfw.RpcError):
            await client.stub(Shop).buy(FORGED[:-1])
    (record,) = caplog.records
    assert_escaped(record)
    assert record.exc_info[1].args == (FORGED[:-1],)


@pytest.mark.parametrize("where", ["cause", "context", "note", "group", "source", "unprintable"])
def test_all_parts_of_a_traceback_are_escaped(caplog: pytest.LogCaptureFixture, where: str) -> None:
    error: Exception = UnprintableError() if where == "unprintable" else KeyError(1)
    if where == "note":
        error.add_note(FORGED)
    elif where == "group":
        error = ExceptionGroup("several", [error, ValueError(FORGED)])
    elif where == "source":
        error = SyntaxError("invalid", ("query", 1, None, FORGED))
    elif where == "context":
        error.__context__ = ValueError(FORGED)
    else:
        error.__cause__ = ValueError(FORGED)
    get_logger("rpcfw").error("failed", exc_info=error)
    assert_escaped(caplog.records[0])


def test_an_ordinary_record_keeps_its_template_and_traceback(caplog: pytest.LogCaptureFixture) -> None:
    error = ValueError("Bücher")
    error.__cause__ = error
    get_logger("rpcfw").error("%d of %s", 1, "茶", exc_info=error)
    (record,) = caplog.records
    assert (record.msg, record.args, record.exc_text) == ("%d of %s", (1, "茶"), "ValueError: Bücher")


def test_an_argument_that_cannot_be_printed_does_not_raise_in_the_filter() -> None:
    assert get_logger("rpcfw").filter(logging.makeLogRecord({"msg": "%s", "args": (UnprintableError(),)}))


def test_every_logger_name_is_passed_to_get_logger() -> None:
    source = "".join(path.read_text("utf-8") for path in Path(rpcfw.__file__).parent.rglob("*.py"))
    escaped = set(re.findall(r"= get_logger\((.*)\)", source))
    assert set(re.findall(r"(?m)^\w+ = logging\.getLogger\((.*)\)", source)) <= escaped
