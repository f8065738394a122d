"""Finds the steps that wait for their coordinator, which may have lost its record of them in a failover."""

import dataclasses
import re

from rpcfw.transactions._participant import stored_method, stored_names
from rpcfw.transactions._store import Store, created_at_ms, fetch, has_column

_HELD = """SELECT id, transaction_id, busy_until > 0, arguments, {method} FROM rpcfw_steps
    WHERE delete_at IS NULL AND state IN ('running', 'done', 'undoing') ORDER BY id LIMIT 1000"""
_CLAIM_SUFFIX = re.compile(" [0-9a-f]{32}$")
"""While an external step runs, it claims its row: it sets `busy_until`, and appends a unique ID to `transaction_id`."""


@dataclasses.dataclass(frozen=True, slots=True)
class HeldStep:
    """A step whose record is kept until its follow-up has run, such as a step that reserves stock.

    A follow-up is the method that confirms or undoes a step once its transaction is decided.

    Attributes:
        id: The ID of its transaction.
        branch: The ID of the step.
        method: The path of its method, or None if the record does not name it.
        started_at: A Unix timestamp.
        parameters: The names of its arguments. Their values may be secret.
    """

    id: str
    branch: str
    method: str | None
    started_at: float
    parameters: list[str]


async def held_steps(store: Store) -> list[HeldStep]:
    """Return the oldest 1,000 held steps in a participant's database."""
    found = []
    query = _HELD.format(method="method" if await has_column(store, "rpcfw_steps", "method") else "NULL")
    # The column `id` identifies the step, so it becomes `branch`. `HeldStep.id` comes from `transaction_id`.
    for branch, stored_id, is_claimed, arguments, column in await fetch(store, query):
        id = _CLAIM_SUFFIX.sub("", stored_id) if is_claimed else stored_id
        method = stored_method(column).path or None
        found.append(HeldStep(id, branch, method, created_at_ms(branch) / 1000, stored_names(arguments)))
    return found
