"""The segments of simulated TCP connections, and the protocol of what sends them. After RFC 9293."""

from __future__ import annotations

import dataclasses
from typing import Protocol

from rpcfw.testing._network.byte_queue import Data
from rpcfw.testing._network.medium import Medium


@dataclasses.dataclass(slots=True)
class Segment:
    """The content of one parcel.

    Attributes:
        number: of its first byte; the beginning (SYN) and the end (FIN) take one number each.
        ack: the number expected next from the receiver of this segment.
        window: how many numbers from `ack` on its receiver may send.
        probe: asks for an acknowledgement, and has no data.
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
        """The number after its last byte."""
        return self.number + len(self.data) + self.syn + self.fin

    def __str__(self) -> str:
        if self.data and not (self.syn or self.fin or self.rst or self.probe):
            return f"{len(self.data)} B"
        marks = [name.upper() for name in ("syn", "fin", "rst", "probe") if getattr(self, name)]
        return " ".join([*marks, *([f"{len(self.data)} B"] if self.data else [])])


class Wire(Protocol):
    """Sends the segments of a socket."""

    medium: Medium

    @property
    def segment_bytes(self) -> int:
        """The most data in one segment."""
        ...

    def send(self, segment: Segment, text: str) -> float:
        """Send a segment to the peer; returns when it has left the host."""
        ...

    def forget(self) -> None:
        """The connection is over: further segments of it are answered with a reset."""
