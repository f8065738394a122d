"""Converts declared types to schemas, and rejects types that cannot be serialized."""

# `hints.shape` finds the fields of classes, and `unions` checks that union members are distinguishable. This module
# imports no codec library, but accepts exactly the types that the codecs support.

from __future__ import annotations

import contextlib
import dataclasses
import enum
import types
import typing
from collections.abc import Sequence
from typing import Any, get_args, get_origin

from rpcfw._core.custom_types import Conversion, MessageType, custom_of, described_of
from rpcfw._core.custom_types.messages import is_message
from rpcfw._core.hints import ARRAYS, MAPS, SETS, Namespace, UnresolvedAnnotation, aliased, is_alias
from rpcfw._core.hints.shape import REQUIRED, Shape, if_loaded, read_shape, sort_of
from rpcfw._core.interface.constraints import constrained, constraints_in, narrowed
from rpcfw._core.interface.defaults import NotPlain, fits, misplaced_field, plain
from rpcfw._core.interface.dependencies import Dependency
from rpcfw._core.interface.kinds import KEYS, Schema, scalar_kind, without_annotations
from rpcfw._core.interface.libraries import kind_in_model, kind_of_pydantic, rules_in_model
from rpcfw._core.interface.markers import SERVICE_ATTRIBUTE
from rpcfw._core.interface.notation import spell
from rpcfw._core.interface.refusals import fix_for, full_label, label
from rpcfw._core.interface.unions import settle
from rpcfw._core.references import ReferenceType, is_reference
from rpcfw.errors import InterfaceError

_MAX_NESTING = 20
"""The maximum depth to which a generic type can be nested in itself. This stops infinite expansion."""


