"""Trace: the events of a simulated run, and a digest that tells whether two runs were equal.

The digest covers every event; only the latest ones are kept in memory. Loop, network and hosts record the events. After
the trace hashes of FoundationDB's simulation (Zhou et al., SIGMOD 2021, section 4).
"""

from __future__ import annotations

import collections
import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple, TypeAlias

import msgspec

Detail: TypeAlias = str | int | float | bool | None

KEPT_EVENTS = 100_000
"""Default number of events in memory, about 60 MB."""
SEND = "send"
"""`host` has sent a message; `message` is its id and `peer` the receiver."""
RECEIVE = "receive"
"""A message has reached `host`; `peer` is the sender."""
LOST = "lost"
"""A message was lost; `host` is the sender and `peer` the receiver."""

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_encode = msgspec.msgpack.Encoder(enc_hook=str).encode
_NOTHING: Mapping[str, Detail] = MappingProxyType({})
_UNHASHED = 64
"""Number of events that are added to the digest at once."""


class Event(NamedTuple):
    """One event. `str(event)` is a readable line.

    Attributes:
        number: counted from 0 over the whole run.
        time_s: true time, without the drift of hosts.
        kind: one word: `SEND`, `RECEIVE`, `LOST`, a fault's name, or the recorder's own.
        host: the host; "" for events of the whole network, such as a partition.
        text: a description.
        details: further facts.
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


_Fields: TypeAlias = tuple[int, float, str, str, str, Mapping[str, Detail]]
"""The fields of an event, which is created when it is read."""
_Message: TypeAlias = tuple[int, float, str, str, str, int, str]
"""The same for a message of the network, with the two details message and peer."""


class Trace:
    """Records events. Not thread-safe.

    Two runs that record the same events at the same times in the same order have the same digest, in whatever process
    and with whatever PYTHONHASHSEED. Addresses in texts (`<Task at 0x7f...>`) are replaced, as they differ from run to
    run; a text that lists a set must sort it.
    """

    def __init__(self, now: Callable[[], float], *, keep: int = KEPT_EVENTS) -> None:
        """Use `now()`, true time in seconds, for events, and keep the latest `keep` events in memory."""
        if keep < 0:
            raise ValueError(f"keep={keep} is negative: say how many events to keep, 0 for the digest alone")
        self._now = now
        self._kept: collections.deque[_Fields | _Message] = collections.deque(maxlen=keep)
        self._hash = hashlib.sha256()
        self._unhashed: list[_Fields | _Message] = []
        self._messages = 0
        self.recorded = 0
        """Total number of events."""

    def record(self, kind: str, host: str, text: str = "", **details: Detail) -> None:
        """Add an event. Raises TypeError for a detail whose text may differ between equal runs."""
        if " at 0x" in text:
            text = _ADDRESS.sub(" at 0x", text)
        for name, value in details.items():
            if type(value) is int:
                continue
            if isinstance(value, str):
                if " at 0x" in value:
                    details[name] = _ADDRESS.sub(" at 0x", value)
            elif value is not None and not isinstance(value, (int, float)):
                raise TypeError(
                    f"detail {name}={value!r} of {kind!r} is a {type(value).__name__}; record a str, int, float, bool "
                    "or None, for nothing else is sure to read the same in every run"
                )
        event = (self.recorded, self._now(), kind, host, text, details or _NOTHING)
        self._kept.append(event)
        self._unhashed.append(event)
        self.recorded += 1
        if len(self._unhashed) >= _UNHASHED:
            self._take_in()

    def carried(self, kind: str, host: str, text: str, message: int, peer: str) -> None:
        """Like ``record(kind, host, text, message=message, peer=peer)``, but faster."""
        event = (self.recorded, self._now(), kind, host, text, message, peer)
        self._kept.append(event)
        self._unhashed.append(event)
        self.recorded += 1
        if len(self._unhashed) >= _UNHASHED:
            self._take_in()

    def _take_in(self) -> None:
        """Add pending events to the digest. It covers every field, in an unambiguous encoding."""
        facts = [
            event if len(event) == 7 else (*event[:5], sorted(event[5].items())) for event in self._unhashed
        ]
        try:
            encoded = b"".join(map(_encode, facts))
        except (OverflowError, UnicodeEncodeError):
            encoded = b"".join(map(_encode_any, facts))
        self._hash.update(encoded)
        self._unhashed.clear()

    def send(self, source: str, target: str, text: str = "", **details: Detail) -> int:
        """Record that a message leaves `source` for `target`. Returns its id for `received` and `lost`."""
        message = self._messages
        self._messages += 1
        self.record(SEND, source, text, message=message, peer=target, **details)
        return message

    def receive(self, message: int, source: str, target: str, text: str = "", **details: Detail) -> None:
        """Record that a message has reached `target`. May be called twice for a message."""
        self.record(RECEIVE, target, text, message=message, peer=source, **details)

    def lose(self, message: int, source: str, target: str, text: str = "", **details: Detail) -> None:
        """Record that a message, or one transmission of it, was lost; `text` says why."""
        self.record(LOST, source, text, message=message, peer=target, **details)

    def digest(self) -> str:
        """SHA-256 over all events so far, in hexadecimal. More events may follow."""
        self._take_in()
        return self._hash.hexdigest()

    @property
    def lines(self) -> list[str]:
        """The kept events, oldest first, one readable line each."""
        return [str(event) for event in self]

    @property
    def dropped(self) -> int:
        """Number of earlier events that are not kept."""
        return self.recorded - len(self._kept)

    def __iter__(self) -> Iterator[Event]:
        """The kept events, oldest first."""
        return map(_event, self._kept)


def _encode_any(facts: object) -> bytes:
    """The same for events with numbers of more than 64 bits or with lone surrogates."""
    try:
        return _encode(facts)
    except (OverflowError, UnicodeEncodeError):
        return repr(facts).encode("utf-8")


def _event(fields: _Fields | _Message) -> Event:
    if len(fields) == 7:
        return Event(*fields[:5], {"message": fields[5], "peer": fields[6]})
    return Event(*fields)
