"""Splits a type into columns, so that different versions of a service can compare the columns that they share.

Members compare checksums of their state to detect divergence. During a rolling upgrade, one may have a field that
another lacks, so a checksum of the whole value would always differ. A column is all values at one path, such as
`orders[].price`. In a path, `[]` means list items or dict values, `{}` means dict keys, and `?` means an optional
value that is not None.

The same tree of columns also divides a large value into pieces, so that checking it does not block the event loop.
"""

import contextlib
import operator
import zlib
from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, TypeVar

import msgspec

from rpcfw._core.hints import class_of
from rpcfw._core.hints.shape import REQUIRED, UNKNOWN, Field, class_kind_of
from rpcfw._core.tree import Choice, Custom, Node, Record, Union, node_of, per_node
from rpcfw._core.tree.stored import annotations_in, record_of, stored_fields
from rpcfw._core.tree.traits import is_described
from rpcfw._core.tree.unions import is_untagged, member_names
from rpcfw.raft.services.revisions import encoding_revision
from rpcfw.raft.services.values import LISTS, MAPS, comparable

_Pieces = Iterator[tuple["Column", Any]]
_MAX_REPEATS = 3
"""How often one type is split. Types that refer to each other would otherwise have endless paths."""
_VALUE_BYTES = 256
"""The length of text that counts as one scalar in a size."""
_PIECE_VALUES = 4000
_RECENT_ITEMS, _RECENT_PIECES, _RECENT_BYTES = 8, 256, 4096
"""Limits for the recently changed values in a checksum: items per collection, values in total, and size of each."""


def description_of(declared: object) -> str:
    """Return a checksum of how a type is encoded, which ignores the names of its message classes.

    Members of different releases compare it, so the checksum of a type must never change.
    """
    words = []
    for part in annotations_in(declared):
        words.append(_label(part))
        if record := record_of(part):
            words += [f".{field.name} {_label(field.type)}" for field in stored_fields(record)]
        else:
            words += _labels_outside_classes(part, seen=[])
    return str(zlib.crc32(" ".join(words).encode()))


def union_names(declared: object) -> str:
    """Return the member names that the untagged unions in a type write. `description_of` does not cover them."""
    unions = filter(is_untagged, node_of(declared).walk())
    return "".join(f" {name}" for union in unions for name in member_names(union))


@per_node
def _description_of_column(node: Node) -> str:
    return description_of(node.declared)


def _labels_outside_classes(declared: object, seen: list[object]) -> Iterator[str]:
    """Yield the labels of a type and of its arguments at any depth, without their wrappers."""
    if declared in seen:
        return
    seen.append(declared)
    node = _bare(declared)
    yield _label(node.declared)
    if not (isinstance(node, Record | Choice | Custom) or is_described(node_of(declared))):
        for argument in node.arguments:
            if argument is not Ellipsis:
                yield from _labels_outside_classes(argument, seen)


def _label(declared: object) -> str:
    kind = class_of(declared)
    # Without the suffix, `int | None` (a `UnionType`) and `Optional[int]` (a `Union`) have the same label.
    return class_kind_of(kind) or getattr(kind, "__name__", "").removesuffix("Type")


def _bare(declared: object) -> Node:
    """Return the node of a type without its wrappers. A type variable counts as `Any`, even if it has a bound."""
    node = node_of(declared)
    while not isinstance(node.declared, TypeVar):
        if node.wrapped is None:
            return node
        node = node.wrapped
    return node_of(Any)


def is_default(value: object, default: object) -> bool:
    """Return whether a decoded value is a default. The default `()` of a `Sequence` arrives as a list."""
    if type(default) is tuple and type(value) is list:
        value = tuple(value)
    return default is not REQUIRED and (value == default) is True