class Describer:
    """Converts Python types to JSON-compatible schemas, and collects the class definitions that they refer to."""

    # A class becomes an entry in `definitions`, and other types refer to it by name, so that types may be recursive.
    # Call `finish` after the last `describe`: union members can be checked only when all classes are known.

    def __init__(self, namespace: Namespace, *, in_model: bool = False) -> None:
        self.definitions: dict[str, Schema] = {}
        self.references: list[ReferenceType] = []
        self.messages: dict[str, Any] = {}
        self._namespace = namespace
        self.classes: dict[str, tuple[type, tuple[Any, ...]]] = {}
        self._sorts: dict[str, str] = {}
        self._unions: list[tuple[str, dict[str, Any]]] = []
        self._defaults: list[tuple[str, Any, Schema]] = []
        self._known: dict[Any, Schema] = {}
        self._expanding: list[Any] = []
        self._around: list[Any] = []
        self._open: list[Any] = []
        self._in_model = in_model
        self._converting: list[Conversion] = []

    def finish(self) -> dict[str, Schema]:
        """Validate all unions and default values, and return the class definitions.

        Raises InterfaceError if a union is ambiguous or a default does not match its type.
        """
        for path, union in self._unions:
            problem = settle(union, self.definitions, self._sorts)
            if problem:
                raise InterfaceError(f"{_at(path)}{problem}")
        for path, default, schema in self._defaults:
            if isinstance(default, if_loaded("pydantic.fields", "FieldInfo")):
                raise InterfaceError(
                    f"{_at(path)}{misplaced_field(default, spell(schema, self.definitions))}"
                )
            is_custom = default is not None and any(
                "custom" in each for each in schema.get("members", [schema])
            )
            if (
                not is_custom
                and not kind_in_model(type(default))
                and not fits(default, schema, self.definitions)
            ):
                fix = (
                    "add `| None` to the annotation" if default is None else "change the default or the type"
                )
                raise InterfaceError(
                    f"{_at(path)}the default {default!r} does not match the declared type; {fix}"
                )
        self._unions.clear()
        self._defaults.clear()
        return self.definitions

    def describe(self, declared: Any, path: str = "") -> Schema:
        """Return the schema of a type. The result is cached and must not be modified.

        Raises InterfaceError if the type cannot be serialized.
        """
        if self._expanding or self._around or self._in_model:
            return self._describe(declared, path)
        try:
            known = self._known.get(declared)
        except TypeError:  # not hashable, because the metadata of an Annotated may be any object
            return self._describe(declared, path)
        if known is None:
            known = self._known[declared] = self._describe(declared, path)
        return known

    def _describe(self, declared: Any, path: str) -> Schema:
        _reject_dependency(without_annotations(declared)[1], path)
        if described := described_of(declared):
            return {**self.describe(described.wire_type, path), "custom": label(declared)}
        if custom := _custom_at(declared, path):
            return self._custom(custom, path)
        declared, metadata = without_annotations(declared)
        if {type(note).__name__ for note in metadata} & {"ImportString", "PathType"}:  # pydantic's
            return {"kind": "str"}
        checks = [note for note in metadata if type(note).__name__ == "_SecondCheck"]  # see `merged_types`
        if (constraints := constraints_in(metadata)) or checks:
            return self._constrained(declared, constraints, checks, path)
        if kind := scalar_kind(declared):
            return {"kind": kind}
        if is_reference(declared):
            self.references.append(declared)
            return _describe_reference(declared, path)
        origin, arguments = get_origin(declared), get_args(declared)
        if is_alias(declared):
            return self._alias(declared, path)
        if origin is typing.Literal:
            return self._join(describe_literal(arguments, _at(path)), path)
        if origin in (typing.Union, types.UnionType):
            return self._union(arguments, path)
        target = origin or declared
        if not isinstance(target, type):
            raise self._refusal(declared, path)
        if target is tuple:
            return self._tuple(origin, arguments, path)
        if target in ARRAYS:
            return {"kind": "array", "items": self._part(arguments, 0, path)}
        if target in SETS:
            return self._set(arguments, path)
        if target in MAPS:
            return self._map(arguments, path)
        if issubclass(target, enum.Enum):
            return describe_enum(target, _at(path))
        if kind := kind_in_model(target) if self._in_model else kind_of_pydantic(target):
            return constrained({"kind": kind}, rules_in_model(target))
        return self._class(target, arguments, declared, path)

    def expect_default(self, default: Any, schema: Schema) -> None:
        """Register a default value to be validated against its schema when `finish` is called."""
        self._defaults.append(("", default, schema))

    def describe_error(self, error: type[Exception]) -> Schema:
        """Return the schema of a declared error: its fields for a dataclass, or its `args` otherwise."""
        if dataclasses.is_dataclass(error):
            return self.describe(error)
        return {"kind": "array", "items": {"kind": "any"}}

    def _custom(self, custom: Conversion, path: str) -> Schema:
        """Return the schema of the wire type of a registered class or an array, with the custom type's name."""
        if isinstance(custom, MessageType):
            self.messages[custom.name] = custom.descriptor
            return {"kind": "bytes", "custom": custom.name, "message": custom.name}
        if custom in self._converting:
            raise InterfaceError(
                f"{_at(path)}the wire type of {custom.name} contains {custom.name}; use a recursive dataclass instead"
            )
        outside, self._in_model = self._in_model, False
        self._converting.append(custom)
        wire = self.describe(custom.wire_type, path or custom.name)
        self._converting.pop()
        self._in_model = outside
        if any(part["kind"] == "null" or "reference" in part for part in wire.get("members", [wire])):
            raise InterfaceError(
                f"{_at(path)}the wire type of {custom.name} cannot be None or a reference; register another type"
            )
        return {**wire, "custom": custom.name}

    def _constrained(self, declared: Any, constraints: Schema, checks: list[Any], path: str) -> Schema:
        described = constrained(self.describe(declared, path), constraints)
        for check in checks:
            described = narrowed(described, constraints_in([check.note]), _alternatives(check))
        if described["kind"] == "union":
            self._unions.append((path, described))
        return described

    def _inside(self, declared: Any, path: str) -> Schema:
        """Return the schema of a collection's item type. The item type can be a recursive type alias."""
        outside = self._expanding, self._around
        self._expanding, self._around = [], [*self._around, *self._expanding]
        described = self.describe(declared, path)
        self._expanding, self._around = outside
        return described

    def _part(self, arguments: tuple[Any, ...], index: int, path: str) -> Schema:
        return self._inside(arguments[index], f"{path}[]" if path else "") if arguments else {"kind": "any"}

    def _tuple(self, origin: Any, arguments: tuple[Any, ...], path: str) -> Schema:
        if origin is None or arguments[-1:] == (Ellipsis,):
            return {"kind": "array", "items": self._part(arguments, 0, path)}
        items = [self._inside(item, f"{path}[{place}]") for place, item in enumerate(arguments)]
        return {"kind": "tuple", "items": items}

    def _set(self, arguments: tuple[Any, ...], path: str) -> Schema:
        item = (get_origin(arguments[0]) or arguments[0]) if arguments else object
        # On Windows, a protobuf class has a `__hash__` method that always raises.
        if getattr(item, "__hash__", None) is None or (isinstance(item, type) and is_message(item)):
            raise InterfaceError(
                f"{_at(path)}set[{label(arguments[0])}] is invalid: {label(arguments[0])} is not hashable; use a "
                "list instead, or make the class frozen"
            )
        return {"kind": "set", "items": self._part(arguments, 0, path)}

    def _map(self, arguments: tuple[Any, ...], path: str) -> Schema:
        inner = f"{path}{{}}" if path else ""
        keys, values = (self._inside(argument, inner) for argument in arguments or (Any, Any))
        is_custom = "custom" in keys and not (self._in_model and described_of(arguments[0]))
        if keys["kind"] not in KEYS or "reference" in keys or is_custom:
            raise InterfaceError(
                f"{_at(path)}{label(arguments[0])} cannot be used as a dict key; "
                "use a scalar type such as str or int, or a list of pairs"
            )
        return {"kind": "map", "keys": keys, "values": values}

    def _union(self, arguments: tuple[Any, ...], path: str) -> Schema:
        members = [self.describe(argument, path) for argument in arguments]
        if object in arguments:
            raise InterfaceError(
                f"{_at(path)}a union that includes `object` accepts any value; use Any instead"
            )
        custom = next(filter(None, map(custom_of, arguments)), None)
        if custom and sum(member["kind"] != "null" for member in members) > 1:
            raise InterfaceError(
                f"{_at(path)}{custom.name} can only form a union with None; use a separate field for it"
            )
        return self._join(members, path)

    def _join(self, members: Sequence[Schema], path: str) -> Schema:
        parts: list[Schema] = [part for member in members for part in member.get("members", [member])]
        for part in parts:
            if part["kind"] == "any":
                return part
        nulls = [part for part in parts if part["kind"] == "null"]
        flat = with_one_literal([*(part for part in parts if part["kind"] != "null"), *nulls[:1]])
        if any("reference" in part for part in flat) and len(flat) > 1 + len(nulls[:1]):
            raise InterfaceError(
                f"{_at(path)}a reference can only form a union with None; use a separate field for it"
            )
        if len(flat) == 1:
            return flat[0]
        union: dict[str, Any] = {"kind": "union", "members": flat}
        self._unions.append((path, union))
        return union

    def _alias(self, declared: Any, path: str) -> Schema:
        try:
            value = aliased(declared)
        except UnresolvedAnnotation as error:
            raise InterfaceError(f"{_at(path)}{error}") from None
        return self._expand(declared, value, path)

    def _expand(self, declared: Any, value: Any, path: str) -> Schema:
        """Return the schema of the underlying type of an alias or wrapper."""
        # A recursive reference, such as the inner `Json` in ``Json = int | list[Json]``, is described as `Any`. Such
        # values are still validated when they are decoded.
        if declared in self._around:
            return {"kind": "any"}
        if declared in self._expanding:
            raise InterfaceError(
                f"{_at(path)}{label(declared)} has a circular definition; "
                f"a type can only refer to itself inside a collection, as in `list[{label(declared)}]`"
            )
        self._enter(declared)
        self._expanding.append(declared)
        described = self.describe(value, path)
        self._expanding.pop()
        self._open.pop()
        return described

    def _enter(self, declared: Any) -> None:
        """Record that a type is being described, in order to detect recursive types."""
        origin = get_origin(declared) or declared
        self._open.append(origin)
        if self._open.count(origin) > _MAX_NESTING:
            raise InterfaceError(
                f"{label(origin)} refers to itself with different type arguments, which causes infinite recursion; "
                "use the same type arguments in the recursive reference"
            )

    def _class(self, cls: type, arguments: tuple[Any, ...], declared: Any, path: str) -> Schema:
        name = self._name(cls, arguments)
        if name in self.definitions:
            return {"kind": "ref", "name": name}
        root = path or label(declared)
        if not sort_of(cls):
            raise self._refusal(declared, path)
        try:
            shape = read_shape(declared, self._namespace)
        except UnresolvedAnnotation as error:
            raise InterfaceError(f"{root}.{error.name}: {error}") from None
        if shape.problem:
            raise InterfaceError(f"{_at(path)}{label(declared)} cannot be serialized: {shape.problem}")
        if shape.is_wrapper:
            return self._expand(declared, shape.fields[0].type, path)
        self.classes[name] = (cls, arguments)
        self._enter(declared)
        self._define(name, shape, declared, root)
        self._open.pop()
        return {"kind": "ref", "name": name}

    def _define(self, name: str, shape: Shape, declared: Any, root: str) -> None:
        fields: list[Schema] = []
        definition: dict[str, Any] = {"kind": "object", "name": label(declared), "layout": shape.layout}
        definition["fields"] = fields
        if shape.tag is not None:
            definition["tag"] = {"field": shape.tag[0], "value": shape.tag[1]}
        if shape.closed:
            definition["closed"] = True
        self._sorts[name] = shape.sort
        self.definitions[name] = definition  # before its fields are described, as they may refer to it
        outside = self._expanding, self._around, self._in_model
        self._expanding, self._around, self._in_model = [], [], shape.sort == "model"
        for field in shape.fields:
            _reject_dependency([field.default], f"{root}.{field.name}")
            described = self.describe(field.type, f"{root}.{field.name}")
            schema: Schema = {"name": field.name, "type": described, **describe_default(field.default)}
            fields.append({**schema, "may_be_absent": True} if field.may_be_absent else schema)
            self._defaults.append((f"{root}.{field.name}", field.default, described))
        self._expanding, self._around, self._in_model = outside

    def _name(self, cls: type, arguments: tuple[Any, ...]) -> str:
        """Return the qualified name of a class. If several classes have the same name, the later ones are numbered."""
        qualified = f"{cls.__module__}.{cls.__qualname__}"
        if arguments:
            qualified += f"[{', '.join(label(argument) for argument in arguments)}]"
        name, count = qualified, 1
        while self.classes.get(name, (cls, arguments)) != (cls, arguments):
            count += 1
            name = f"{qualified}#{count}"
        return name

    def _refusal(self, declared: Any, path: str) -> InterfaceError:
        return InterfaceError(f"{_at(path)}{full_label(declared)} cannot be serialized; {fix_for(declared)}")


