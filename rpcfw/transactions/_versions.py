"""Detects that a topic's type would drop a field of a message.

Each instance records the fields of its types in `rpcfw_steps`. A field that only an earlier type had was removed on
purpose. Any other unknown field is from a newer version of the application, so the message must wait for that version.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections import Counter
from collections.abc import Iterator
from typing import Any

from msgpack import unpackb
from msgspec import msgpack

from rpcfw._core.codec import plan_of
from rpcfw._core.custom_types import ArrayType, custom_of
from rpcfw._core.hints import class_of
from rpcfw._core.interface.dependencies import warn_once
from rpcfw._core.tree import Record
from rpcfw._core.tree.stored import annotations_in, record_of, stored_fields
from rpcfw.transactions._outbox import Topic
from rpcfw.transactions._participant import joined
from rpcfw.transactions._store import FORMAT, Reserved, execute, fetch, insert, now_ms

_FOREVER = 1 << 62
_Loss = tuple[frozenset[str], set[str], bool]
"""The keys of an object, those that it would lose, and whether a serializer may have added all of those."""


class TypeVersion:
    """This instance's type for a topic. Its row has the times of its first use and of its latest start."""

    def __init__(self, store: Reserved, application: str, topic: Topic[Any]) -> None:
        parts = _parts_of(topic.type)
        self._store = store
        self._topic = topic
        self._classes = Counter(frozenset(_keys_of(record)) for record in map(record_of, parts) if record)
        self._fields = msgpack.encode(sorted(map(sorted, self._classes.elements())))
        self._application = application
        self._has_sets = any(class_of(part) in (set, frozenset) for part in parts)
        self._group = hashlib.sha256(msgpack.encode((application, topic.name))).hexdigest()

    async def register(self) -> None:
        """Record that an instance with this type has started."""
        row: dict[str, Any] = {
            "id": f"{self._group}-{hashlib.sha256(self._fields).hexdigest()}", "format": FORMAT, "state": "type",
            "transaction_id": self._group, "busy_until": now_ms(), "result": b"%d" % now_ms(),
            "metadata": self._fields, "delete_at": _FOREVER,
        }  # fmt: skip
        if self._classes:
            await execute(self._store, insert(self._store, "rpcfw_steps", row, update=["result"]), **row)

    async def unknown_fields(self, body: bytes, sent_at: int) -> set[str]:
        """Return the fields of a message that this type would drop, except for those that it has removed."""
        if not (self._classes and (losses := self._losses(body))):
            return set()
        query = f"SELECT metadata, busy_until, result FROM rpcfw_steps WHERE delete_at = {_FOREVER}"
        rows = await fetch(self._store, f"{query} AND transaction_id = :id", id=self._group)
        times = {bytes(fields): (first, int(bytes(latest))) for fields, first, latest in rows}
        own, earlier, later = times.get(self._fields, (0, 0)), set[frozenset[str]](), set[frozenset[str]]()
        query = "SELECT id FROM rpcfw_instances WHERE application = :name"
        newest = max(
            (int(id[-32:-20], 16) for (id,) in await fetch(self._store, query, name=self._application)),
            default=0,
        )
        for fields, (first, latest) in times.items():  # an earlier type that has started again is a rollback
            group = earlier if first < own[0] and not own[1] <= latest <= newest else later
            group.update(Counter(map(frozenset, msgpack.decode(fields))) - self._classes)
        unknown, predates_all = set[str](), sent_at < min(times.values(), default=own)[0]
        for keys, dropped, is_added in losses:
            is_expected = is_added or predates_all or any(map(keys.issubset, earlier))
            if any(map(keys.issubset, later)) or not is_expected:
                unknown |= dropped
            elif not is_added:
                warn_once(f"messages of {self._topic.name!r} lose the removed fields {sorted(dropped)}")
        return unknown

    def _losses(self, body: bytes) -> list[_Loss]:
        """Return the objects that would lose fields."""
        plan = plan_of(self._topic.type, reveal=True, stored=True, names_members=False)
        if (kept := joined(plan.encode(message := plan.decode_stored(body)))) == body:
            return []
        shown = kept
        # Release 0.3.0 stored the output of serializers, which may add keys.
        with contextlib.suppress(Exception):
            shown = joined(plan_of(self._topic.type, reveal=True, names_members=False).encode(message))
        trees = (
            unpackb(each, strict_map_key=False, object_pairs_hook=_mapping) for each in (body, kept, shown)
        )
        return [*self._dropped(*trees)]

    def _dropped(self, sent: Any, kept: Any, shown: Any) -> Iterator[_Loss]:
        if isinstance(sent, str | bytes) and sent != kept:
            with contextlib.suppress(ValueError, TypeError):  # it may be a `pydantic.Json` field
                sent, kept = json.loads(sent), json.loads(kept)
        shapes: dict[frozenset[str], str] = {}
        if type(sent) is list and type(kept) is list:
            if len(sent) != len(kept) and frozenset(_positions(len(kept))) not in self._classes:
                sent = sent[: len(kept)]  # a set may have merged items
            lists = sent, kept, shown if type(shown) is list else ()
            sent, kept, shown = (dict(zip(_positions(len(each)), each, strict=True)) for each in lists)
            if self._has_sets:  # their order changes, so an item is compared with one of its own class
                shapes = {frozenset(item): at for at, item in kept.items() if type(item) is dict}
        if type(sent) is dict and type(kept) is dict:
            shown = shown if type(shown) is dict else {}
            dropped = {key for key in sent.keys() - kept.keys() if (key, sent[key]) not in shown.items()}
            if dropped and any(kept.keys() <= keys and dropped - keys for keys in self._classes):
                yield frozenset(sent), {*map(str, dropped)}, dropped <= shown.keys()
            for key in sent.keys() & kept.keys():
                at = key
                if 1 < len(shapes) <= len(self._classes) and type(sent[key]) is type(kept[key]) is dict:
                    at = _partner(sent[key], {each: kept[each] for each in (key, *shapes.values())})
                yield from self._dropped(sent[key], kept[at], shown.get(at))


