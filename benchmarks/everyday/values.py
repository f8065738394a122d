"""Results without models, such as query rows and lists of numbers."""

import collections
import enum
from typing import Any, NamedTuple

import sqlalchemy

from benchmarks.everyday.cases import SIZES, Work


class Point(NamedTuple):
    """A row as a database driver returns it."""

    day: int
    total: float


class Status(enum.IntEnum):
    """An enum that is returned for an `int`."""

    OPEN = 0
    PAID = 1


def _query_rows(count: int) -> list[Any]:
    query = sqlalchemy.text(
        "WITH RECURSIVE days(day) AS (SELECT 1 UNION ALL SELECT day + 1 FROM days WHERE day < :count) "
        "SELECT day, day * 0.5 FROM days"
    )
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection:
        return list(connection.execute(query, {"count": count}))


_NUMBERS = range(max(SIZES))
VALUES: dict[Work, Any] = {
    Work.TUPLES: _query_rows(len(_NUMBERS)),
    Work.NAMED: [Point(number, number / 2) for number in _NUMBERS],
    Work.ENUMS: [Status(number % 2) for number in _NUMBERS],
    Work.COUNTERS: {str(number): collections.Counter(tea=number, milk=2, rice=3) for number in _NUMBERS},
    Work.FLOATS: [number / 2 for number in _NUMBERS],
    Work.LINES: {"lines": [{"id": number, "name": "tea", "price": 1.5} for number in _NUMBERS]},
}
