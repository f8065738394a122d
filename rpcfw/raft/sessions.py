"""Commands that take effect once, however often they are proposed (thesis, 6.3).

A client that gets no answer cannot know whether a command has run, and proposes it again. So each client numbers its
commands, and the replicated state remembers their outcomes: a repetition changes nothing, and gets the same answer.
"""

from __future__ import annotations

import dataclasses
import struct
from collections.abc import Sequence
from types import GenericAlias
from typing import Any, ClassVar

import msgspec

import rpcfw
from rpcfw.raft.machine import StateMachine, UnknownCommand

_FORMAT = 1
_PLAIN, _OPEN, _ONCE = b"\0", b"\1", b"\2"
_PLACE = struct.Struct(">QQ")
_SESSION_BYTES = 300
_OUTCOME_BYTES = 150


class Sessions:
    """A state machine around yours. Give it to the `Member`, and make each command with one of its functions.

        client = await member.propose(Sessions.OPEN)                      # once for each client
        await member.propose(Sessions.once(client, 1, command))           # its commands are 1, 2, 3, ...

    Args:
        machine: yours.
        returns: the type of what its `apply` returns, if that is not made of plain values.
        raises: the declared errors that it raises; others are remembered by their text.
        max_bytes: of all that is remembered. Beyond it the clients that were quiet for the longest time are forgotten.
    """

    OPEN: ClassVar[bytes] = _OPEN
    """The command that gives a client its number."""
    WINDOW: ClassVar[int] = 100
    """A client's commands that may be without an answer: do not propose number 101 before number 1 has one."""

    def __init__(
        self,
        machine: StateMachine,
        *,
        returns: Any = Any,
        raises: Sequence[type[rpcfw.ServiceError]] = (),
        max_bytes: int = 64 * 1024 * 1024,
    ) -> None:
        self._machine = machine
        self._decoder = msgspec.msgpack.Decoder(GenericAlias(tuple, (str, returns)))
        self._raises = {error.__name__: error for error in raises}
        self._max_bytes = max_bytes
        self._bytes = 0
        self._last_client = 0
        self._clients: dict[int, _Client] = {}  # the quietest first

    @staticmethod
    def once(client: int, number: int, command: bytes) -> bytes:
        """Make the command with this number of a client. It may be proposed again until there is an answer."""
        if number < 1:
            raise ValueError(f"number={number}: a client's first command is number 1")
        return _ONCE + _PLACE.pack(client, number) + command

    @staticmethod
    def plain(command: bytes) -> bytes:
        """Make a command that may take effect more than once where it is proposed more than once."""
        return _PLAIN + command

    # -------------------------------------------------------------------------------------------- as a machine

    def apply(self, command: bytes) -> Any:
        """Apply a command, unless it has been applied.

        Raises:
            RpcError: FAILED_PRECONDITION when the client or the command's outcome has been forgotten.
        """
        kind = command[:1]
        if kind == _PLAIN:
            return self._machine.apply(command[1:])
        if kind == _OPEN:
            self._last_client += 1
            self._clients[self._last_client] = _Client()
            self._bytes += _SESSION_BYTES
            self._forget()
            return self._last_client
        if kind != _ONCE or len(command) <= _PLACE.size:
            raise ValueError("not a command of Sessions: make it with Sessions.once or Sessions.plain")
        client, number = _PLACE.unpack_from(command, 1)
        known = self._clients.pop(client, None)
        if known is None:
            raise _forgotten(f"client {client} is not known, or was forgotten")
        self._clients[client] = known
        if number <= known.forgotten:
            raise _forgotten(f"the outcome of command {number} of client {client} was forgotten")
        if number in known.outcomes:
            return self._outcome(known.outcomes[number])
        return self._run(known, number, command[1 + _PLACE.size :])

    def _run(self, client: _Client, number: int, command: bytes) -> Any:
        result, failure = None, None
        try:
            result = self._machine.apply(command)
        except (MemoryError, UnknownCommand):
            raise
        except Exception as error:
            failure = error
        try:
            outcome = msgspec.msgpack.encode(("", result) if failure is None else self._described(failure))
        except Exception as error:  # the command has run, and must not run again
            why = f"the command has run, but its result cannot be kept: {error}. Have `apply` return plain values"
            failure = rpcfw.RpcError(rpcfw.Code.INTERNAL, why)
            outcome = msgspec.msgpack.encode(self._described(failure))
        client.outcomes[number] = outcome
        self._bytes += _OUTCOME_BYTES + len(outcome)
        if number - self.WINDOW > client.forgotten:
            self._bytes -= client.forget(number - self.WINDOW)
        self._forget()
        if failure is not None:
            raise failure
        return result

    def _forget(self) -> None:
        while self._bytes > self._max_bytes and len(self._clients) > 1:
            quietest = self._clients.pop(next(iter(self._clients)))
            self._bytes -= quietest.size

    # ---------------------------------------------------------------------------------------------- outcomes

    def _described(self, error: Exception) -> tuple[str, Any]:
        if isinstance(error, rpcfw.RpcError):
            return "RpcError", [error.code, error.message, error.details]
        name = type(error).__name__
        if isinstance(error, rpcfw.ServiceError) and name in self._raises:
            fields = dataclasses.fields(error)  # type: ignore[arg-type]  # every declared error is a dataclass
            return name, {field.name: getattr(error, field.name) for field in fields}
        return "RpcError", [rpcfw.Code.UNKNOWN, f"{name}: {error}", {}]

    def _outcome(self, outcome: bytes) -> Any:
        kind, value = msgspec.msgpack.decode(outcome)
        if not kind:
            return self._decoder.decode(outcome)[1]
        if kind in self._raises:
            raise self._raises[kind](**value)
        code, message, details = value
        raise rpcfw.RpcError(rpcfw.Code(code), message, details)

    # --------------------------------------------------------------------------------------------- snapshots

    def save(self) -> bytes:
        """The state of the sessions and of the machine."""
        clients = [(number, client.forgotten, client.outcomes) for number, client in self._clients.items()]
        return msgspec.msgpack.encode((_FORMAT, self._last_client, clients, self._machine.save()))

    def load(self, state: bytes) -> None:
        """Replace both. Raises ValueError for what a newer version wrote."""
        version = msgspec.msgpack.decode(state, type=list[msgspec.Raw])[0]
        if (found := msgspec.msgpack.decode(version)) != _FORMAT:
            raise ValueError(f"sessions of format {found!r} were written by a newer rpcfw_raft; update it")
        kind = tuple[int, int, list[tuple[int, int, dict[int, bytes]]], bytes]
        _, self._last_client, clients, machine = msgspec.msgpack.decode(state, type=kind)
        self._clients = {number: _Client(forgotten, outcomes) for number, forgotten, outcomes in clients}
        self._bytes = sum(client.size for client in self._clients.values())
        self._machine.load(machine)


@dataclasses.dataclass(slots=True)
class _Client:
    """What is remembered of a client: outcomes by number, all above `forgotten`."""

    forgotten: int = 0
    outcomes: dict[int, bytes] = dataclasses.field(default_factory=dict)

    @property
    def size(self) -> int:
        return _SESSION_BYTES + sum(_OUTCOME_BYTES + len(outcome) for outcome in self.outcomes.values())

    def forget(self, last: int) -> int:
        """Forget the outcomes up to this number; gives the bytes that they took."""
        first, self.forgotten = self.forgotten + 1, last
        gone = (
            range(first, last + 1)  # mostly one
            if last - first < len(self.outcomes)
            else [number for number in self.outcomes if number <= last]
        )
        found = [self.outcomes.pop(number) for number in gone if number in self.outcomes]
        return sum(_OUTCOME_BYTES + len(outcome) for outcome in found)


def _forgotten(what: str) -> rpcfw.RpcError:
    message = f"{what}: whether the command has taken effect cannot be told. Open a new session and look"
    return rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message, {"outcome": "unknown"})
