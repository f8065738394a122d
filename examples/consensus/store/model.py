"""A key of the store as a model for the checkers of `rpcfw.testing`: what operations do one after the other."""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple, cast

from rpcfw.testing import Operation


class KeyState(NamedTuple):
    """What a key holds, and since which revision. Where nobody was told that, it is None."""

    value: str | None = None
    revision: int | None = 0


class StoreKey:
    """One key. Of a write that succeeded the result is the new revision, or True; 0 or False where it changed nothing.

    get []: its result is [value, revision], or None where there is no such key. put [value], append [value], delete [].
    compare_and_set [revision, value].

    Revisions grow, so a write that has taken effect twice does not fit, even where the value would.
    """

    def initial(self) -> Hashable:
        """There is no such key."""
        return KeyState()

    def step(self, state: Hashable, operation: Operation) -> Hashable | None:
        """What it holds after the operation, None where the result cannot be."""
        held = cast("KeyState", state)
        is_known, result = operation.status == "ok", operation.result
        if operation.op == "get":
            if not is_known:
                return held
            if result is None:
                return held if held.value is None else None
            return (
                KeyState(*result) if result[0] == held.value and held.revision in (None, result[1]) else None
            )
        changed = self._written(held, operation)
        if not is_known:
            return held if changed is None else changed
        if changed is None or not result:
            return held if not result and (changed is None or held.revision is None) else None
        if result is True:
            return changed
        return (
            None
            if held.revision is not None and result <= held.revision
            else changed._replace(revision=result)
        )

    def only_reads(self, operation: Operation) -> bool:
        """Whether nothing is learned of the key either: a value that is read comes with its revision."""
        return operation.op == "get" and (operation.status != "ok" or operation.result is None)

    def _written(self, held: KeyState, operation: Operation) -> KeyState | None:
        """What it holds if the operation has its way; None where it changes nothing."""
        match operation.op, operation.args:
            case "put", [value]:
                return KeyState(value, None)
            case "append", [value]:
                return KeyState((held.value or "") + value, None)
            case "delete", []:
                return None if held.value is None else KeyState(None, None)
            case "compare_and_set", [revision, value]:
                found = 0 if held.value is None else held.revision
                return KeyState(value, None) if found in (None, revision) else None
        raise ValueError(f"{operation} is none of get, put, append, compare_and_set and delete")
