"""Detects that a topic's type would drop a field of a message.

Each instance records the fields of its types in `rpcfw_steps`. A field that only an earlier type had was removed on
purpose. Any other unknown field is from a newer version of the application, so the message must wait for that version.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any, get_origin

from msgspec import msgpack

from rpcfw._core.codec import plan_of
from rpcfw._core.codec.pydantic_types import nested_types
from rpcfw._core.codec.structure import shape_of
from rpcfw._core.hints.shape import sort_of
from rpcfw.transactions._participant import joined
from rpcfw.transactions._store import FORMAT, Reserved, execute, fetch, insert, now_ms

_FOREVER = 1 << 62


class TypeVersion:
    """This instance's type for a topic.

    Attributes:
        since: The time at which any instance first used this type, or 0 before `register`.
    """

    def __init__(self, declared: Any) -> None:
        shapes = [shape_of(part) for part in nested_types(declared) if sort_of(get_origin(part) or part)]
        self.since, self._plan = 0, plan_of(declared, reveal=True, stored=True)
        self._classes = {frozenset(_keys_of(shape)) for shape in shapes}
        self._replaced: set[frozenset[str]] = set()

    async def register(self, store: Reserved, application: str, topic: str) -> None:
        """Record this type, and read the earlier types of its topic."""
        if self.since or not self._classes:
            return
        fields = msgpack.encode(sorted(map(sorted, self._classes)))
        group = hashlib.sha256(msgpack.encode((application, topic))).hexdigest()
        row: dict[str, Any] = {
            "id": f"{group}-{hashlib.sha256(fields).hexdigest()}", "format": FORMAT, "transaction_id": group,
            "state": "type", "busy_until": now_ms(), "metadata": fields, "delete_at": _FOREVER,
        }  # fmt: skip
        await execute(store, insert(store, "rpcfw_steps", row), **row)
        query = f"SELECT metadata, busy_until FROM rpcfw_steps WHERE delete_at = {_FOREVER} AND transaction_id = :id"
        known = {bytes(data): since for data, since in await fetch(store, query, id=group)}
        earlier = [msgpack.decode(data) for data, since in known.items() if since < known[fields]]
        self._replaced = {frozenset(keys) for classes in earlier for keys in classes} - self._classes
        self.since = known[fields]

    def unknown_fields(self, body: bytes) -> set[str]:
        """Return the fields of a message that this type would drop, except for those that it has removed."""
        if not self._classes or (kept := joined(self._plan.encode(self._plan.decode_stored(body)))) == body:
            return set()
        return {*self._dropped(msgpack.decode(body), msgpack.decode(kept))}

    def _dropped(self, sent: Any, kept: Any) -> Iterator[str]:
        if type(sent) is list and type(kept) is list:
            if len(sent) != len(kept) and frozenset(_positions(len(kept))) not in self._classes:
                kept = kept if len(sent) < len(kept) else sent
            sent, kept = (dict(zip(_positions(len(each)), each, strict=True)) for each in (sent, kept))
        if type(sent) is dict and type(kept) is dict:
            dropped = sent.keys() - kept.keys()
            is_class = dropped and any(kept.keys() <= keys and dropped - keys for keys in self._classes)
            if is_class and not any(sent.keys() <= keys for keys in self._replaced):
                yield from map(str, dropped)
            for key in sent.keys() & kept.keys():
                yield from self._dropped(sent[key], kept[key])


def _keys_of(shape: Any) -> list[str]:
    tag = [shape.tag[0]] if shape.tag else []
    if shape.layout == "array":
        return _positions(len(tag) + len(shape.fields))
    return [*tag, *(name for field in shape.fields for name in (field.name, field.attribute))]


def _positions(count: int) -> list[str]:
    return [f"[{index}]" for index in range(count)]
