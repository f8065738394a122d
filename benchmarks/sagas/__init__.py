"""A three-step saga in `rpcfw.transactions` and a three-step workflow in DBOS, on PostgreSQL.

This module defines the workload that both share. Each step increments one random row, and returns its new value.
"""

import random
from collections.abc import Awaitable, Callable

from sqlalchemy import text

ROWS = 10_000
UPDATE = text("UPDATE counters SET value = value + :amount WHERE id = :row RETURNING value")

Run = Callable[[float], Awaitable[int]]
"""A function that starts sagas until a `time.monotonic` deadline, waits for them, and returns their number."""


def random_rows() -> list[int]:
    """Return the rows that the three steps of a saga update."""
    return random.sample(range(ROWS), 3)