def _partner(item: dict[Any, Any], candidates: dict[str, dict[Any, Any]]) -> str:
    """Return the first candidate if it has the values of an item, or else the one that is most like it."""
    equal = {
        at: [
            item[key] == other[key]
            for key in item.keys() & other.keys()
            if not isinstance(item[key], dict | list)
        ]
        for at, other in candidates.items()
    }
    if equal[first := next(iter(equal))] and all(equal[first]):
        return first
    return min(equal, key=lambda at: (-sum(equal[at]), len(item.keys() ^ candidates[at].keys())))


def _mapping(pairs: list[tuple[Any, Any]]) -> Any:
    """Return a decoded map as a dict, or as a list if its keys are objects."""
    is_plain = not any(isinstance(key, dict | list) for key, _ in pairs)
    return dict(pairs) if is_plain else [part for pair in pairs for part in pair]


def _parts_of(declared: object) -> list[object]:
    """Return the annotations in a type, and in the wire types of its registered classes. The row counts repeats."""
    parts = [*annotations_in(declared)]
    conversions = [each for each in map(custom_of, parts) if each and not isinstance(each, ArrayType)]
    return parts + [part for each in conversions for part in annotations_in(each.wire_type)]


def _keys_of(record: Record) -> list[str]:
    tag = [record.shape.tag[0]] if record.shape.tag else []
    fields = stored_fields(record)
    if record.shape.layout == "array":
        return _positions(len(tag) + len(fields))
    return [*tag, *(name for field in fields for name in (field.name, field.attribute, *field.aliases))]


def _positions(count: int) -> list[str]:
    return [f"[{index}]" for index in range(count)]
