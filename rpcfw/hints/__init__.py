"""Resolves annotations to types, for interfaces, codecs and generated code."""

from rpcfw.hints.aliases import aliased, is_alias
from rpcfw.hints.annotations import class_hints, function_hints, namespace_of
from rpcfw.hints.containers import ARRAYS, MAPS, QUALIFIERS, SETS
from rpcfw.hints.deferred import import_deferred
from rpcfw.hints.scope import Namespace, UnresolvedAnnotation
from rpcfw.hints.variables import Bindings, class_bindings, parts_of, rebuilt, substitute

__all__ = [
    "ARRAYS",
    "MAPS",
    "QUALIFIERS",
    "SETS",
    "Bindings",
    "Namespace",
    "UnresolvedAnnotation",
    "aliased",
    "class_bindings",
    "class_hints",
    "function_hints",
    "import_deferred",
    "is_alias",
    "namespace_of",
    "parts_of",
    "rebuilt",
    "substitute",
]
