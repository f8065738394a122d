"""Searches for an order of the operations on one object that is consistent with their results and timestamps.

This is Wing and Gong's algorithm ("Testing and verifying concurrent objects", 1993) with Lowe's memoisation ("Testing
for linearizability", 2017). A `Model` describes the object. The `linearizability` module handles histories, keys and
results.
"""

import math
from collections.abc import Hashable, Iterable, Iterator
from typing import NamedTuple, Protocol

from rpcfw.testing._checkers.history import Operation, freeze

MAX_CONFIGURATIONS = 1_000_000
"""The maximum number of search states stored for one key (about 300 MB) before it is reported as undecided."""


class Model(Protocol):
    """The sequential behaviour of an object, for `check_linearizable`. A model must be deterministic and stateless."""

    def initial(self) -> Hashable:
        """Return the state before any operation."""
        ...

    def step(self, state: Hashable, operation: Operation) -> Hashable | None:
        """Return the state after the operation, or None if the operation's result is impossible in this state.

        A state must never be None. Ignore the operation's result unless its status is "ok".
        """
        ...

    def only_reads(self, operation: Operation) -> bool:
        """Return whether the operation is read-only, taking its result into account.

        It is always safe to return False, but returning True speeds up the search. This method is called for every
        operation before the search starts, so it should raise `ValueError` if the operation is not supported.
        """
        ...


class _Configuration(NamedTuple):
    """A state of the linearizability search: the operations ordered so far, and the object's resulting state."""

    # base: the number of leading successful operations that have all been ordered.
    # window: a bit mask of the later successful operations that have been ordered.
    # unknown_mask: a bit mask of the operations with an unknown outcome that have been ordered.
    # state: the model's state after the ordered operations.
    # last_is_unknown: whether the most recently ordered operation has an unknown outcome.
    # state_before_last: the model's state before that operation, if `last_is_unknown` is true.

    base: int
    window: int
    unknown_mask: int
    state: Hashable
    last_is_unknown: bool = False
    state_before_last: Hashable = None


