"""Resolves annotations to types, for interfaces, codecs and generated code."""

from rpcfw._core.hints.aliases import aliased, binds_in_order, is_alias
from rpcfw._core.hints.annotations import (
    ARRAYS,
    MAPS,
    QUALIFIERS,
    SETS,
    class_hints,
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
from rpcfw._core.hints.scope import Namespace, UnresolvedAnnotation, import_deferred
from rpcfw._core.hints.variables import (
    Bindings,
    class_bindings,
    is_protocol,
    is_typed_dict,
    is_unbound_name,
    parts_of,
    rebuilt,
    substitute,
)
from rpcfw._core.hints.written import annotations_of, set_annotations, signature_of

__all__ = [
    "ARRAYS",
    "MAPS",
    "QUALIFIERS",
    "SETS",
    "Bindings",
    "Namespace",
    "Subscript",
    "UnresolvedAnnotation",
    "aliased",
    "alternatives_of",
    "annotations_of",
    "arguments_of",
    "binds_in_order",
    "class_bindings",
    "class_hints",
    "class_of",
    "function_hints",
    "import_deferred",
    "is_alias",
    "is_as_written",
    "is_protocol",
    "is_typed_dict",
    "is_unbound_name",
    "metadata_of",
    "namespace_of",
    "parts_of",
    "rebuilt",
    "set_annotations",
    "signature_of",
    "subscript_of",
    "substitute",
    "unwrapped",
    "without_annotations",
]
