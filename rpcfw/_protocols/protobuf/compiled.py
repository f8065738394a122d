"""Describes messages to the protobuf codec of the compiled core, which skips protobuf's own message objects.

It supports dataclasses and pydantic models without validators or serializers, whose fields are scalars, enums,
datetimes, lists or other such classes. Any other type, and any unusual value, is left to `converter`.
"""

from __future__ import annotations

import abc
import dataclasses
import datetime
import enum
import inspect
import math
import uuid
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.descriptor import FieldDescriptor

from rpcfw._core.codec.compiled_decoder import MAX_FIELDS, Shape, is_simple, model_shape
from rpcfw._core.custom_types.messages import oneofs_of
from rpcfw._core.speedups import choice
from rpcfw._core.tree import (
    Choice,
    Items,
    Model,
    Node,
    PydanticClass,
    Record,
    Scalar,
    Union,
    node_of,
    per_node,
)
from rpcfw._core.tree.traits import serializers_of
from rpcfw._protocols.protobuf import model_fields, well_known
from rpcfw._protocols.protobuf.converter import Converter, Direction
from rpcfw._protocols.protobuf.forms import Form, Member, has_serializer
from rpcfw._protocols.protobuf.records import Convert

# These flags and kinds must match protobuf.h.
_REPEATED, _PACKED, _PRESENCE, _NULLABLE, _OPTIONAL, _KNOWN_DEFAULT, _OMITTED = (1 << n for n in range(7))
_LISTED_IF_UNSET, _LISTED_IF_ZERO = 128, 256
_RECORD, _MODEL, _TUPLE, _WRAPPER = range(4)

_MAX_DEPTH: Final = 32
_INTEGERS: Final = ("INT64", "UINT64", "INT32", "UINT32")
_TYPES: Final = {
    kind: [getattr(FieldDescriptor, f"TYPE_{name}") for name in names]
    for kind, names in {
        "bool": ["BOOL"], "int": _INTEGERS, "float": ["DOUBLE", "FLOAT"], "str": ["STRING"], "bytes": ["BYTES"],
        "text": ["STRING"], "enum": ["ENUM"], "number": ["ENUM", *_INTEGERS],
    }.items()
}  # fmt: skip
_SCALARS: Final = (bool, int, float, str, bytes)
_CONSTANTS: Final = (*_SCALARS, type(None), enum.Enum)
_LEAVES: Final = (*_SCALARS, type(None), uuid.UUID, datetime.date, datetime.datetime)


class _UnsupportedError(Exception):
    """The compiled codec cannot convert a type."""


class _Field(NamedTuple):
    """A `Field` of protobuf.h.

    Attributes:
        place: The field's position in its class.
        message: The layout of a nested message.
        write: Converts a value or a list item before it is written.
        read: Converts and validates it after it is read.
        check_list: Validates a whole list.
        absent: Returns the value of an absent field that has presence.
        default: The default of a model's field, if the flags say that it is known.
    """

    number: int
    type: int
    place: int
    flags: int
    message: Any = None
    write: Convert | None = None
    read: Convert | None = None
    check_list: Convert | None = None
    absent: Callable[[], Any] | None = None
    default: Any = None


class _Timestamp(NamedTuple):
    seconds: int
    nanos: int


def layout_of(descriptor: Any, declared: Node, build: Callable[[Any], Any], direction: Direction) -> Any:
    """Return the layout of a message, or None if the compiled codec is missing or does not support it.

    Args:
        descriptor: The message's descriptor.
        declared: The type of its values, or the class of a method's arguments.
        build: Builds the message's converters. It receives an object with the same methods as `Converter`.
        direction: The side that sends the message.
    """
    if choice.records is None:
        return None
    try:
        return build(_Layouts(descriptor, declared, direction))
    except _UnsupportedError:
        return None


def _require(condition: object) -> None:
    if not condition:
        raise _UnsupportedError


def _check_type(node: Node, *, in_model: bool = False) -> None:
    """Reject a type that adds behavior which its form does not show. The fields of classes are checked separately."""
    _require(not node.is_alias and not serializers_of(node))
    _require(in_model or not node.notes)
    if node.wrapped is not None:
        _check_type(node.wrapped, in_model=in_model)
        _require(type(node.wrapped) is type(node))  # metadata can give a class another wire form
        return
    match node:
        case Union() | Items():
            _require(isinstance(node, Union) or node.cls is list)
            for child in node.children:
                _check_type(child, in_model=in_model)
        case Choice(is_literal=True):
            _require(all(type(value) in (str, int) for value in node.arguments))
        case Choice():
            own = [vars(cls) for cls in node.cls.__mro__ if cls.__module__ not in ("enum", "builtins")]
            _require(not any(name in each for each in own for name in ("__eq__", "__hash__", "value")))
        case Record():
            _require(not node.arguments and not node.shape.is_wrapper)
        case _:
            _require(isinstance(node, Scalar) and node.cls in _LEAVES)


