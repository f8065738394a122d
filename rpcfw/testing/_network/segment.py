"""The segments of simulated TCP connections, and the interface that sends them (RFC 9293)."""

from __future__ import annotations

import dataclasses
from typing import Protocol

from rpcfw.testing._network.byte_queue import Data
from rpcfw.testing._network.medium import Medium


@dataclasses.dataclass(slots=True)
class Segment:
    """A TCP segment.

    Attributes:
        number: the sequence number of the first byte. SYN and FIN each use one number.
        ack: the next sequence number that the sender expects.
        window: how many sequence numbers the receiver may send, starting at `ack`.
        probe: whether this is an empty segment that requests an acknowledgement.
    """

    number: int
    ack: int = 0
    window: int = 0
    data: Data = b""
    syn: bool = False
    fin: bool = False
    rst: bool = False
    probe: bool = False

    @property
    def end(self) -> int:
        """The sequence number that follows the segment's last byte."""
        return self.number + len(self.data) + self.syn + self.fin

    def __str__(self) -> str:
        if self.data and not (self.syn or self.fin or self.rst or self.probe):
            return f"{len(self.data)} B"
        marks = [name.upper() for name in ("syn", "fin", "rst", "probe") if getattr(self, name)]
        return " ".join([*marks, *([f"{len(self.data)} B"] if self.data else [])])


class Wire(Protocol):
    """The interface through which a TCP socket sends its segments."""

    medium: Medium

    @property
    def segment_bytes(self) -> int:
        """The maximum payload size of one segment, in bytes."""
        ...

    def send(self, segment: Segment, text: str) -> float:
        """Send a segment to the peer, and return the time at which it leaves the host."""
        ...

    def forget(self) -> None:
        """Remove the connection from the TCP stack. Any further segments from the peer trigger a TCP reset."""
