"""JSON output has the values and the layout of the standard library's encoder."""

from __future__ import annotations

import enum
import io
import json
import math
from typing import Any, Literal

import pytest

from rpcfw._cli.output import to_json
from rpcfw._cli.values import jsonable
from rpcfw._core.text.printable import as_json


class Size(enum.IntEnum):
    LARGE = 3


def nested(depth: int) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = [value]
    return value


VALUES = {
    "layout": {"a": [1, 2.5, {}, [], {"b": None}], "c,\n  d": 'e,\n  "f": g', "": True},
    "64 bits": [2**64 - 1, -(2**63)],
    "over 64 bits": [2**64 + 1, -(2**63) - 1],
    "not finite": [math.nan, math.inf, -math.inf, -0.0],
    "keys": {1: "a", None: "b", b"c": "d", 2.5: "e"},
    "surrogates": {"\udc80": "caf\udce9"},
    "controls": "".join(map(chr, [*range(0xA1), 0x2028, 0x202E, 0x2066])),
    "unicode": "caf\xe9 \U0001f600",
    "enum": Size.LARGE,
    "deep": nested(260),
}


@pytest.mark.sampled
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("name", VALUES)
def test_output_is_identical_to_that_of_the_standard_library(
    name: str, indent: Literal[2] | None, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(io.BytesIO(), encoding=encoding))
    expected = json.dumps(jsonable(VALUES[name]), ensure_ascii=encoding != "utf-8", indent=indent)
    assert to_json(VALUES[name], indent=indent) == as_json(expected)


def test_floats_keep_their_values() -> None:
    floats = [1e-7, 1e-5, 1e16, 0.1 + 0.2, 5e-324, 1.7976931348623157e308, 3.0]
    assert repr(json.loads(to_json(floats))) == repr(floats)