class Column:
    """A column, which has all values at a path such as `orders[].price`, and the columns inside it.

    Attributes:
        kind: "dict", "list", "record", "optional", or the description of a type that is not split further.
    """

    def __init__(
        self, path: str, declared: Any, seen: list[Any] | None = None, field: Field | None = None
    ) -> None:
        self.path, self._field = path, field
        node = _bare(declared)
        self._declared = declared
        self._type = node.declared
        self._by_class: dict[Any, Column] = {}
        self._children: list[Column] = []
        self.kind = ""
        # All columns of one tree share `seen`, so a type's uses in sibling fields also count toward the limit.
        seen = [] if seen is None else seen
        is_repeated = seen.count(self._type) >= _MAX_REPEATS
        if not (is_repeated or isinstance(node, Custom)):
            is_wrapped = class_of(declared) is not class_of(self._type)
            # Count the types that can contain themselves: records, and aliases such as `Tree = list[Tree]`. Any wrapper
            # around a type with arguments is treated as a possible alias.
            if isinstance(node, Record) or (is_wrapped and node.arguments):
                seen.append(self._type)
            self.kind, self._children = self._split(node, seen)
        self.kind = self.kind or _description_of_column(node)

    def _split(self, node: Node, seen: list[Any]) -> tuple[str, list[Column]]:
        """Return the kind of this column and the columns inside it. Both are empty if its type is not split."""
        types = node.arguments or (Any, Any)
        if node.cls in (*MAPS, OrderedDict, defaultdict):
            return "dict", [
                Column(f"{self.path}{{}}", types[0], seen),
                Column(f"{self.path}[]", types[-1], seen),
            ]
        if node.cls in LISTS:
            return "list", [Column(f"{self.path}[]", types[0], seen)]
        match node:
            case Union(arguments=[_, _]) if type(None) in types:
                member = types[1] if types[0] is type(None) else types[0]
                return "optional", [Column(f"{self.path}?", member, seen)]
            # A model that allows extra fields is not split, because no column would cover those fields.
            case Record(class_kind="dataclass" | "struct" | "model") if not node.shape.allows_extra:
                fields = sorted(stored_fields(node), key=operator.attrgetter("name"))
                return "record", [
                    Column(f"{self.path}.{each.name}", each.type, seen, each) for each in fields
                ]
        return "", []

    def __iter__(self) -> Iterator[Column]:
        return chain([self], *self._children)

    def _runtime_column(self, value: Any) -> Column | None:
        """Return a tree of columns for a value's actual class, or None if that class cannot be split.

        This divides a value whose declared type has no child columns, such as a large dict in an `Any` field.
        """
        cls = value.__class__
        if isinstance(value, dict):
            cls = dict
        elif isinstance(value, list | tuple):
            cls = list
        if cls not in self._by_class:
            self._by_class[cls] = Column(self.path, cls if cls in (dict, list) or class_kind_of(cls) else Any)
            # `checksum` selects columns by the paths of the declared type, and would skip any new path. The new columns
            # therefore use this column's path, and share its cache.
            for column in self._by_class[cls]:
                column.path, column._by_class = self.path, self._by_class
        return self._by_class[cls] if self._by_class[cls]._children else None

    def _field_values(self, records: Iterable[Any]) -> list[Any]:
        """Return this column's field of each record."""
        assert self._field is not None
        return [*map(operator.attrgetter(self._field.attribute or self._field.name), records)]

    def _value_in(self, parent: Any) -> Any:
        """Return this column's field of a record. If the parent column is optional, that is the value itself."""
        return self._field_values([parent])[0] if self._field else parent

    def _columns(self, values: list[Any]) -> Iterator[tuple[Column, list[Any]]]:
        """Yield this column and those inside it, each with its values."""
        yield self, values
        try:
            if self.kind == "dict":
                items = map(operator.methodcaller("values"), values)
                inside = [[*chain.from_iterable(values)], [*chain.from_iterable(items)]]
            elif self.kind == "list":
                inside = [[*chain.from_iterable(values)]]
            elif self.kind == "optional":
                inside = [[each for each in values if each is not None]]
            else:
                inside = [part._field_values(values) for part in self._children]
        except AttributeError, TypeError:  # a value does not match its annotation
            yield Column(self.path, Any), values
            return
        for part, column in zip(self._children, inside, strict=True):
            yield from part._columns(column)

    def size(self, value: Any, samples: int = 32) -> float:
        """Estimate the number of scalars in a value. Long text counts as several."""
        with contextlib.suppress(Exception):  # the value is empty, or does not match its annotation
            if self.kind in ("dict", "list"):
                last = [*islice(reversed(value.values() if self.kind == "dict" else value), samples)]
                # The sampled items share the number of samples, so that nesting does not multiply the work.
                sizes = [1 + self._children[-1].size(each, samples // len(last)) for each in last]
                return len(value) * sum(sizes) / len(last)
            if self._children:
                return sum(each.size(each._value_in(value), samples) for each in self._children)
            inside = self._runtime_column(value)
            return inside.size(value, samples) if inside else 1 + operator.length_hint(value) / _VALUE_BYTES
        return 1

    def pieces(self, value: Any) -> Iterator[tuple[str, object, object]]:
        """Yield the path, type and value of small pieces that cover a value. It may change between two pieces."""
        size = self.size(value)
        if size <= _PIECE_VALUES:
            yield self.path, self._declared, value
        elif self.kind in ("dict", "list"):
            yield from self._slices(value, int(len(value) * _PIECE_VALUES / size))
        elif self._children:
            for each in self._children:
                yield from each.pieces(each._value_in(value))
        elif inside := self._runtime_column(value):
            yield from inside.pieces(value)
        else:
            yield self.path, self._declared, value

    def _slices(self, collection: Any, length: int) -> Iterator[tuple[str, object, object]]:
        """Yield the pieces of a dict or list. A length of 0 means that even one item is too large."""
        is_dict = self.kind == "dict"
        keys = [*collection] if is_dict else []
        items = [*collection.values()] if is_dict else [*collection]
        if not length:
            for key in keys:
                yield from self._children[0].pieces(key)
            for item in items:
                yield from self._children[-1].pieces(item)
            return
        for start in range(0, len(items), length):
            part = slice(start, start + length)
            if is_dict:
                yield self.path, self._type, dict(zip(keys[part], items[part], strict=True))
            else:
                yield self.path, self._type, items[part]

    def used_fields(self, value: Any) -> Iterator[str]:
        """Yield the paths of the fields that differ from their defaults in a value.

        A field whose default is generated, such as a random ID, cannot be compared and counts as unused.
        """
        for column, values in self._columns([value]):
            if column._is_used(values):
                yield column.path

    def _is_used(self, values: list[Any]) -> bool:
        field = self._field
        if field is None:
            return False
        # The default is a new instance of the record, which may have generated fields, so compare field by field.
        if self.kind == "record" and field.factory is self._type:
            return any(part._is_used(part._field_values(values)) for part in self._children)
        default = field.factory() if isinstance(field.factory, type) else field.default
        if default is UNKNOWN:
            return False
        return not all(is_default(each, default) for each in values)

    def revision(self, paths: Container[str]) -> str:
        """Return the latest `encoding_revision` of the columns that `checksum` encodes for these paths."""
        encoded = [column for column in self if column.path in paths and not column._children]
        return max((encoding_revision(column._type) for column in encoded), default="")

    def checksum(
        self, value: Any, paths: Container[str], part: int, parts: int, keys: Sequence[Any] = ()
    ) -> int:
        """Return the CRC of the columns at `paths`, for share number `part` of a value that is divided into `parts`.

        `_part` selects the share, independently of the method `pieces`. Each share also covers the items that are
        likely to have just changed: the last items of each collection, and the items at `keys`, which are possible
        dict keys and list indexes from the arguments of recent commands.
        """
        pieces: dict[Column, list[Any]] = {}
        with contextlib.suppress(Exception):  # a value does not match its annotation
            recent = self._recent(value, paths, keys) if parts > 1 else ()
            for layout, piece in chain(self._part(value, part, parts), islice(recent, _RECENT_PIECES)):
                pieces.setdefault(layout, []).append(piece)
        crc = 0
        for column, values in chain.from_iterable(each._columns(held) for each, held in pieces.items()):
            if column.path in paths and column.kind != "record":
                if column._children:
                    # The child columns cover the contents, so only add the structure: the lengths, or which values
                    # are None.
                    summary = (
                        (each is None for each in values)
                        if column.kind == "optional"
                        else map(operator.length_hint, values)
                    )
                    crc = zlib.crc32(msgspec.msgpack.encode([*summary]), crc)
                else:
                    crc = zlib.crc32(comparable(column._type, values), crc)
        return crc

    def _part(self, value: Any, part: int, parts: int) -> _Pieces:
        """Yield the pieces in part number `part` of a value that is divided into `parts`."""
        is_collection = self.kind in ("dict", "list")
        if parts == 1 or value is None:
            yield self, value
        elif is_collection and 0 < (size := len(value)) < parts:
            # There are more parts than items, so each item is divided further. With 2 items and 5 parts, parts 0, 2
            # and 4 each cover a third of item 0, and parts 1 and 3 each cover half of item 1.
            key = at = part % size
            if self.kind == "dict":
                key = next(islice(value, at, None))
                yield self._children[0], key
            parts_of_item = len(range(at, parts, size))
            yield from self._children[-1]._part(value[key], part // size, parts_of_item)
        elif is_collection or self._type in (bytes, str):
            start = len(value) * part // parts
            end = len(value) * (part + 1) // parts
            yield self, dict(islice(value.items(), start, end)) if self.kind == "dict" else value[start:end]
        elif self._children:
            for each in self._children:
                yield from each._part(each._value_in(value), part, parts)
        elif inside := self._runtime_column(value):
            yield from inside._part(value, part, parts)
        # A value that cannot be divided belongs to the first part.
        elif not part:
            yield self, value

    def _recent(self, value: Any, paths: Container[str], keys: Sequence[Any]) -> _Pieces:
        """Yield the pieces that recent commands may have changed: the last items, and those with one of `keys`."""
        if self.path not in paths or value is None:
            return
        if self.kind == "dict":
            for key in dict.fromkeys(
                [*self._children[0]._keys_present(keys, value), *islice(reversed(value), _RECENT_ITEMS)]
            ):
                yield self._children[0], key
                yield from self._children[1]._recent(value[key], paths, keys)
        elif self.kind == "list":
            indexes = range(len(value))
            for at in [
                *(key for key in keys if type(key) is int and key in indexes),
                *indexes[-_RECENT_ITEMS:],
            ]:
                yield from self._children[0]._recent(value[at], paths, keys)
        elif self._children:
            for each in self._children:
                yield from each._recent(each._value_in(value), paths, keys)
        elif inside := self._runtime_column(value):
            yield from inside._recent(value, paths, keys)
        elif operator.length_hint(value) < _RECENT_BYTES:
            yield self, value

    def _keys_present(self, keys: Sequence[Any], mapping: Container[Any]) -> Iterator[Any]:
        """Yield the keys that a mapping contains, after converting them to this column's type."""
        for key in keys:
            with contextlib.suppress(Exception):
                typed = key if self._type in (int, str) else msgspec.convert(key, self._type)
                if typed in mapping:
                    yield typed