def _check_dataclass(cls: Any) -> None:
    """Reject a class unless assigning its fields has the same effect as calling it."""
    attributes = [inspect.getattr_static(cls, field.name, None) for field in dataclasses.fields(cls)]
    _require(cls.__getattribute__ is object.__getattribute__)
    _require(is_simple(cls) and type(cls) in (type, abc.ABCMeta))
    _require(cls.__setattr__ is object.__setattr__ or cls.__dataclass_params__.frozen)
    _require(all(inspect.ismemberdescriptor(each) or not hasattr(each, "__get__") for each in attributes))


def _checked_model(model: Model) -> Shape:
    """Return the shape of a model whose validation and serialization run no user code."""
    cls = model.cls
    _require(cls.__getattribute__ is object.__getattribute__ and not cls.model_config.get("json_encoders"))
    _require(not any(has_serializer(model, field) for field in model.fields))
    _require(not model.is_table)  # only its `__init__` creates the state that SQLAlchemy needs
    if (shape := model_shape(cls)) is None:
        raise _UnsupportedError
    return shape


@per_node
def _shape_of(record: Record) -> Shape | None:
    """Return the shape of a dataclass or model, or None if it is not supported."""
    try:
        for field in record.fields:
            _check_type(field.node, in_model=isinstance(record, Model))
            _require(not field.may_be_absent)
        if isinstance(record, Model):
            return _checked_model(record)
        _require(not isinstance(record, PydanticClass))
        _check_dataclass(record.cls)
    except _UnsupportedError:
        return None
    return Shape(cls=record.cls)


def _is_constant(cls: Any, name: str) -> bool:
    """Return whether a field of a dataclass is required, or has an immutable default."""
    field = cls.__dataclass_fields__[name]
    is_missing = field.default is dataclasses.MISSING
    return field.default_factory is dataclasses.MISSING and (
        is_missing or isinstance(field.default, _CONSTANTS)
    )


def _chain(first: Convert | None, second: Convert | None) -> Convert | None:
    return (lambda value: second(first(value))) if first and second else first or second


def _write_timestamp(value: Any) -> tuple[int, ...]:
    _require(type(value) is datetime.datetime)
    return (*well_known.write_timestamp(value).values(),)


def _read_timestamp(fields: tuple[int, int]) -> datetime.datetime:
    return well_known.read_timestamp(_Timestamp(*fields))


