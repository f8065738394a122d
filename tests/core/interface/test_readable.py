"""Which values are read where another type is declared: the verdict is what msgspec does."""

from __future__ import annotations

import datetime
import decimal
import itertools
import uuid
from typing import Any, Literal

import msgspec
import pytest

from rpcfw._core.interface import schema_of
from rpcfw._core.interface.versions.comparison import fit_of
from rpcfw._core.interface.versions.drift import Fit

NOON = datetime.datetime(2026, 5, 1, 12)
VALUES: dict[Any, list[Any]] = {
    None: [None],
    bool: [True, False],
    int: [1, -2, 300],
    float: [1.5, 2.0],
    str: ["text", "2026-05-01", "12:00:00", "2026-05-01T12:00:00", "P1D", "1.5", str(uuid.UUID(int=7)), "a"],
    bytes: [b"", b"text"],
    datetime.datetime: [NOON, NOON.replace(tzinfo=datetime.UTC)],
    datetime.date: [NOON.date()],
    datetime.time: [NOON.time()],
    datetime.timedelta: [datetime.timedelta(1)],
    decimal.Decimal: [decimal.Decimal(3), decimal.Decimal("1.5")],
    uuid.UUID: [uuid.UUID(int=7)],
    Literal["a"]: ["a"],
    Literal[1, 2]: [1, 2],
    Literal["a", 1]: ["a", 1],
    Any: [None, 1, "a", [1], {"a": 1}],
    list[int]: [[], [1], [1, 2]],
    tuple[int, int]: [(1, 2)],
    dict[str, int]: [{"a": 1}],
}


@pytest.mark.slow_cases
@pytest.mark.parametrize(("writer", "reader"), [*itertools.permutations(VALUES, 2)], ids=str)
def test_type_compatibility_matches_the_codec(writer: Any, reader: Any) -> None:
    are_read = []
    for value in VALUES[writer]:
        try:
            msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=reader)
        except msgspec.ValidationError:
            are_read.append(False)
        else:
            are_read.append(True)
    verdict = fit_of(schema_of(writer)["type"], schema_of(reader)["type"], ({}, {}))
    if verdict is not Fit.SOME:  # then the value decides, and these are a few
        assert verdict is (Fit.ALL if all(are_read) else Fit.NONE)
        assert any(are_read) is all(are_read)
