"""The branch guard, which records each branch action in the same local transaction that applies it.

This makes actions idempotent. An action that undoes another one first closes it. If the original action has not arrived
yet, there is nothing to undo, and it is rejected when it does arrive. Seata calls these two cases empty rollback and
hanging, and dtm calls this table a barrier.
"""

import json
import time
from collections.abc import Callable, Collection
from typing import Any

import rpcfw
from examples.transactions.database import Tables

TABLE = """
CREATE TABLE IF NOT EXISTS branch_actions (
    gid VARCHAR(100) NOT NULL,
    branch VARCHAR(100) NOT NULL,
    action VARCHAR(100) NOT NULL,
    is_closed INTEGER NOT NULL,
    arguments TEXT NOT NULL,
    result TEXT NOT NULL,
    written_at BIGINT NOT NULL,
    PRIMARY KEY (gid, branch, action),
    UNIQUE (written_at, gid, branch, action)
)
"""
PRUNED_AT_ONCE = 100
"""Maximum number of transactions to prune in one local transaction, to avoid blocking other writers."""
now = time.time
"""Return the current Unix timestamp."""
_THIS = "WHERE gid = ? AND branch = ? AND action = ?"
_NOT_JSON = "__rpcfw_not_json__"


class Closed(Exception):
    """The action was undone before it arrived, so it will never run."""


class Guard:
    """The guard rows of one branch, accessed within a local transaction."""

    def __init__(self, tables: Tables, gid: str, branch: str) -> None:
        self._tables = tables
        self._branch = gid, branch

    def once(self, action: str, work: Callable[[Tables], Any], arguments: str = "[]") -> Any:
        """Run an action once. If it has already run, return its stored result, decoded from JSON.

        Raises Closed if the action was closed, and RpcError if it has run but its result was not JSON data.
        """
        if self._add(action, arguments, is_closed=False):
            result = work(self._tables)
            if result is not None:
                text = json.dumps(result, default=lambda _: _NOT_JSON)
                self._tables.run(f"UPDATE branch_actions SET result = ? {_THIS}", text, *self._branch, action)
            return result
        is_closed, _, result = self._row(action)
        if is_closed:
            raise Closed
        if _NOT_JSON in result:
            raise rpcfw.RpcError(
                rpcfw.Code.ABORTED, "cannot retry a step whose `transact` result is not JSON"
            )
        return json.loads(result)

    def close(self, action: str) -> str | None:
        """Return the arguments that an action ran with. If it has not run, block it permanently and return None."""
        if self._add(action, "[]", is_closed=True):
            return None
        is_closed, arguments, _ = self._row(action)
        return None if is_closed else arguments

    def result(self, action: str) -> Any:
        """Return the stored result of an action, or None if it has not run."""
        rows = self._tables.rows(f"SELECT result FROM branch_actions {_THIS}", *self._branch, action)
        return json.loads(rows[0][0]) if rows else None

    def void(self, action: str) -> None:
        """Close an action that has run without effect, so that it is not undone."""
        self._tables.run(f"UPDATE branch_actions SET is_closed = 1 {_THIS}", *self._branch, action)

    def forget(self) -> None:
        """Delete the branch's rows. Only call this if something else prevents duplicates."""
        self._tables.run("DELETE FROM branch_actions WHERE gid = ? AND branch = ?", *self._branch)

    def _add(self, action: str, arguments: str, *, is_closed: bool) -> bool:
        gid, branch = self._branch
        return self._tables.add(
            "branch_actions",
            gid=gid,
            branch=branch,
            action=action,
            is_closed=int(is_closed),
            arguments=arguments,
            result="null",
            written_at=int(now()),
        )

    def _row(self, action: str) -> tuple[int, str, str]:
        query = f"SELECT is_closed, arguments, result FROM branch_actions {_THIS}"
        [(is_closed, arguments, result)] = self._tables.rows(query, *self._branch, action)
        return is_closed, arguments, result


class Watched:
    """A `Tables` wrapper that records in `has_changes` whether any statement may have changed a row."""

    def __init__(self, tables: Tables) -> None:
        self._tables, self.has_changes = tables, False

    def __getattr__(self, name: str) -> Any:
        """Return a method of `Tables`."""

        def watched(text: str, /, *values: Any, **columns: Any) -> Any:
            result = getattr(self._tables, name)(text, *values, **columns)
            self.has_changes |= bool(result) and not (
                name == "rows" and text.lstrip()[:6].upper() == "SELECT"
            )
            return result

        return watched


def branches(tables: Tables, gid: str) -> set[str]:
    """Return the names of the transaction's branches that have guard rows."""
    return {name for (name,) in tables.rows("SELECT branch FROM branch_actions WHERE gid = ?", gid)}


def prune(tables: Tables, keep_s: float, needed: Collection[str]) -> bool:
    """Delete a batch of rows older than `keep_s`, except those of `needed` gids. Return whether more may remain."""
    before = int(now() - keep_s)
    places = ", ".join("?" * len(needed))
    query = f"""SELECT DISTINCT gid FROM branch_actions
        WHERE written_at < ? AND gid NOT IN ({places or "''"}) LIMIT {PRUNED_AT_ONCE}"""
    rows = tables.rows(query, before, *needed)
    for (gid,) in rows:
        tables.run("DELETE FROM branch_actions WHERE gid = ? AND written_at < ?", gid, before)
    return len(rows) == PRUNED_AT_ONCE
