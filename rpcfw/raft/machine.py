"""The interface of a replicated state machine."""

from typing import Any, Protocol


class UnknownCommand(ValueError):
    """Raise this from `StateMachine.apply` for a command that was proposed by a newer version of your program.

    The member stops with this error, because skipping the command would make its state diverge from the others. After
    you upgrade the program, the member applies the command on startup.
    """


class Diverged(ValueError):
    """Stops a member on which a command had a different outcome than on a majority of the members.

    The command raised an exception on this member but not on the others, or the reverse. Members of a replicated
    service also compare results and attributes, including those of a replay.
    """


class StateMachine(Protocol):
    """The replicated state of a service. Every member applies the same commands in the same order.

    An implementation must be deterministic: it must not use clocks, random numbers, files or other services. If a
    command needs such a value, compute it before proposing and include it in the command.

    Example:
        ```python
        class Counter:
            value = 0

            def apply(self, command: bytes) -> int:
                self.value += int(command)
                return self.value

            def save(self) -> bytes:
                return str(self.value).encode()

            def load(self, state: bytes) -> None:
                self.value = int(state)
        ```
    """

    def apply(self, command: bytes) -> Any:
        """Apply a command and return the result for the proposer. A failing command must not change the state.

        Raises:
            UnknownCommand: if this version of the program does not support the command.
            Exception: any other exception is the command's outcome and is raised to the proposer. It must be the same
                on every member. Use `MemberOptions.raises` to accept only certain exceptions as outcomes.
        """
        ...

    def save(self) -> bytes:
        """Serialize the whole state for a snapshot."""
        ...

    def load(self, state: bytes) -> None:
        """Replace the current state with a snapshot returned by `save`."""
        ...


class SelfCheckingMachine:
    """A state machine that verifies its own snapshots and state, and returns a command's error as a value."""
