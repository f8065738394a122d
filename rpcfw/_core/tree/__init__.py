"""Reads each annotation once, into a tree of typed nodes.

Codecs, limits, protobuf forms and schemas all ask the same questions about a type: is it a list, which fields does it
have, does it contain a secret? They ask its node, so that none of them takes annotations apart itself.

    node = node_of(list[Order] | None)
    node.members[0].item.fields  # the fields of Order, each with a node of its own
    node.holds(Model)            # whether there is a pydantic model at any depth

`nodes` has the kinds of node, and `traits` the questions about their metadata. `unions` decides how the members of a
union differ, and `members` finds the one that a value belongs to. The tree imports no codec library.
"""

from rpcfw._core.tree.nodes import (
    Anything,
    Choice,
    Custom,
    Entries,
    Foreign,
    Items,
    Model,
    Node,
    Positions,
    PydanticClass,
    Reach,
    Record,
    Reference,
    Scalar,
    TypedField,
    Union,
    Unsupported,
    per_node,
)
from rpcfw._core.tree.reader import node_of

__all__ = [
    "Anything",
    "Choice",
    "Custom",
    "Entries",
    "Foreign",
    "Items",
    "Model",
    "Node",
    "Positions",
    "PydanticClass",
    "Reach",
    "Record",
    "Reference",
    "Scalar",
    "TypedField",
    "Union",
    "Unsupported",
    "node_of",
    "per_node",
]
