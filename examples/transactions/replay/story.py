"""The record of a scene as the rows of a sequence diagram."""

from __future__ import annotations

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
    """One row.

    Attributes:
        at_ms: since the first one.
        kind: of event. Of replies there are only those to the customer.
        who: the lane where it begins.
        to: and the one where it ends, for calls and replies.
        what: it is, in a word or two.
        text: the rest.
        error: how a call failed.
        times: how often it happened, one after the other.
        down: servers that do not run.
        is_framework: it is no call of the shop's own.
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
        """Whether the two differ in their time alone."""
        return msgspec.structs.replace(self, at_ms=other.at_ms, times=other.times) == other


def rows(events: Iterable[RecordedEvent], told: str) -> list[DiagramRow]:
    """What happened since the customer's call.

    Crash points of a server that follow each other are one row, and so are calls that fail again and again.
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
            case "call" if event.who != "customer":  # whose reply has a row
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
    """All scenes of a scheme as plain data."""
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
    """What the code says of a scheme, in its first paragraph."""
    module = next((known.__module__ for known in SCHEMES if known.scheme == scheme), SHOPS[scheme].__name__)
    paragraph, _, _ = (inspect.getdoc(sys.modules[module]) or "").partition("\n\n")
    return " ".join(paragraph.split()).replace("`", "")
