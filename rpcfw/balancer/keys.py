"""Key functions, used by consistent hashing, sticky routing and canary routing to group related calls."""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
import uuid
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

import msgspec

from rpcfw._core import codec as _codec  # noqa: F401  # loads the package before its submodule
from rpcfw._core.call import Call
from rpcfw._core.checks.arguments import check_text
from rpcfw._core.codec.common.packing import data_converter
from rpcfw._core.custom_types import MessageType
from rpcfw._core.interface import MethodSpec, ServiceSpec
from rpcfw._core.interface.spec import is_reserved
from rpcfw._core.tree import Anything, Custom, Entries, Model, Node, Record, node_of
from rpcfw.errors import InterfaceError

Key = Callable[[Call], bytes | None]
"""A function that returns a call's key, or `None` if it has none. The key must be the same in every process."""

_ANY_DAY = datetime.date(2000, 1, 2)


def by_argument(*names: str) -> Key:
    """Return a function that builds a call's routing key from the values of the named arguments.

    A dotted name, such as `"request.user_id"`, selects a field of an argument. Equal values have the same key. A call
    has no key if one of the values is missing or `None`. If a value is not serializable, such as a stream, the call
    raises `TypeError`. Creating a stub raises `InterfaceError` if no method of its service has the key.
    """
    if not names:
        raise ValueError("by_argument() requires at least one argument name")
    for name in names:
        check_text(name, "name", 'by_argument("user_id")')
    return ArgumentKey(names)


class ArgumentKey:
    """The key function that `by_argument` returns."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._paths = [(name.split(".")[0], name.split(".")[1:]) for name in names]
        self._checked: dict[str, ServiceSpec] = {}

    def __call__(self, call: Call) -> bytes | None:
        """Return the key of a call, or None if it has none."""
        parts = []
        for parameter, fields in self._paths:
            try:
                value = call.argument(parameter)
            except KeyError:
                return None
            for name in fields:
                value = _field_of(value, name)
            # The argument of another method may lack the field, but have a method with its name.
            if value is None or value is msgspec.UNSET or (fields and callable(value)):
                return None
            parts.append(_stable(value))
        if len(parts) == 1:
            return parts[0]
        return b"".join(b"%d:%b" % (len(part), part) for part in parts)  # ("ab", "c") is not ("a", "bc")

    def check(self, service: ServiceSpec) -> None:
        """Raise InterfaceError if no method of a service has this key, unless rpcfw or gRPC defines the service."""
        if (
            self._checked.get(service.name) is service
            or is_reserved(service)
            or service.name.startswith("grpc.")
        ):
            return
        if not any(map(self._fits, service.methods.values())):
            found = sorted({each.name for method in service.methods.values() for each in method.parameters})
            raise InterfaceError(
                f"by_argument({', '.join(map(repr, self._names))}) fits no method of {service.name}; their "
                f"parameters are {', '.join(found) or 'empty'}. Correct the name, and write a field as "
                "'parameter.field'. If the key is meant for other services, call this one through another client, "
                "or pass `lambda call: key(call)` instead of the key"
            )
        self._checked[service.name] = service

    def _fits(self, method: MethodSpec) -> bool:
        types = {parameter.name: parameter.type for parameter in method.parameters}
        return all(name in types and _may_have(node_of(types[name]), fields) for name, fields in self._paths)


def by_metadata(name: str) -> Key:
    """Return a function that reads a call's routing key from the metadata entry `name`.

    The function returns `None` if the call has no such entry.
    """
    check_text(name, "name", 'by_metadata("session")')
    if not name or name != name.lower():
        raise ValueError(f"metadata key must be a non-empty lowercase string, got {name!r}")

    def key(call: Call) -> bytes | None:
        value = call.metadata.get(name)
        return value.encode() if isinstance(value, str) else value

    return key


def _field_of(value: Any, name: str) -> Any:
    """Return a field of a value, or None if it is missing."""
    if isinstance(value, Mapping):
        return value.get(name)
    # An unset field of a ``_pb2`` message reads as its default. `HasField` raises if the field cannot be unset.
    if hasattr(value, "HasField"):
        with contextlib.suppress(ValueError):
            if not value.HasField(name):
                return None
    return getattr(value, name, None)


def _may_have(node: Node, path: Sequence[str]) -> bool:
    """Return whether a value of a type can have a path of fields."""
    if not path:
        return True
    match node:
        case Anything():
            return True
        case Entries():
            return _may_have(node.value, path[1:])
        case Record():
            fields = {field.attribute: field.node for field in node.fields}
            if path[0] in fields:
                return _may_have(fields[path[0]], path[1:])
            return isinstance(getattr(node.cls, path[0], None), property | functools.cached_property)
        case Custom(conversion=MessageType(descriptor=descriptor)):
            for name in path:
                if descriptor is None or name not in descriptor.fields_by_name:
                    return False
                descriptor = descriptor.fields_by_name[name].message_type
            return True
    return any(member is not node and _may_have(member, path) for member in node.members)


def _stable(value: Any) -> bytes:
    """Return the same bytes for equal values, in every process."""
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, str):
        return value.encode()
    if type(value) is int or isinstance(value, uuid.UUID):
        return str(value).encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    return _encoded(_canonical(value))


def _encoded(data: object) -> bytes:
    return msgspec.json.encode(data, order="deterministic")


def _canonical(value: Any) -> object:
    """Return a value as data for JSON, without the differences that `==` ignores."""
    match value:
        case _ if type(value) in (str, int):
            return value
        case enum.Enum():
            return _canonical(value.value)
        case str():
            return str.__str__(value)  # msgspec cannot encode a subclass
        case None | bytes() | bytearray() | memoryview():
            return value
        case int():
            return int(value)
        case float() | decimal.Decimal():
            # Numbers that only differ beyond the precision of a float share a key, which is harmless.
            is_whole = float(value).is_integer() and value == int(value)
            return int(value) if is_whole else float(value)
        case datetime.datetime() if value.utcoffset() is not None:
            return value.astimezone(datetime.UTC).isoformat().replace("+00:00", "Z")
        case datetime.time() if value.utcoffset() is not None:
            return datetime.datetime.combine(_ANY_DAY, value).astimezone(datetime.UTC).timetz()
        case Mapping():
            return {
                _stable(key).decode(errors="backslashreplace"): _canonical(item)
                for key, item in value.items()
            }
        case AbstractSet():
            return sorted(map(_canonical, value), key=_encoded)
        case Sequence():
            return [_canonical(item) for item in value]
    return _canonical_object(value)


def _canonical_object(value: Any) -> object:
    node = node_of(type(value))
    if isinstance(node, Model):
        names = [field.attribute for field in node.fields if not field.is_excluded]
        names += value.model_extra or ()
        return {name: _canonical_field(value, name) for name in names}
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value) if field.compare]
        return {name: _canonical(getattr(value, name)) for name in names}
    if isinstance(node, Record):
        return {field.name: _canonical(getattr(value, field.attribute)) for field in node.fields}
    if isinstance(node, Custom):
        return _canonical(node.conversion.encode(value))
    try:
        return data_converter(reveal=True)(value)
    except TypeError, NotImplementedError:
        raise TypeError(
            f"cannot use {value!r} as a routing key because it is not JSON serializable"
        ) from None


def _canonical_field(model: Any, name: str) -> object:
    try:
        return _canonical(getattr(model, name, None))
    except TypeError:  # the model may have a serializer for it
        return _canonical(model.model_dump(mode="json", include={name}))
