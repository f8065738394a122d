"""Reads and writes schema files, which are used by the `rpcfw describe`, `rpcfw gen` and `rpcfw check` commands."""

# These files outlive releases, so they include a format version. Keys missing from older files get a default, and files
# that require a newer rpcfw are rejected. When you add a key, add a default for it here. If older versions cannot
# safely ignore the key, also increment `FORMAT`.

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final

from rpcfw._core.interface.kinds import KINDS, Schema
from rpcfw._core.interface.spec import CallKind
from rpcfw._core.text.text_input import TextError, json_of, text_of

FORMAT: Final = 1
"""The current format version. A file without a version has format 0."""
_OF_A_SERVICE: Final = MappingProxyType({"version": "1.0", "doc": "", "definitions": MappingProxyType({})})
_OF_A_METHOD: Final = MappingProxyType(
    {"doc": "", "raises": (), "timeout_s": None, "idempotent": False, "oneway": False}
)
"""Defaults for missing keys."""
_CALLS: Final = frozenset(kind.value for kind in CallKind)


class SchemaFileError(ValueError):
    """Raised when a file contains no schemas that this version of rpcfw can read."""


def document_of(schemas: Iterable[Schema], stored: Schema | None = None) -> Schema:
    """Return the contents of a schema file for the given schemas and stored types."""
    document = {"format": FORMAT, "services": [*schemas]}
    if stored:
        document["stored"] = stored
    return document


def read_document(data: bytes) -> Schema:
    """Parse a schema file. Return its "services", sorted by name, and its "stored" types if it has any.

    Raises SchemaFileError if the file is invalid or requires a newer version of rpcfw.
    """
    try:
        document = json_of(text_of(data))
    except TextError as error:
        raise SchemaFileError(
            f"the file is not JSON ({error}); generate it with `rpcfw gen MODULE --schema`"
        ) from None
    written = document.get("format", 0) if isinstance(document, dict) else 0
    if not isinstance(written, int):
        raise SchemaFileError(
            f"the format version must be an integer, got {written!r}; generate it with `rpcfw gen MODULE --schema`"
        )
    if written > FORMAT:
        raise SchemaFileError(
            f"the file was written by a newer version of rpcfw (format version {written!r}, but the latest "
            f"supported version is {FORMAT}); upgrade rpcfw"
        )
    # Besides ``{"services": [...]}``, a file may hold a single schema or a plain list of schemas.
    found = document.get("services", [document]) if isinstance(document, dict) else document
    if not isinstance(found, list) or not all(map(_is_service, found)):
        raise SchemaFileError(
            "the file is valid JSON, but not a service schema; generate it with `rpcfw gen MODULE --schema`"
        )
    stored = document.get("stored") if isinstance(document, dict) else None
    if not (found or stored):
        raise SchemaFileError("the file contains no services; generate it with `rpcfw gen MODULE --schema`")
    services = sorted(map(_completed, found), key=lambda schema: str(schema["service"]))
    return document_of(services, stored)


def _is_service(found: Any) -> bool:
    return (
        isinstance(found, dict)
        and isinstance(found.get("service"), str)
        and isinstance(found.get("methods"), dict)
        and all(
            isinstance(method, dict) and method.keys() >= {"kind", "parameters", "result"}
            for method in found["methods"].values()
        )
    )


def _completed(schema: Schema) -> Schema:
    """Add defaults for missing keys. Raises SchemaFileError for unknown types."""
    methods = {name: {"name": name, **_OF_A_METHOD, **method} for name, method in schema["methods"].items()}
    completed = {**_OF_A_SERVICE, **schema, "methods": methods}
    for name, method in methods.items():
        if method["kind"] not in _CALLS:
            raise SchemaFileError(
                f"the file was written by a newer version of rpcfw ({schema['service']}.{name} has the unsupported "
                f"call kind {method['kind']!r}); upgrade rpcfw"
            )
        types = [method["parameters"], method["result"], method["raises"]]
        _reject_unknown(types, f"{schema['service']}.{name}")
    for name, definition in completed["definitions"].items():
        _reject_unknown(definition.get("fields"), name)
    return completed


def _reject_unknown(part: Any, where: str) -> None:
    """Raise SchemaFileError if a schema contains a type that this version of rpcfw does not support."""
    if isinstance(part, list | tuple):
        for one in part:
            _reject_unknown(one, where)
        return
    if not isinstance(part, Mapping):
        return
    kind = part.get("kind")
    if kind is not None and kind not in KINDS:
        raise SchemaFileError(
            f"the file was written by a newer version of rpcfw ({where} uses the unsupported type {kind!r}); "
            "upgrade rpcfw"
        )
    for name, one in part.items():
        if name != "default":  # a default is a value, and may look like a type
            _reject_unknown(one, where)
