"""Finds the steps that wait for their coordinator, which may have lost its record of them in a failover."""

from __future__ import annotations

import dataclasses
import re

from rpcfw.transactions._participant import stored_names
from rpcfw.transactions._store import Store, fetch

_HELD = """SELECT id, transaction_id, busy_until, arguments FROM rpcfw_steps
    WHERE delete_at IS NULL AND state IN ('running', 'done', 'undoing') ORDER BY id LIMIT 1000"""
_ATTEMPT = re.compile(" [0-9a-f]{32}$")
"""The suffix that an external step adds to the ID of its transaction."""


@dataclasses.dataclass(frozen=True, slots=True)
class HeldStep:
    """A reservation, or another step whose record is kept until its follow-up has run.

    Attributes:
        id: The ID of its transaction.
        branch: The ID of the step.
        started_at: A Unix timestamp.
        parameters: The names of its arguments. Their values may be secret.
    """

    id: str
    branch: str
    started_at: float
    parameters: list[str]


async def held_steps(store: Store) -> list[HeldStep]:
    """Return the oldest 1,000 held steps in a participant's database."""
    found = []
    for branch, stored_id, busy_until, arguments in await fetch(store, _HELD):
        id = _ATTEMPT.sub("", stored_id) if busy_until else stored_id
        found.append(HeldStep(id, branch, int(branch[:12], 16) / 1000, stored_names(arguments)))
    return found
