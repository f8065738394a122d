"""Lists the parts of a type for the descriptions that Raft and the outbox store and compare between releases.

Those descriptions depend on the order and the number of the parts, so these functions must never change their results.
For any other purpose, use `Node.walk`.
"""

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Final, NewType

from rpcfw._core.custom_types import custom_of, described_of
from rpcfw._core.hints import aliased, class_hints, class_of, is_alias, parts_of
from rpcfw._core.hints.shape import Field, class_kind_of
from rpcfw._core.tree.nodes import Model, PydanticClass, Record
from rpcfw._core.tree.reader import node_of


def annotations_in(declared: object) -> Iterator[Any]:
    """Yield an annotation and all those inside it, as they are written. Equal annotations are yielded once.

    Unlike in a walk of nodes, a wrapper such as `Annotated` and the type inside it are two parts.
    """
    seen: set[object] = set()
    pending = [declared]
    while pending:
        annotation = pending.pop()
        key = _key_of(annotation)
        if key not in seen:
            seen.add(key)
            yield annotation
            pending += _inside(annotation)


def record_of(annotation: object) -> Record | None:
    """Return the node of a class with fields, or None for any other annotation, including a wrapper of such a class."""
    node = node_of(annotation)
    # `node_of` also returns a `Record` for a wrapped class, so check that the annotation itself is the class.
    return node if isinstance(node, Record) and class_kind_of(class_of(annotation)) else None


def stored_fields(record: Record) -> Sequence[Field]:
    """Return the fields of a class. A pydantic dataclass is described like a standard one, without its aliases.

    Stored descriptions do not distinguish the two kinds of dataclass, and must still match.
    """
    is_pydantic_dataclass = isinstance(record, PydanticClass) and not isinstance(record, Model)
    if not is_pydantic_dataclass:
        return record.shape.fields
    hints = class_hints(record.cls, record.arguments)
    return [
        dataclasses.replace(field, type=_without_final(hints[field.name]), aliases=())
        for field in record.shape.fields
    ]


def _without_final(hint: object) -> object:
    return parts_of(hint)[0] if hint is not Final and class_of(hint) is Final else hint


def _key_of(annotation: object) -> object:
    try:
        hash(annotation)
    except TypeError:  # the metadata of `Annotated` may be any object
        return repr(annotation)
    return annotation


def _inside(annotation: object) -> Sequence[object]:
    """Return the annotations that are directly inside an annotation."""
    # A third-party type with its own pydantic schema counts as one part, even if it has arguments or a wrapper.
    if described_of(annotation):
        return ()
    if isinstance(annotation, NewType):
        return (annotation.__supertype__,)
    if is_alias(annotation):
        return (aliased(annotation),)
    # A registered class, an array or a `_pb2` message is one part too. `custom_of` also recognizes them inside
    # `Annotated`, but such a wrapper must reach the last line, which lists the wrapped type as a further part.
    if class_of(annotation) is not Annotated and custom_of(annotation):
        return ()
    if record := record_of(annotation):
        return [field.type for field in stored_fields(record)]
    return parts_of(annotation)
