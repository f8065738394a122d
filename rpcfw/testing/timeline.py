"""Renders a trace as text, with one column per host, or as a self-contained HTML page.

Only the events still in memory are shown, along with a count of earlier ones. The page template is timeline.html.
Modelled on ITU-T Z.120 message sequence charts and on ShiViz (Beschastnikh et al., CACM 59(8), 2016).
"""

import importlib.resources
import json
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from rpcfw.testing._loop.trace import LOST, RECEIVE, SEND, Detail, Event, Trace

__all__ = ["Arrow", "arrows_of", "as_html", "as_text", "hosts_of"]

FAULTS = frozenset(
    {"crash", "cut", "disk", "drift", "fault", "kill", "lossy", "one_way", "overflow", "partition", "pause"}
    | {"rot", "slow", "stop", "violation"}
)
"""Kinds of event that are drawn as faults."""
CURES = frozenset({"heal", "restart", "restore", "resume", "start"})
"""Kinds of event that are drawn as the end of a fault."""
DOWN: Mapping[str, str] = {"crash": "down", "cut": "down", "kill": "down", "stop": "down", "pause": "paused"}
"""Maps each kind of event that makes a host inactive to the state shown in the timeline."""
UP = frozenset({"restart", "restore", "resume", "start"})
"""Kinds of event after which a host is active again. "heal" is excluded, because other faults may remain."""

type Fate = Literal["ok", "lost", "open"]

_MESSAGES = frozenset({SEND, RECEIVE, LOST})
_TEMPLATE = "timeline.html"
_LANE_COLUMNS = 10
_TIME_COLUMNS = 16


class Arrow(NamedTuple):
    """A message in a timeline.

    Attributes:
        sent: the row in which the message was sent, or -1 if that event is no longer in memory.
        ended: the row in which the message arrived or was lost, or -1 if it is still in transit.
        source: the sending host.
        target: the receiving host.
        fate: "ok" if the message arrived, "lost" if it was dropped, or "open" if it is still in transit.
    """

    sent: int
    ended: int
    source: str
    target: str
    fate: Fate

    @property
    def first(self) -> int:
        """The first row in which the message is visible."""
        return self.sent if self.sent >= 0 else self.ended


def arrows_of(events: Sequence[Event]) -> list[Arrow]:
    """Return a timeline `Arrow` for each network message, sorted by starting row.

    A duplicated message has two arrows.
    """
    sent: dict[Detail, int] = {}
    ended: set[Detail] = set()
    arrows: list[Arrow] = []
    for row, event in enumerate(events):
        if not _is_message(event):
            continue
        message, peer = event.details["message"], str(event.details["peer"])
        if event.kind == SEND:
            sent[message] = row
        else:
            ended.add(message)
            # An arrival is recorded for the receiver, but a loss for the sender.
            source, target = (peer, event.host) if event.kind == RECEIVE else (event.host, peer)
            fate: Fate = "lost" if event.kind == LOST else "ok"
            arrows.append(Arrow(sent.get(message, -1), row, source, target, fate))
    for message, row in sent.items():
        if message not in ended:
            arrows.append(Arrow(row, -1, events[row].host, str(events[row].details["peer"]), "open"))
    return sorted(arrows, key=lambda arrow: arrow.first)


def hosts_of(events: Iterable[Event]) -> list[str]:
    """Return the names of all hosts, in order of their first event."""
    hosts: dict[str, None] = {}
    for event in events:
        names = [event.host, str(event.details["peer"])] if _is_message(event) else [event.host]
        hosts.update(dict.fromkeys(name for name in names if name))
    return list(hosts)


FAILURE_LINES = 200
"""The number of most recent events shown for a failed run."""


def as_text(trace: Trace, *, last: int | None = None) -> str:
    """Render a trace as text, with one line per event and one column per host.

    A hollow arrowhead marks a sent message, a filled arrowhead a received message, and a cross a lost message. A dotted
    line means that the host is down or paused.

    Args:
        trace: the trace of a simulation.
        last: the number of most recent events to show. Defaults to all events in memory.
    """
    events = list(trace)
    hosts = hosts_of(events)
    columns = max([_LANE_COLUMNS, *(len(host) + 2 for host in hosts)])
    lanes = {host: index * columns for index, host in enumerate(hosts)}
    shown = len(events) if last is None else min(last, len(events))
    hidden = trace.recorded - shown
    not_kept = f", {trace.dropped:,} of them not kept" if trace.dropped else ""
    lines = [f"... {hidden:,} earlier events{not_kept}"] if hidden else []
    names = "".join(host.ljust(columns) for host in hosts)
    lines.append(f"{'time':>{_TIME_COLUMNS}}  {names}".rstrip())
    down: set[str] = set()
    for row, event in enumerate(events):
        if event.kind in DOWN:
            down.add(event.host)
        elif event.kind in UP:
            down.discard(event.host)
        if row >= len(events) - shown:
            drawn = _lanes(event, lanes, columns, down)
            lines.append(f"{event.time_s:{_TIME_COLUMNS - 2}.6f} s  {drawn}  {_sentence(event)}")
    return "\n".join(lines) + "\n"


