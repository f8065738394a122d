"""Identifies the values whose checksums differ between releases of rpcfw.

A checksum covers the encoding of a value, so a correction of the codec can look like divergence: to a member that
replays a stored log, and during a rolling upgrade. `tests/raft/test_checksums.py` detects such a change.
"""

from collections import UserList, deque
from collections.abc import Container, Mapping, Set, ValuesView

from rpcfw._core.codec.plan import reducer_for
from rpcfw._core.codec.send.numbers import NUMBER_CLASSES
from rpcfw._core.tree import Anything, Node, Reach, Record, node_of
from rpcfw._core.tree.traits import has_excluded_fields, has_extra_items
from rpcfw.raft.services.ledger import UNKNOWN

REVISED = ":r"
"""The note of a command whose checksum was recorded with the `encoding_revision` of its result.

The leader adds it if the command has `EarlierChecksums` that apply. Stored entries without it are adapted.
"""


def encoding_revision(declared: object) -> str:
    """Return the suffix for the version in a type's tag. Values with different tags are not compared.

    If the encoding of a type changes, return a new suffix for it.
    """
    node = node_of(declared)
    if node.holds(has_extra_items):  # stored checksums without this suffix do not cover the further keys
        return " encoding 3"
    # Stored checksums without this suffix may or may not cover excluded fields, so they cannot be compared.
    return " encoding 2" if node.holds(_may_exclude_fields) else ""


def _may_exclude_fields(node: Node) -> bool:
    if isinstance(node, Record):
        return has_excluded_fields(node) or node.shape.allows_extra
    return isinstance(node, Anything)


class EarlierChecksums:
    """Adapts the checksums of a command's results to those that a log records for entries without `REVISED`.

    Such checksums come in two encodings, and the log does not show which one it has.

    Args:
        tag: the tag of the results without their `encoding_revision`.

    Attributes:
        applies: whether any result of this type needs to be adapted.
    """

    def __init__(self, declared: object, tag: int) -> None:
        node = node_of(declared)
        self._tag = tag.to_bytes(4)
        self._depends_on_value = node.holds(_may_exclude_fields) and not node.holds(has_excluded_fields)
        self._unconverted_classes: Container[type] | None = None
        if node.holds(_is_number, Reach.OUTSIDE_CLASSES):
            reducer = reducer_for(stored=True, names_members=True, reveal=False)
            self._unconverted_classes = reducer.expected(node)
        self.applies = self._depends_on_value or self._unconverted_classes is not None

    def adapt(self, checksum: bytes, result: object) -> bytes:
        """Return a checksum that matches both encodings, or `UNKNOWN` if they differ for this result."""
        # For a converted number, such as a `Decimal` for a `float`, one encoding has an error and one the number.
        if self._unconverted_classes is not None and type(result) not in self._unconverted_classes:
            return UNKNOWN
        if self._depends_on_value and not _may_hold_excluded_fields(result):
            return self._tag + checksum[len(self._tag) :]
        return checksum


def _is_number(node: Node) -> bool:
    return node.cls in NUMBER_CLASSES


def _may_hold_excluded_fields(result: object) -> bool:
    """Return whether a value contains an instance of a class with excluded fields, or cannot be inspected."""
    pending = [result]
    seen: dict[int, object] = {}  # a field that is not encoded may refer back to its parent
    while pending:
        value = pending.pop()
        if isinstance(value, str | int | float) or id(value) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, Mapping):
            pending += value.values()
        elif isinstance(value, list | tuple | deque | UserList | Set | ValuesView):
            pending += value
        else:
            try:
                node = node_of(type(value))
                if isinstance(node, Record):
                    if node.holds(has_excluded_fields):
                        return True
                    pending += [getattr(value, field.attribute, None) for field in node.fields]
                    pending.append(getattr(value, "__pydantic_extra__", None))
            except Exception:  # an untyped value is encoded even if its annotations cannot be read
                return True
    return False
