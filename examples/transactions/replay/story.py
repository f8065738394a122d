"""Convert the recording of a scene into the rows of a sequence diagram."""

import inspect
import itertools
import sys
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from examples.transactions.demo.recorder import Kind, RecordedEvent
from examples.transactions.demo.scenes import Scene
from examples.transactions.shop.servers import SCHEMES, SHOPS

LANES = ("customer", "orders", "coordinator", "stock", "accounts")


class DiagramRow(msgspec.Struct, omit_defaults=True):
    """A row of the sequence diagram.

    Attributes:
        at_ms: time since the first row.
        kind: the type of event. Only replies to the customer have their own row.
        who: the source lane.
        to: the target lane of a call or reply.
        what: a short label.
        text: additional details.
        error: the error of a failed call.
        times: number of consecutive repetitions.
        down: the servers that are not running.
        is_framework: whether the call belongs to the transaction framework rather than the shop.
    """

    at_ms: float
    kind: Kind
    who: str
    to: str = ""
    what: str = ""
    text: str = ""
    error: str = ""
    times: int = 1
    down: tuple[str, ...] = ()
    is_framework: bool = False

    def is_like(self, other: DiagramRow) -> bool:
        """Return whether two rows differ only in their time and repetition count."""
        return msgspec.structs.replace(self, at_ms=other.at_ms, times=other.times) == other


def rows(events: Iterable[RecordedEvent], told: str) -> list[DiagramRow]:
    """Return the rows for the events from the customer's call onwards.

    Consecutive crash points on one server are merged into one row, as are repeated failures of the same call.
    """
    events = [*itertools.dropwhile(lambda event: event.who != "customer", events)]
    replies = {event.call: event for event in events if event.kind == "reply"}
    down: list[str] = []
    found: list[DiagramRow] = []
    for event in events:
        row = DiagramRow(
            round(1000 * (event.at - events[0].at), 1),
            event.kind,
            event.who,
            event.to,
            event.what,
            event.text,
        )
        match event.kind:
            case "call" if event.who != "customer":  # the customer's reply has its own row
                reply = replies.get(event.call)
                row.is_framework = event.is_framework
                row.error = "no reply" if reply is None else reply.text
            case "reply":
                if event.who != "customer":
                    continue
                row.what, row.text = told, ""
            case "killed":
                down.append(event.who)
            case "started":
                down.remove(event.who)
        row.down = (*down,)
        last = found[-1] if found else row
        if row.kind == "point" and (last.kind, last.who) == ("point", row.who) and last is not row:
            last.what += f", {row.what}"
            continue
        failed = itertools.takewhile(lambda each: each.error, reversed(found))
        same = next(filter(row.is_like, failed), None)
        if row.error and same is not None:
            same.times += 1
        else:
            found.append(row)
    return found


def story(scheme: str, scenes: Mapping[str, Scene]) -> dict[str, Any]:
    """Return all scenes of a scheme as JSON-compatible data."""
    return {
        "scheme": scheme,
        "about": about(scheme),
        "scenes": [_scene(name, each) for name, each in scenes.items()],
    }


def _scene(name: str, scene: Scene) -> dict[str, Any]:
    return {
        "name": name,
        "told": scene.told,
        "told_ms": round(1000 * scene.told_s, 1),
        "over_ms": round(1000 * scene.over_s, 1),
        "rows": msgspec.to_builtins(rows(scene.events, scene.told)),
    }


def about(scheme: str) -> str:
    """Return the first paragraph of the scheme's module docstring."""
    shop = SHOPS[scheme]
    module = next((known.__module__ for known in SCHEMES if SCHEMES[known] is shop), shop.__name__)
    paragraph, _, _ = (inspect.getdoc(sys.modules[module]) or "").partition("\n\n")
    return " ".join(paragraph.split()).replace("`", "")