class _Layouts:
    """Creates the layouts of one message and of those nested in it. Its methods raise `_UnsupportedError`.

    A `Shape` argument holds the validators for a value inside a model, and is empty elsewhere.
    """

    def __init__(self, descriptor: Any, declared: Node, direction: Direction) -> None:
        self._descriptor, self._declared, self._direction = descriptor, declared, direction
        self._lists = (model_fields.SET[1], direction.unset[1], model_fields.ZERO[1])
        self._known: dict[tuple[Form, Any], Any] = {}
        self._depth = 0

    def record(self, form: Form, fields: Sequence[Any]) -> Any:
        """Return the layout of a method's arguments."""
        for parameter in self._declared.children:
            _check_type(parameter)
        return self._layout(_TUPLE, self._descriptor, form.members, Shape(cls=tuple))

    def message(self, form: Form, descriptor: Any) -> Any:
        """Return the layout of a message that is a class."""
        _check_type(self._declared)
        return self._class(form, descriptor)

    def wrapper(self, member: Member, field: Any) -> Any:
        """Return the layout of a message whose only field is the value."""
        _check_type(self._declared)
        return self._layout(_WRAPPER, self._descriptor, [member], Shape(cls=tuple))

    def _class(self, form: Form, descriptor: Any) -> Any:
        if (key := (form, descriptor)) in self._known:
            _require(self._known[key] is not None)  # the type is recursive
            return self._known[key]
        _require(form.kind == "record" and form.shape.sort in ("dataclass", "model"))
        self._known[key], is_model = None, form.shape.sort == "model"
        record = node_of(form.cls)
        assert isinstance(record, Record)
        if (shape := _shape_of(record)) is None or (form.needs_validation and not is_model):
            raise _UnsupportedError
        self._known[key] = self._layout(_MODEL if is_model else _RECORD, descriptor, form.members, shape)
        return self._known[key]

    def _layout(self, kind: int, descriptor: Any, members: Sequence[Member], shape: Shape) -> Any:
        declared = [each for each in descriptor.fields if kind != _MODEL or each.number < self._lists[0]]
        _require(len(declared) == len(members) <= MAX_FIELDS and self._depth < _MAX_DEPTH)
        _require(not (oneofs_of(declared) or descriptor.is_extendable))
        shapes = dict(shape.fields)
        _require(not shapes or [*shapes] == [member.name for member in members])
        self._depth += 1
        fields = []
        for place, (member, field) in enumerate(zip(members, declared, strict=True)):
            inner = shapes.get(member.name, Shape())
            made = self._field(member, field, inner)._replace(place=place)
            if kind == _RECORD and not _is_constant(shape.cls, member.name):
                made = made._replace(absent=None)  # a factory must not run twice if the message is passed on
            fields.append(self._in_model(made, member, shape.cls, inner) if kind == _MODEL else made)
        self._depth -= 1
        names = Shape(
            cls=shape.cls, fields=tuple((each.name, Shape()) for each in members), state=shape.state
        )
        fields.sort(key=lambda field: field.number)
        is_described = self._direction.is_described and kind == _MODEL
        assert choice.records is not None
        return choice.records.Layout(kind, names, tuple(fields), self._lists, is_described)

    def _field(self, member: Member, field: Any, shape: Shape) -> _Field:
        _require(not field.is_required)
        if field.is_repeated:
            _require(member.form.kind == "list" and member.form.cls is list and not member.is_nullable)
            _require(member.default is None or member.default() == [])
            made = self._single(member.form.parts[0], field, shape.item or Shape())
            return made._replace(flags=_REPEATED | _PACKED * field.is_packed, check_list=shape.validate)
        _require(field.has_presence or not member.is_nullable)
        return self._single(member.form, field, shape)._replace(
            flags=_PRESENCE * field.has_presence | _NULLABLE * member.is_nullable,
            absent=member.default or (type(None) if member.is_nullable else None),
        )

    def _single(self, form: Form, field: Any, shape: Shape) -> _Field:
        """Describe a singular field, or one item of a repeated field."""
        made, inner = _Field(field.number, field.type, 0, 0), field.message_type
        if inner is None:
            _require(
                field.type in _TYPES.get(form.kind, ())
                and not (field.enum_type and field.enum_type.is_closed)
            )
            if form.kind == "float":  # protobuf.h checks the range itself
                return made._replace(read=shape.validate)
            write, read = Converter(plain=form.cls is None).single(form, field)
            if form.kind == "number":
                write = lambda value: value.value if type(value) is form.cls else None  # noqa: E731
            return made._replace(write=write, read=_chain(read, shape.validate))
        _require(field.type == field.TYPE_MESSAGE)
        if form.kind == "datetime":
            parts = [Member(name, Form("int", int)) for name in _Timestamp._fields]
            layout = self._layout(_TUPLE, inner, parts, Shape(cls=tuple))
            read = _chain(_read_timestamp, shape.validate)
            return made._replace(message=layout, write=_write_timestamp, read=read)
        if form.kind == "list":
            wrapper = Shape(cls=tuple, fields=(("", shape),))
            return made._replace(message=self._layout(_WRAPPER, inner, [Member("", form)], wrapper))
        _require(shape.validate is None)
        return made._replace(message=self._class(form, inner))

    def _in_model(self, field: _Field, member: Member, model: Any, shape: Shape) -> _Field:
        """Add the rules of `model_fields` to a model's field."""
        _require(member.form.kind != "number")
        info, flags = model.model_fields[member.name], field.flags
        if not flags & (_PRESENCE | _REPEATED) and field.type != FieldDescriptor.TYPE_ENUM:
            flags |= _LISTED_IF_ZERO
        if info.is_required():
            return field._replace(flags=flags)
        _require(flags & (_PRESENCE | _REPEATED))
        default, field = info.default, field._replace(flags=flags | _OPTIONAL, absent=None)
        if flags & _REPEATED:
            _require(info.default_factory is list or default == [])
        elif default is None and member.is_nullable:
            pass
        elif type(default) is member.form.cls and isinstance(default, _CONSTANTS):
            try:
                _require(not (isinstance(default, float) and math.isnan(default)))
                (shape.validate or id)(default)
            except ValueError:  # pydantic may or may not validate the default
                return field
            is_omitted = self._direction.omits_defaults and isinstance(default, _SCALARS)
            is_listed = bool(getattr(default, "value", default)) or not is_omitted
            flags |= _OMITTED * is_omitted | _LISTED_IF_UNSET * is_listed
        else:
            return field
        return field._replace(flags=flags | _OPTIONAL | _KNOWN_DEFAULT, default=default)
