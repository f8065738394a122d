"""A timestamped record of the demo's actions and the client's cluster events."""

import asyncio
import dataclasses
import enum
from collections.abc import Callable


class EntryKind(enum.Enum):
    """The type of a timeline entry."""

    PART = "part"
    """The start of a stage."""
    DEED = "deed"
    """An action taken by the demo, or a summary of its result."""
    NOTICE = "notice"
    """A cluster event reported by the client."""


@dataclasses.dataclass(frozen=True, slots=True)
class TimelineEntry:
    """An event and its time in seconds since the start of the timeline."""

    at_s: float
    kind: EntryKind
    text: str


class Timeline:
    """A chronological list of entries, timed with the event loop's clock from the moment of creation."""

    def __init__(self) -> None:
        self.entries: list[TimelineEntry] = []
        self.part = ""
        self._loop = asyncio.get_running_loop()
        self._start = self._loop.time()
        self._listeners: list[Callable[[TimelineEntry], None]] = []

    @property
    def elapsed_s(self) -> float:
        """Seconds since the start of the timeline."""
        return self._loop.time() - self._start

    def restart(self) -> None:
        """Remove all entries and reset the clock."""
        self.entries.clear()
        self._start = self._loop.time()

    def on_entry(self, listener: Callable[[TimelineEntry], None]) -> None:
        """Call `listener` for each new entry."""
        self._listeners.append(listener)

    def begin(self, part: str) -> None:
        """Record the start of a stage."""
        self.part = part
        self._add(EntryKind.PART, part)

    def tell(self, deed: str) -> None:
        """Record an action or a summary."""
        self._add(EntryKind.DEED, deed)

    def notice(self, event: str) -> None:
        """Record a cluster event."""
        self._add(EntryKind.NOTICE, event)

    def _add(self, kind: EntryKind, text: str) -> None:
        entry = TimelineEntry(self.elapsed_s, kind, text)
        self.entries.append(entry)
        for listener in self._listeners:
            listener(entry)
