"""`JsonFormatter` writes one line of valid JSON for any record."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import json
import logging
from typing import Any, NamedTuple

import pytest

from rpcfw.telemetry import JsonFormatter


class Unprintable:
    def __str__(self) -> str:
        raise RuntimeError


@dataclasses.dataclass
class Account:
    password: str = dataclasses.field(repr=False)


class Pair(NamedTuple):
    left: int
    right: float


Color = enum.StrEnum("Color", ["red"])
CIRCULAR: list[Any] = [1]
CIRCULAR.append(CIRCULAR)
CASES = {
    "large integer": (-(2**70), -(2**70)),
    "huge integer": (2**20000, "0x1" + "0" * 5000),
    "keys": ({1: 1, None: 2, (1, 2): 3, "\udc80": 4}, {"1": 1, "null": 2, "(1, 2)": 3, r"\udc80": 4}),
    "surrogate": ("a\udc80", r"a\udc80"),
    "unicode": ("茶😀\x7f\x85\u2028\n", "茶😀\x7f\x85\u2028\n"),
    "not a number": (float("nan"), None),
    "circular": (CIRCULAR, [1, "[1, [...]]"]),
    "unprintable": (Unprintable(), "<unprintable Unprintable>"),
    "hidden field": (Account("secret"), "Account()"),
    "subclasses": (Pair(True, 0.5), [True, 0.5]),
    "enum": (Color.red, "red"),
    "date": (datetime.date(2026, 1, 2), "2026-01-02"),
}


def formatted(**fields: Any) -> dict[str, Any]:
    line = JsonFormatter().format(logging.makeLogRecord(fields))
    assert line.isascii()
    assert line.isprintable()
    return json.loads(line)


@pytest.mark.parametrize("name", CASES)
def test_any_value_is_written(name: str) -> None:
    value, expected = CASES[name]
    assert formatted(value=value)["value"] == expected


def test_a_deeply_nested_value_is_written() -> None:
    value: list[Any] = []
    for _ in range(3000):
        value = [value]
    assert formatted(value=value)["value"]


def test_a_message_that_cannot_be_formatted_is_written_with_its_arguments() -> None:
    assert formatted(msg="%d items", args=("two",))["message"] == "%d items % ('two',)"
