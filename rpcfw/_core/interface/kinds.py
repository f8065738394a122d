"""Type aliases for schemas, and the kinds of type that a schema can describe."""

from collections.abc import Mapping
from typing import Any

# Import the package before its submodule. Two threads that take their import locks in opposite orders can deadlock.
import rpcfw._core.tree  # noqa: F401
from rpcfw._core.tree.reader import SCALAR_KINDS

KINDS = frozenset({*SCALAR_KINDS.values(), "any", "array", "enum", "map", "ref", "set", "tuple", "union"})
"""All values that the "kind" of a type can have."""
KEYS = (
    "any",
    "bool",
    "int",
    "float",
    "str",
    "datetime",
    "date",
    "time",
    "timedelta",
    "decimal",
    "uuid",
    "enum",
)
"""The kinds of type that a dict key can have."""

Schema = Mapping[str, Any]
"""A schema made of dict, list, str, int, float, bool and None. The schema of a type has a "kind" key."""
Definitions = Mapping[str, Schema]
"""The schemas of classes, by the name that other schemas use to refer to them."""
