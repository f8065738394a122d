"""Finds the declared type of a part of a value, given the field names, keys and indexes that lead to it."""

from collections.abc import Iterator, Sequence

from rpcfw._core.tree.nodes import Node, Positions, Record, Union
from rpcfw._core.tree.unions import is_untagged


def nodes_at(node: Node, path: Sequence[object] = ()) -> Iterator[Node]:
    """Yield the possible types at a path.

    A union is replaced with its members. The exception is an untagged union, whose members have no tag field to
    distinguish them. The sender wraps its value with the member's name, and paths do not lead into that wrapper.
    """
    if isinstance(node, Union) and not is_untagged(node):
        for member in node.children:
            yield from nodes_at(member, path)
    elif not path:
        yield node
    else:
        for child in _children_at(node, path[0]):
            yield from nodes_at(child, path[1:])


def _children_at(node: Node, step: object) -> Sequence[Node]:
    match node:
        case Record():
            first = 1 if node.shape.tag else 0  # an array-like Struct starts with its tag
            return [
                field.node for place, field in enumerate(node.fields, first) if step in (field.name, place)
            ]
        case Positions():
            return [child for place, child in enumerate(node.children) if place == step]
        case Union():
            return []
    # The last child is the item type of a list, or the value type of a dict. A scalar has none.
    return node.children[-1:]
