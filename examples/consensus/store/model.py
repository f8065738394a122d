"""A sequential model of one key, for the consistency checkers in `rpcfw.testing`."""

from collections.abc import Hashable
from typing import NamedTuple, cast

from rpcfw.testing import Operation


class KeyState(NamedTuple):
    """A key's value and revision. The revision is None if no client has observed it."""

    value: str | None = None
    revision: int | None = 0


class StoreKey:
    """A model of one key.

    The operations are get [], put [value], append [value], delete [] and compare_and_set [revision, value]. A get
    returns [value, revision], or None for a missing key. A write returns the new revision or True, or else 0 or False
    if it changed nothing.

    Revisions increase, so a write that was applied twice is detected even if the value is the same.
    """

    def initial(self) -> Hashable:
        """Return the initial state, in which the key does not exist."""
        return KeyState()

    def step(self, state: Hashable, operation: Operation) -> Hashable | None:
        """Return the state after an operation, or None if its result is impossible."""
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
        """Return whether an operation leaves the state unchanged. A read that finds a value reveals its revision."""
        return operation.op == "get" and (operation.status != "ok" or operation.result is None)

    def _written(self, held: KeyState, operation: Operation) -> KeyState | None:
        """Return the state after a successful write, or None if the write would change nothing."""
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
        raise ValueError(f"{operation} is not one of get, put, append, compare_and_set and delete")