def _alternatives(check: Any) -> list[Schema]:
    """Return the types that an implementation's second check accepts, or nothing if they cannot be described."""
    hints = (
        get_args(check.hint) if get_origin(check.hint) in (typing.Union, types.UnionType) else [check.hint]
    )
    if get_origin(hints[0]) is typing.Literal:
        literal: Any = typing.Literal
        hints = [literal[tuple(getattr(each, "value", each) for each in get_args(hints[0]))], *hints[1:]]
    with contextlib.suppress(InterfaceError, TypeError):  # the value of an enum may not be sortable
        return [Describer({}).describe(each) for each in hints if check.note is None]
    return []


def _reject_dependency(declarations: Sequence[Any], path: str) -> None:
    for each in declarations:
        if isinstance(each, Dependency):
            raise InterfaceError(
                f"{_at(path)}the caller would supply the value of {each!r}, because Depends only works on a "
                "parameter; move it to a parameter of the method"
            )


def _custom_at(declared: Any, path: str) -> Conversion | None:
    try:
        return custom_of(declared)
    except TypeError as error:
        raise InterfaceError(f"{_at(path)}{error}") from None


def _describe_reference(declared: ReferenceType, path: str) -> Schema:
    """Return the schema of a reference. It is described as a string, so that earlier releases can read the schema."""
    if not isinstance(declared.target, str) and not hasattr(declared.target, SERVICE_ATTRIBUTE):
        raise InterfaceError(
            f"{_at(path)}{declared!r} requires a service; put @rpcfw.service on {declared.interface_name}"
        )
    return {"kind": "str", "reference": declared.interface_name}