def as_html(trace: Trace, *, title: str = "Timeline") -> str:
    """Render a trace as a self-contained HTML page, with a sequence diagram of hosts, messages and faults.

    The page supports zooming, searching and details on hover. Identical traces produce identical pages. Each event adds
    about 100 bytes.
    """
    events = list(trace)
    hosts = hosts_of(events)
    lanes = {host: index for index, host in enumerate(hosts)}
    about = f"{trace.recorded:,} events, digest {trace.digest()[:16]}"
    if trace.dropped:
        about = f"the last {len(events):,} of {about}"
    rows: list[list[Any]] = []
    for event in events:
        # The lane -1 marks an event without a host, such as a partition.
        row = [event.time_s, event.kind, _class(event), lanes.get(event.host, -1), event.text]
        rows.append([*row, dict(event.details)] if event.details else row)
    ways = [
        [arrow.sent, arrow.ended, lanes[arrow.source], lanes[arrow.target], arrow.fate]
        for arrow in arrows_of(events)
    ]
    data = {
        "title": title,
        "about": about,
        "first": trace.dropped,
        "hosts": hosts,
        "events": rows,
        "arrows": ways,
        "down": dict(DOWN),
        "up": sorted(UP),
    }
    return _page().replace("@DATA@", _json_for_html(data), 1)


def _page() -> str:
    return importlib.resources.files("rpcfw.testing").joinpath(_TEMPLATE).read_text(encoding="utf-8")


def _json_for_html(data: object) -> str:
    """Encode data as ASCII JSON that is safe to embed in HTML. NaN and infinity become strings."""
    try:
        text = json.dumps(data, separators=(",", ":"), allow_nan=False)
    except ValueError:
        text = json.dumps(_finite(data), separators=(",", ":"))
    return text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e")


def _finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _finite(member) for name, member in value.items()}
    if isinstance(value, (list, tuple)):
        return [_finite(member) for member in value]
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def _is_message(event: Event) -> bool:
    return event.kind in _MESSAGES and "message" in event.details and "peer" in event.details


def _class(event: Event) -> str:
    if _is_message(event):
        return "message"
    if event.kind in FAULTS:
        return "fault"
    return "cure" if event.kind in CURES else "note"


def _lanes(event: Event, lanes: dict[str, int], columns: int, down: set[str]) -> str:
    drawn = [" "] * (columns * len(lanes))
    for host, at in lanes.items():
        drawn[at] = "┊" if host in down else "│"
    if _is_message(event):
        source, target = event.host, str(event.details["peer"])
        if event.kind == RECEIVE:
            source, target = target, source
        _draw_arrow(drawn, lanes[source], lanes[target], event.kind)
    elif event.host in lanes:
        drawn[lanes[event.host]] = {"fault": "◆", "cure": "▲", "note": "■"}[_class(event)]
    else:
        # An event without a host, such as a partition, is a line across all lanes.
        drawn = ["┿" if cell != " " else "━" for cell in drawn]
    return "".join(drawn)


def _draw_arrow(drawn: list[str], source: int, target: int, kind: str) -> None:
    step = 1 if target > source else -1
    if source == target:
        drawn[source] = {SEND: "●", RECEIVE: "◀", LOST: "✗"}[kind]
        return
    for at in range(source + step, target, step):
        drawn[at] = "─" if drawn[at] == " " else "┼"
    if kind == SEND:
        drawn[source] = "●"
        drawn[target - step] = "▷" if step > 0 else "◁"
    elif kind == RECEIVE:
        drawn[target] = "▶" if step > 0 else "◀"
    else:
        middle = (source + target) // 2
        drawn[middle] = "✗"
        # A lost message ends at the cross, so erase the rest of its arrow.
        for at in range(middle + step, target, step):
            drawn[at] = "│" if drawn[at] == "┼" else " "


def _sentence(event: Event) -> str:
    details = dict(event.details)
    if _is_message(event):
        message, peer = details.pop("message"), details.pop("peer")
        way = f"{peer} → {event.host}" if event.kind == RECEIVE else f"{event.host} → {peer}"
        head = f"#{message} {way}" + {SEND: "", RECEIVE: " arrived", LOST: " lost"}[event.kind]
    else:
        head = f"{event.host or 'network'} {event.kind}"
    tail = "".join(f" {name}={value}" for name, value in details.items())
    return head + (f": {event.text}" if event.text else "") + tail
