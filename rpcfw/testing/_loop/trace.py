"""The event trace of a simulated run, with a digest for comparing runs.

The loop, the network and the hosts record events. The digest covers all of them, but only the latest are kept in
memory. Modelled on the trace hashes of FoundationDB's simulator (Zhou et al., SIGMOD 2021, section 4).
"""

import collections
import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

import msgspec

type Detail = str | int | float | bool | None

KEPT_EVENTS = 100_000
"""Default number of events in memory, about 60 MB."""
SEND = "send"
"""The event kind for a sent message. `host` is the sender, `peer` the receiver and `message` the message ID."""
RECEIVE = "receive"
"""The event kind for a received message. `host` is the receiver and `peer` the sender."""
LOST = "lost"
"""The event kind for a lost message. `host` is the sender and `peer` the receiver."""

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_encode = msgspec.msgpack.Encoder(enc_hook=str).encode
_NO_DETAILS: Mapping[str, Detail] = MappingProxyType({})
_DIGEST_BATCH = 64
"""Number of events that are added to the digest at once."""


class Event(NamedTuple):
    """One event in a trace. `str(event)` returns a readable line.

    Attributes:
        number: the position in the whole run, starting at 0.
        time_s: the global time, unaffected by clock drift.
        kind: `SEND`, `RECEIVE`, `LOST`, the name of a fault, or a custom word.
        host: the host name, or an empty string for network-wide events such as a partition.
        text: a description.
        details: additional fields.
    """

    number: int
    time_s: float
    kind: str
    host: str
    text: str
    details: Mapping[str, Detail]

    def __str__(self) -> str:
        details = "".join(f" {name}={value}" for name, value in self.details.items())
        return f"{self.time_s:.6f} {self.host or '*'} {self.kind} {self.text}{details}"


type _Fields = tuple[int, float, str, str, str, Mapping[str, Detail]]
"""The fields of an event. The `Event` object is only created when it is read."""
type _Message = tuple[int, float, str, str, str, int, str]
"""The fields of a network message event, with the message ID and the peer in place of the details."""
_MESSAGE_FIELDS: Final = 7
"""The length of a `_Message`, which distinguishes it from `_Fields`."""


class Trace:
    """Records the events of a simulation. Not thread-safe.

    Two runs that record the same events at the same times and in the same order have the same digest, regardless of the
    process or PYTHONHASHSEED. Memory addresses such as `<Task at 0x7f...>` are removed from event descriptions, because
    they differ between runs. Sort any set before you include it in a description.
    """

    def __init__(self, now: Callable[[], float], *, keep: int = KEPT_EVENTS) -> None:
        """Create a trace that gets the global time from `now()` and keeps the latest `keep` events in memory."""
        if keep < 0:
            raise ValueError(f"keep must not be negative, got {keep}; use 0 to keep only the digest")
        self._now = now
        self._kept: collections.deque[_Fields | _Message] = collections.deque(maxlen=keep)
        self._hash = hashlib.sha256()
        self._unhashed: list[_Fields | _Message] = []
        self._messages = 0
        self.recorded = 0
        """Total number of events."""

    def record(self, kind: str, host: str, text: str = "", **details: Detail) -> None:
        """Record an event. Raises `TypeError` if a value in `details` is not a str, int, float, bool or None."""
        if " at 0x" in text:
            text = _ADDRESS.sub(" at 0x", text)
        for name, value in details.items():
            # This is only a shortcut. An int would also pass the checks below.
            if type(value) is int:
                continue
            if isinstance(value, str):
                if " at 0x" in value:
                    details[name] = _ADDRESS.sub(" at 0x", value)
            elif value is not None and not isinstance(value, (int, float)):
                raise TypeError(
                    f"field {name!r} of a {kind!r} event must be a str, int, float, bool or None, "
                    f"got {type(value).__name__}: {value!r}"
                )
        event = (self.recorded, self._now(), kind, host, text, details or _NO_DETAILS)
        self._kept.append(event)
        self._unhashed.append(event)
        self.recorded += 1
        if len(self._unhashed) >= _DIGEST_BATCH:
            self._update_digest()

    def carried(self, kind: str, host: str, text: str, message: int, peer: str) -> None:
        """Record that a network message was sent, received or lost. This is a faster special case of `record`."""
        event = (self.recorded, self._now(), kind, host, text, message, peer)
        self._kept.append(event)
        self._unhashed.append(event)
        self.recorded += 1
        if len(self._unhashed) >= _DIGEST_BATCH:
            self._update_digest()

    def _update_digest(self) -> None:
        """Feed the events that have not been hashed yet into the trace's SHA-256 hash."""
        # `event[5]` has the details from `record`. Sorting them makes the digest independent of the order of keywords.
        facts = [
            event if len(event) == _MESSAGE_FIELDS else (*event[:5], sorted(event[5].items()))
            for event in self._unhashed
        ]
        try:
            encoded = b"".join(map(_encode, facts))
        except OverflowError, UnicodeEncodeError:
            encoded = b"".join(map(_encode_any, facts))
        self._hash.update(encoded)
        self._unhashed.clear()

    def send(self, source: str, target: str, text: str = "", **details: Detail) -> int:
        """Record that `source` sent a message to `target`, and return its ID for `receive` and `lose`."""
        message = self._messages
        self._messages += 1
        self.record(SEND, source, text, message=message, peer=target, **details)
        return message

    def receive(self, message: int, source: str, target: str, text: str = "", **details: Detail) -> None:
        """Record that a message has reached `target`. This is called twice if the message was duplicated."""
        self.record(RECEIVE, target, text, message=message, peer=source, **details)

    def lose(self, message: int, source: str, target: str, text: str = "", **details: Detail) -> None:
        """Record that a message was lost in transit. `text` is the reason."""
        self.record(LOST, source, text, message=message, peer=target, **details)

    def digest(self) -> str:
        """Return the hexadecimal SHA-256 digest of all events so far. More events can be recorded afterwards."""
        self._update_digest()
        return self._hash.hexdigest()

    @property
    def lines(self) -> list[str]:
        """Return the events that are still in memory as readable lines, oldest first."""
        return [str(event) for event in self]

    @property
    def dropped(self) -> int:
        """The number of earlier events that are no longer in memory."""
        return self.recorded - len(self._kept)

    def __iter__(self) -> Iterator[Event]:
        """Iterate over the events that are still in memory, oldest first."""
        return map(_event, self._kept)


def _encode_any(facts: object) -> bytes:
    """Encode an event that may contain integers over 64 bits or lone surrogates."""
    try:
        return _encode(facts)
    except OverflowError, UnicodeEncodeError:
        return repr(facts).encode("utf-8")


def _event(fields: _Fields | _Message) -> Event:
    if len(fields) == _MESSAGE_FIELDS:
        return Event(*fields[:5], {"message": fields[5], "peer": fields[6]})
    return Event(*fields)
