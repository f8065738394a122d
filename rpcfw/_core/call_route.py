"""The route of one call through the nodes of a service: where it may go, and a log of who sent it where."""

from __future__ import annotations

from typing import Any, NamedTuple

from rpcfw._core.endpoint import Endpoint

MAX_NOTES = 1000
"""The number of decisions that a route keeps."""


class Note(NamedTuple):
    """One decision about a call.

    Attributes:
        at: seconds of the loop's clock.
        who: the part that decided: ``retry``, ``router``, ``balancer``, ``breaker`` ...
        what: what it decided, and why, in words.
    """

    at: float
    who: str
    what: str


class Outcomes(list[tuple[str, Any]]):
    """What became of a call at each node: pairs of an address and a result, or an exception."""


class CallRoute:
    """Client side: the way one call takes through the nodes. A call gets one from its caller, or when it is retried.

    Give one to a call to learn afterwards who decided what: ``rpcfw.with_options(stub, route=route)``, then print it.

    Attributes:
        tried: addresses of nodes that the call was given to, in order; other ones are preferred for its next attempt.
        pinned: the address of the only node that may take it, or None.
        every: whether each node is to take it (broadcast); what comes back is `Outcomes` then.
        moved: whether it was taken from a node that did not answer, and given to another.
        redirects: how often a server has sent it on to another node; `pinned` is the one that was named last.
        notes: who decided what.
    """

    __slots__ = ("every", "moved", "notes", "pinned", "redirects", "tried")

    def __init__(self, *, pinned: str | Endpoint | None = None, every: bool = False) -> None:
        """Args: pinned: the node's address, or its endpoint."""
        if isinstance(pinned, str) and "?" in pinned:  # a URL with options, as given to `connect`
            pinned = Endpoint.parse(pinned)
        if pinned is not None and not isinstance(pinned, str):
            if not isinstance(pinned, Endpoint):
                raise TypeError(f'pinned={pinned!r} is not an address: write "tcp://10.0.0.1:7000"')
            pinned = pinned.address
        self.tried: list[str] = []
        self.pinned: str | None = pinned
        self.every = every
        self.moved = False
        self.redirects = 0
        self.notes: list[Note] = []

    def note(self, at: float, who: str, what: str) -> None:
        """Note a decision; no more than `MAX_NOTES`, should one route be given to many calls."""
        if len(self.notes) < MAX_NOTES:
            self.notes.append(Note(at, who, what))

    def __str__(self) -> str:
        """A line for each decision, with milliseconds since the first."""
        start = self.notes[0].at if self.notes else 0.0
        width = max((len(note.who) for note in self.notes), default=0)
        return "\n".join(
            f"{(note.at - start) * 1000:9.3f} ms  {note.who:<{width}}  {note.what}" for note in self.notes
        )


Route = CallRoute  # the older name
