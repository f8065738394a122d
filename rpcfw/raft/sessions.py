"""Client sessions, which deduplicate retried commands (section 6.3 of Ongaro's thesis).

A client that gets no reply cannot know whether its command was applied, so it retries. Each client numbers its
commands, and the replicated state stores their outcomes. A retry changes nothing and returns the stored outcome.
"""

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
_CLIENT_AND_NUMBER = struct.Struct(">QQ")
# The approximate memory overhead of a session and of an outcome, which counts towards `max_bytes`.
_SESSION_BYTES = 300
_OUTCOME_BYTES = 150


class Sessions:
    """A state machine wrapper that applies each command only once, even if the client retries it.

    Pass it to `Member` in place of your state machine, and build every command with `Sessions.once` or
    `Sessions.plain`.

    Args:
        machine: the state machine to wrap.
        returns: the return type of `machine.apply`, if it is not made of built-in types.
        raises: the declared errors that `machine.apply` raises. Other exceptions are stored as text.
        strict: whether to let exceptions other than `RpcError` and those in `raises` propagate without storing them.
            Use this together with `MemberOptions.raises`.
        max_bytes: the memory limit for sessions and outcomes. When it is exceeded, the least recently used sessions
            are evicted.

    Example:
        ```python
        member = Member(address, Sessions(machine), storage, voters=voters)
        ...
        client = await member.propose(Sessions.OPEN)  # once per client
        await member.propose(Sessions.once(client, 1, command))  # then 2, 3, ...
        ```
    """

    OPEN: ClassVar[bytes] = _OPEN
    """The command that opens a session and returns its client ID."""
    WINDOW: ClassVar[int] = 100
    """The maximum number of commands that a client may have in progress.

    For example, wait for the result of command 1 before you propose command 101.
    """

    def __init__(
        self,
        machine: StateMachine,
        *,
        returns: Any = Any,
        raises: Sequence[type[rpcfw.ServiceError]] = (),
        strict: bool = False,
        max_bytes: int = 64 * 1024 * 1024,
    ) -> None:
        self._machine = machine
        self._decoder = msgspec.msgpack.Decoder(GenericAlias(tuple, (str, returns)))
        self._raises = {error.__name__: error for error in raises}
        self._stored_error_types: tuple[type[Exception], ...] = (
            (rpcfw.RpcError, *raises) if strict else (Exception,)
        )
        self._max_bytes = max_bytes
        self._bytes = 0
        self._last_client = 0
        self._clients: dict[int, _Client] = {}  # least recently used first

    @staticmethod
    def once(client: int, number: int, command: bytes) -> bytes:
        """Build a command that is applied only once. It is safe to retry until you get a reply.

        Args:
            client: the client ID returned by the `Sessions.OPEN` command.
            number: the sequence number of the command, starting at 1.
            command: the command for the wrapped state machine.
        """
        if number < 1:
            raise ValueError(f"the command number must be at least 1, got {number}")
        return _ONCE + _CLIENT_AND_NUMBER.pack(client, number) + command

    @staticmethod
    def plain(command: bytes) -> bytes:
        """Build a command without deduplication. It is applied every time it is proposed."""
        return _PLAIN + command

    # -------------------------------------------------------------------------------------------- as a machine

    def apply(self, command: bytes) -> Any:
        """Apply a command, or return the stored outcome if it was already applied.

        Raises:
            RpcError: with code FAILED_PRECONDITION if the session or the command's outcome was evicted.
        """
        kind = command[:1]
        if kind == _PLAIN:
            return self._machine.apply(command[1:])
        if kind == _OPEN:
            self._last_client += 1
            self._clients[self._last_client] = _Client()
            self._bytes += _SESSION_BYTES
            self._evict_sessions()
            return self._last_client
        if kind != _ONCE or len(command) <= _CLIENT_AND_NUMBER.size:
            raise ValueError("invalid session command; build commands with Sessions.once or Sessions.plain")
        client, number = _CLIENT_AND_NUMBER.unpack_from(command, 1)
        known = self._clients.pop(client, None)
        if known is None:
            raise _evicted_error(f"client {client} is unknown or its session has expired")
        self._clients[client] = known  # it is now last, as the most recently used
        if number <= known.discarded_until:
            raise _evicted_error(f"the result of command {number} from client {client} is no longer stored")
        if number in known.outcomes:
            return self._decode_outcome(known.outcomes[number])
        return self._run(known, number, command[1 + _CLIENT_AND_NUMBER.size :])

    def _run(self, client: _Client, number: int, command: bytes) -> Any:
        result, failure = None, None
        try:
            result = self._machine.apply(command)
        # These depend on the member and not on the command, so they must not be stored as its outcome.
        except MemoryError, UnknownCommand:
            raise
        except self._stored_error_types as error:
            failure = error
        try:
            outcome = msgspec.msgpack.encode(("", result) if failure is None else self._encode_error(failure))
        except Exception as error:  # the command has run, and must not run again
            why = (
                f"the command was applied, but its result cannot be serialized: {error}. "
                "Return built-in types from `apply`"
            )
            failure = rpcfw.RpcError(rpcfw.Code.INTERNAL, why)
            outcome = msgspec.msgpack.encode(self._encode_error(failure))
        client.outcomes[number] = outcome
        self._bytes += _OUTCOME_BYTES + len(outcome)
        if number - self.WINDOW > client.discarded_until:
            self._bytes -= client.forget(number - self.WINDOW)
        self._evict_sessions()
        if failure is not None:
            raise failure
        return result

    def _evict_sessions(self) -> None:
        # Never evict the last session, which is the one that has just been used.
        while self._bytes > self._max_bytes and len(self._clients) > 1:
            least_recent = self._clients.pop(next(iter(self._clients)))
            self._bytes -= least_recent.size

    # ---------------------------------------------------------------------------------------------- outcomes

    def _encode_error(self, error: Exception) -> tuple[str, Any]:
        if isinstance(error, rpcfw.RpcError):
            return "RpcError", [error.code, error.message, error.details]
        name = type(error).__name__
        if isinstance(error, rpcfw.ServiceError) and name in self._raises:
            fields = dataclasses.fields(error)  # type: ignore[arg-type]  # every declared error is a dataclass
            return name, {field.name: getattr(error, field.name) for field in fields}
        return "RpcError", [rpcfw.Code.UNKNOWN, f"{name}: {error}", {}]

    def _decode_outcome(self, outcome: bytes) -> Any:
        """Return a stored result, or raise a stored error. An outcome is `(error name, value)`, or `("", result)`."""
        kind, value = msgspec.msgpack.decode(outcome)
        if not kind:
            return self._decoder.decode(outcome)[1]
        if kind in self._raises:
            raise self._raises[kind](**value)
        code, message, details = value
        raise rpcfw.RpcError(rpcfw.Code(code), message, details)

    # --------------------------------------------------------------------------------------------- snapshots

    def save(self) -> bytes:
        """Serialize the sessions and the wrapped state machine."""
        clients = [
            (number, client.discarded_until, client.outcomes) for number, client in self._clients.items()
        ]
        return msgspec.msgpack.encode((_FORMAT, self._last_client, clients, self._machine.save()))

    def load(self, state: bytes) -> None:
        """Restore the sessions and the wrapped state machine.

        Raises:
            ValueError: if the state was saved by a newer version of rpcfw.
        """
        version = msgspec.msgpack.decode(state, type=list[msgspec.Raw])[0]
        if (found := msgspec.msgpack.decode(version)) != _FORMAT:
            raise ValueError(
                f"unsupported session format {found!r}: the data was written by a newer version of rpcfw; upgrade rpcfw"
            )
        kind = tuple[int, int, list[tuple[int, int, dict[int, bytes]]], bytes]
        _, self._last_client, clients, machine = msgspec.msgpack.decode(state, type=kind)
        self._clients = {
            number: _Client(discarded_until, outcomes) for number, discarded_until, outcomes in clients
        }
        self._bytes = sum(client.size for client in self._clients.values())
        self._machine.load(machine)


@dataclasses.dataclass(slots=True)
class _Client:
    """The stored results of one client's commands, used to answer retries."""

    discarded_until: int = 0  # the highest command number whose result has been discarded
    outcomes: dict[int, bytes] = dataclasses.field(default_factory=dict)

    @property
    def size(self) -> int:
        return _SESSION_BYTES + sum(_OUTCOME_BYTES + len(outcome) for outcome in self.outcomes.values())

    def forget(self, last: int) -> int:
        """Discard the stored results of this client's commands up to number `last`, and return the bytes freed."""
        first, self.discarded_until = self.discarded_until + 1, last
        gone = (
            range(first, last + 1)  # usually a single number
            if last - first < len(self.outcomes)
            else [number for number in self.outcomes if number <= last]
        )
        found = [self.outcomes.pop(number) for number in gone if number in self.outcomes]
        return sum(_OUTCOME_BYTES + len(outcome) for outcome in found)


def _evicted_error(what: str) -> rpcfw.RpcError:
    message = (
        f"{what}, so the command may or may not have been applied. Open a new session and check the state"
    )
    return rpcfw.RpcError(rpcfw.Code.FAILED_PRECONDITION, message, {"outcome": "unknown"})