def describe_enum(cls: type[enum.Enum], where: str) -> Schema:
    """Return the schema of an enum. Raises InterfaceError with a message that starts with `where`."""
    values = [member.value for member in cls]
    if not values or not (all(type(v) is str for v in values) or all(type(v) is int for v in values)):
        raise InterfaceError(
            f"{where}{cls.__name__} cannot be serialized: the values of an enum must be all str or all int, "
            f"got {values!r}"
        )
    described: Schema = {"kind": "enum", "name": cls.__name__, "values": sorted(values)}
    return {**described, "flags": True} if issubclass(cls, enum.Flag) else described


def describe_literal(values: tuple[Any, ...], where: str) -> list[Schema]:
    """Convert a `Literal` to a list of schemas: an enum schema, plus a null schema if None is allowed.

    Raises InterfaceError if a value is an enum member or bytes.
    """
    for value in values:
        if isinstance(value, enum.Enum | bytes):
            raise InterfaceError(
                f"{where}Literal[{value!r}] cannot be serialized; use str, int, bool or None"
            )
    plain_values = sorted((value for value in values if value is not None), key=_by_type_and_value)
    described: list[Schema] = [{"kind": "enum", "values": plain_values}] if plain_values else []
    return [*described, {"kind": "null"}] if None in values else described


def with_one_literal(members: list[Schema]) -> list[Schema]:
    """Merge all Literals in a union into one, and drop the values that another union member already accepts."""
    rest: list[Schema] = []
    values: list[Any] = []
    for member in members:
        if member["kind"] == "enum" and "name" not in member:
            values += member["values"]
        else:
            rest.append(member)
    covered = {member["kind"] for member in rest}
    left = {(type(value), value): value for value in values if type(value).__name__ not in covered}
    unique = sorted(left.values(), key=_by_type_and_value)
    return [*rest, {"kind": "enum", "values": unique}] if unique else rest


def _by_type_and_value(value: Any) -> tuple[str, Any]:
    return type(value).__name__, value


def describe_default(default: Any) -> Schema:
    """Return the "required" and "default" entries of a field's schema.

    The default is omitted if it cannot be represented as JSON.
    """
    if default is REQUIRED:
        return {"required": True}
    try:
        return {"required": False, "default": plain(default)}
    except NotPlain:
        return {"required": False}


def _at(path: str) -> str:
    return f"{path}: " if path else ""