class Search:
    """A depth-first search for a sequential order of concurrent operations that explains their results."""

    # Three optimizations reduce the search space:
    # - Operations with an unknown outcome are optional. If a state was reached by using only A, reaching it again by
    #   using A and B allows no new order, so the second visit is skipped.
    # - A read-only operation is placed as early as possible.
    # - An operation with an unknown outcome is omitted if the next operation overwrites its effect.

    def __init__(
        self,
        operations: Iterable[Operation],
        model: Model,
        max_configurations: int,
        max_steps: float = math.inf,
    ) -> None:
        ordered = sorted(operations, key=lambda operation: operation.called)
        self.model = model
        self.known = [operation for operation in ordered if operation.status == "ok"]
        self.unknown = [
            operation
            for operation in ordered
            if operation.status == "unknown" and not model.only_reads(operation)
        ]
        self.max_configurations = max_configurations
        self.steps_left = max_steps
        self.longest: list[Operation] = []
        """The longest order found, if `keep_longest` was set."""
        self.longest_state = model.initial()
        self._called = [operation.called for operation in self.known]
        self._returned = [return_time(operation) for operation in self.known]
        self._is_read_only = [model.only_reads(operation) for operation in self.known]
        self._twin = _twins(self.unknown)

    def run(self, keep_longest: bool = False) -> bool | None:
        """Return whether a valid order exists, or None if the search exceeded its limits."""
        start = _Configuration(base=0, window=0, unknown_mask=0, state=self.model.initial())
        # Maps a configuration, ignoring its `unknown_mask`, to the masks with which it was reached.
        seen: dict[_Configuration, list[int]] = {}
        remembered = 0
        stack = [self._moves(start)]
        path: list[Operation] = []
        most = 0
        while stack:
            move = next(stack[-1], None)
            if move is None:
                stack.pop()
                if path:
                    path.pop()
                continue
            operation, configuration = move
            if configuration.base == len(self.known):
                return True
            unknown_mask = configuration.unknown_mask
            earlier_masks = seen.setdefault(configuration._replace(unknown_mask=0), [])
            # Skip this state if an earlier visit used a subset of these operations with unknown outcomes, and so had
            # at least the same choices left.
            if any((earlier & unknown_mask) == earlier for earlier in earlier_masks):
                continue
            if remembered >= self.max_configurations or self.steps_left <= 0:
                return None
            remembered += 1
            earlier_masks.append(unknown_mask)
            stack.append(self._moves(configuration))
            path.append(operation)
            if keep_longest and configuration.base + configuration.window.bit_count() > most:
                most = configuration.base + configuration.window.bit_count()
                self.longest, self.longest_state = path.copy(), configuration.state
        # The loop only detects success after a move. Without successful operations, the empty order is already valid.
        return not self.known

    def _candidates(self, base: int, window: int) -> tuple[list[int], float]:
        """Find the successful operations that could come next in the sequential order."""
        # Returns their indexes and the earliest time at which one of them returned. An operation with an unknown
        # outcome can only come next if it started by that time.
        found: list[int] = []
        first_return = math.inf
        index = base
        while index < len(self.known) and self._called[index] <= first_return:
            if not window & 1:
                found.append(index)
                first_return = min(first_return, self._returned[index])
            window >>= 1
            index += 1
        return found, first_return

    def _moves(self, at: _Configuration) -> Iterator[tuple[Operation, _Configuration]]:
        found, first_return = self._candidates(at.base, at.window)
        legal: list[tuple[int, Hashable]] = []
        has_valid_read = False
        for index in found:
            operation = self.known[index]
            after = self._step(at.state, operation)
            if after is None or self._overwrites_last_unknown(at, operation, after):
                continue
            # A valid read changes nothing, so it can always come next, and no alternative needs to be tried.
            if self._is_read_only[index]:
                legal = [(index, after)]
                has_valid_read = True
                break
            legal.append((index, after))
        legal.sort(key=lambda move: self._returned[move[0]])  # operations usually take effect in return order
        for index, after in legal:
            base, window = _take(at.base, at.window, index)
            yield self.known[index], _Configuration(base, window, at.unknown_mask, after)
        if has_valid_read:
            return
        for index, operation in enumerate(self.unknown):
            if operation.called > first_return:
                break
            twin = self._twin[index]
            # Skip an operation that is already ordered, or whose identical predecessor is not.
            if at.unknown_mask >> index & 1 or (twin is not None and not at.unknown_mask >> twin & 1):
                continue
            after = self._step(at.state, operation)
            # An operation with an unknown outcome need not have happened, so it only helps if it changes the state.
            if after is None or after == at.state or self._overwrites_last_unknown(at, operation, after):
                continue
            mask = at.unknown_mask | 1 << index
            successor = _Configuration(
                at.base, at.window, mask, after, last_is_unknown=True, state_before_last=at.state
            )
            yield operation, successor

    def _step(self, state: Hashable, operation: Operation) -> Hashable | None:
        self.steps_left -= 1
        return self.model.step(state, operation)

    def _overwrites_last_unknown(self, at: _Configuration, operation: Operation, after: Hashable) -> bool:
        """Return whether the previous operation can be left out of the search.

        This is the case if its outcome is unknown and the given operation overwrites its effect.
        """
        return at.last_is_unknown and self._step(at.state_before_last, operation) == after


def _take(base: int, window: int, index: int) -> tuple[int, int]:
    """Mark a successful operation as ordered, and return the new `base` and `window` of the `_Configuration`."""
    window |= 1 << (index - base)
    ordered = (~window & (window + 1)).bit_length() - 1  # count the trailing one bits
    return base + ordered, window >> ordered


def return_time(operation: Operation) -> float:
    """Return the time at which a successful operation returned."""
    if operation.returned is None:
        raise ValueError(f"operation {operation} has status 'ok' but no return time")
    return operation.returned


def _twins(operations: list[Operation]) -> list[int | None]:
    """For each operation, return the index of the previous identical operation, or None if there is none."""
    # This lets the search avoid trying identical operations in different orders.
    last: dict[Hashable, int] = {}
    twins: list[int | None] = []
    for index, operation in enumerate(operations):
        same = (operation.op, freeze(operation.args))
        twins.append(last.get(same))
        last[same] = index
    return twins
