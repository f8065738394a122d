"""`Register`, the model of one key in a key-value store, with read, write, compare-and-set and delete.

The model describes sequential operations. The `ordering` module handles concurrent operations.
"""

from collections.abc import Hashable
from typing import Any, NamedTuple, cast

from rpcfw.testing._checkers.history import Operation, freeze

_ARGUMENTS = {"read": 0, "write": 1, "cas": 2, "delete": 0}


class Held(NamedTuple):
    """The state of a register, which holds its value or None if it is empty."""

    # The value is wrapped because None from `Model.step` means an impossible result, not an empty register.
    value: Hashable

    def __str__(self) -> str:
        return repr(self.value)


class Register:
    """The model of one key in a key-value store. Values are compared with `==`.

    It supports four operations:

    - `read []`: the result is the value, or None.
    - `write [value]`: the result is ignored.
    - `cas [old, new]`: the result is True if the value was `old` and is now `new`, and False otherwise.
    - `delete []`: a result of True or False indicates whether there was a value. Other results are ignored.

    Args:
        value: the initial value.
    """

    def __init__(self, value: Any = None) -> None:
        self._initial = Held(freeze(value))

    def initial(self) -> Hashable:
        """Return the initial state."""
        return self._initial

    def step(self, state: Hashable, operation: Operation) -> Hashable | None:
        """Return the state after the operation, or None if its result is impossible.

        Raises:
            ValueError: if a cas has the status "ok", but its result is not a bool.
        """
        held = cast("Held", state)
        op, args = operation.op, operation.args
        known = operation.status == "ok"
        if op == "read":
            return held if not known or held.value == freeze(operation.result) else None
        if op == "write":
            return Held(freeze(args[0]))
        if op == "cas":
            # A "successful" cas is one with the status "ok", even if its comparison failed and it returned False.
            if known and not isinstance(operation.result, bool):
                raise ValueError(f"{operation}: the result of a successful cas must be True or False")
            matches = held.value == freeze(args[0])
            if known and operation.result != matches:
                return None
            return Held(freeze(args[1])) if matches else held
        # The operation is a delete, because `only_reads` has rejected unsupported operations.
        if known and isinstance(operation.result, bool) and operation.result != (held.value is not None):
            return None
        return Held(None)

    def only_reads(self, operation: Operation) -> bool:
        """Return True for reads, and for operations whose result shows that they changed nothing.

        Raises:
            ValueError: if the operation or its arguments are not supported.
        """
        if _ARGUMENTS.get(operation.op) != len(operation.args):
            raise _unsupported(operation)
        if operation.op in ("cas", "delete"):
            return operation.status == "ok" and operation.result is False
        return operation.op == "read"


def _unsupported(operation: Operation) -> ValueError:
    forms = "read [], write [value], cas [old, new], delete []"
    return ValueError(f"{operation} is not a register operation; expected one of {forms}")
