"""Resolves annotations to types, for interfaces, codecs and generated code."""

from rpcfw._core.hints.aliases import aliased, binds_in_order, is_alias
from rpcfw._core.hints.annotations import (
    ARRAYS,
    MAPS,
    QUALIFIERS,
    SETS,
    class_hints,
    field_hints,
    function_hints,
    is_as_written,
    namespace_of,
)
from rpcfw._core.hints.parts import (
    Subscript,
    alternatives_of,
    arguments_of,
    class_of,
    metadata_of,
    subscript_of,
    unwrapped,
    without_annotations,
)
from rpcfw._core.hints.scope import Namespace, Unresolved, UnresolvedAnnotation, read_annotations, resolved
from rpcfw._core.hints.variables import (
    Bindings,
    class_bindings,
    is_protocol,
    is_typed_dict,
    is_unbound_name,
    substitute,
)
from rpcfw._core.hints.written import annotations_of, parts_of, rebuilt, set_annotations, signature_of

__all__ = [
    "ARRAYS",
    "MAPS",
    "QUALIFIERS",
    "SETS",
    "Bindings",
    "Namespace",
    "Subscript",
    "Unresolved",
    "UnresolvedAnnotation",
    "aliased",
    "alternatives_of",
    "annotations_of",
    "arguments_of",
    "binds_in_order",
    "class_bindings",
    "class_hints",
    "class_of",
    "field_hints",
    "function_hints",
    "is_alias",
    "is_as_written",
    "is_protocol",
    "is_typed_dict",
    "is_unbound_name",
    "metadata_of",
    "namespace_of",
    "parts_of",
    "read_annotations",
    "rebuilt",
    "resolved",
    "set_annotations",
    "signature_of",
    "subscript_of",
    "substitute",
    "unwrapped",
    "without_annotations",
]
