"""What is replicated: a state that changes by commands alone."""

from __future__ import annotations

from typing import Any, Protocol


class UnknownCommand(ValueError):
    """`StateMachine.apply` cannot read a command: a newer version of the program has proposed it.

    The member ends with this error: if it went on without the command, its state would differ from that of the others.
    The updated program applies it when it starts.
    """


class StateMachine(Protocol):
    """Every member applies the same commands in the same order, and so has the same state.

    That holds if nothing else decides: no clock, no chance, no file, no call to another service. What depends on these
    is decided before by the proposer, and written into the command.
    """

    def apply(self, command: bytes) -> Any:
        """Change the state, and say what the proposer is told. A command that cannot be done changes nothing.

        Raises:
            UnknownCommand: this version of the program does not know the command.
            Exception: any other error is the command's outcome, the same at every member. The proposer is told it.
        """
        ...

    def save(self) -> bytes:
        """The whole state, for a snapshot."""
        ...

    def load(self, state: bytes) -> None:
        """Replace the state by one that `save` gave."""
        ...
