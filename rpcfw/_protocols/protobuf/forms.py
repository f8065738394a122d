"""Reduces declared types to the few forms that protobuf can represent.

`layout` builds descriptors from the forms, and `converter` pairs the forms with descriptors to convert values.
"""

from __future__ import annotations

import collections.abc
import copy
import dataclasses
import enum
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Any, Literal, NewType, get_args, get_origin

from rpcfw._core.codec.models import custom_mode
from rpcfw._core.codec.pydantic_types import (
    is_encoded,
    is_secret,
    nested_types,
    reads_input,
    serializers_of,
    takes_input,
)
from rpcfw._core.codec.structure import LISTS, bare, is_union, shape_of
from rpcfw._core.custom_types import MessageType, custom_of, described_of
from rpcfw._core.hints import MAPS, SETS, is_alias
from rpcfw._core.hints.shape import UNKNOWN, Field, Shape, sort_of
from rpcfw._core.interface import REQUIRED, MethodSpec, Parameter
from rpcfw._core.interface.kinds import scalar_kind
from rpcfw._core.interface.libraries import kind_in_model
from rpcfw._core.interface.refusals import label
from rpcfw._protocols.protobuf.messages import ProtoEnum

_TEXT = ("date", "time", "decimal", "uuid")
_IMMUTABLE = (str, bytes, int, float, type(None), enum.Enum)


@dataclasses.dataclass(eq=False)
class Form:
    """The structure of a type.

    Attributes:
        kind: One of bool, int, float, str, bytes, text (sent as a string), number (an enum sent as its value),
            datetime, timedelta, any, null, enum, list, map, union, record and message (a ``_pb2`` class).
        cls: The class of the values, if there is one.
        name: The name of a record or an enum. It is empty for anonymous types, such as tuples and Literals.
        parts: The item of a list, the key and value of a map, or the members of a union.
        choices: The values of an enum, by name.
        needs_validation: Whether the values are converted through built-in data, which msgspec or pydantic validates.
        is_lax: Whether a serializer may produce another type that the receiver would accept, such as text for a number.
        text_encoding: How the receiver reads text in place of bytes, as in pydantic's `val_json_bytes`. It is empty
            outside models, and None if the text comes from a serializer whose format is unknown.
        is_in_model: Whether a scalar is part of a pydantic model.
        is_recursive: Whether the values have a declared type, but are sent untyped because it is a recursive alias.
    """

    kind: str
    cls: Any = None
    name: str = ""
    parts: tuple[Form, ...] = ()
    members: list[Member] = dataclasses.field(default_factory=list)
    choices: dict[str, Any] = dataclasses.field(default_factory=dict)
    shape: Shape = dataclasses.field(default_factory=lambda: Shape(()))
    needs_validation: bool = False
    is_lax: bool = False
    text_encoding: str | None = ""
    is_in_model: bool = False
    is_recursive: bool = False

    @property
    def doc(self) -> str:
        """The docstring of a record or an enum, unless Python generated it."""
        doc = vars(self.cls).get("__doc__") if self.name and self.cls else None
        return "" if not doc or doc.startswith(f"{self.cls.__name__}(") else inspect.cleandoc(doc)

    def walk(self) -> Iterator[Form]:
        """Yield this form and all forms nested in it, once each."""
        seen: set[Form] = {self}
        pending = [*seen]
        while pending:
            form = pending.pop()
            yield form
            found = {*form.parts, *(member.form for member in form.members)} - seen
            seen |= found
            pending += found


@dataclasses.dataclass(frozen=True)
class Member:
    """A field of a record.

    Attributes:
        default: Returns the value of an absent field. It is None if the field is required.
        is_nullable: Whether None is sent by omitting the field. `form` then does not include None.
        needs_presence: Whether an absent field differs from a field with protobuf's zero value.
    """

    name: str
    form: Form
    default: Callable[[], Any] | None = None
    is_nullable: bool = False
    needs_presence: bool = False

    @property
    def is_required(self) -> bool:
        """Whether the sender's data must contain the field."""
        return self.default is None and (self.is_nullable or not self.needs_presence)


class Forms:
    """Creates the forms of types. Each class has one form, so that types can be recursive."""

    def __init__(self) -> None:
        self._classes: dict[Any, Form] = {}
        self._aliases: list[Any] = []
        self._is_lax = self._is_in_model = False
        self._text_encoding: str | None = ""

    def arguments(self, parameters: Iterable[Parameter]) -> Form:
        """Return a record with a field for each parameter."""
        return self.record(Field(each.name, each.type, each.default) for each in parameters)

    def request(self, method: MethodSpec) -> Form | None:
        """Return the form of a method's only parameter if it is a ``_pb2`` class, which is then the request itself."""
        form = self.of(method.parameters[0].type) if len(method.parameters) == 1 else None
        return form if form and form.kind == "message" else None

    def item(self, method: MethodSpec) -> Form:
        """Return a record whose only field is an item of a method's client stream."""
        fields = [Field(each.name, each.type) for each in method.parameters if each.is_stream]
        has_header = len(method.parameters) > 1
        return self.record(dataclasses.replace(field, may_be_absent=has_header) for field in fields)

    def result(self, declared: Any) -> Form:
        """Return the form of a result. A result that is not a class with fields is wrapped in an anonymous record."""
        form = self.of(declared)
        if form.kind in ("record", "message") and form.name:
            return form
        return self.record([] if form.kind == "null" else [Field("value", declared)])

    def error(self, error: type[Exception]) -> Form:
        """Return a record with the fields of a declared error, or with its `args` if it is not a dataclass."""
        if dataclasses.is_dataclass(error):
            return self.of(error)
        form = self._classes.setdefault(error, self.record([Field("args", list[Any])]))
        form.cls, form.name = error, error.__name__
        return form

    def record(self, fields: Iterable[Field]) -> Form:
        """Return an anonymous record."""
        return Form("record", members=[self._member(field) for field in fields])

    def of(self, declared: Any) -> Form:
        """Return the form of a type."""
        if declared in self._aliases:  # a recursive alias, such as `Json = int | list[Json]`
            return Form("any", needs_validation=True, is_recursive=True)
        if custom := described_of(declared) or custom_of(declared):
            if isinstance(custom, MessageType):
                return Form("message", custom.cls, custom.name, needs_validation=declared is not custom.cls)
            form = self.of(custom.wire_type)
            form.needs_validation = True
            return form
        if is_encoded(declared) and not is_union(bare(declared)):
            return Form("str", bytes if bare(declared) is bytes else None, needs_validation=True)
        is_indirect = is_alias(declared) or getattr(declared, "__pydantic_root_model__", False)
        self._aliases += [declared] * is_indirect
        outside = self._is_lax
        self._is_lax = (outside or bool(serializers_of(declared))) and not takes_input(declared)
        encoding = self._text_encoding
        if serializers_of(declared) and (not encoding or takes_input(declared)):
            self._text_encoding = None
        form = self._bare(bare(declared))
        self._text_encoding = encoding
        form.is_lax, self._is_lax = self._is_lax, outside
        if is_indirect:
            self._aliases.pop()
        while isinstance(declared, NewType):
            declared = declared.__supertype__
        form.needs_validation |= is_indirect or get_origin(declared) is Annotated
        return form

    def _bare(self, declared: Any) -> Form:
        target, arguments = get_origin(declared) or declared, get_args(declared)
        if kind := scalar_kind(declared):
            is_buffer = declared in (bytearray, memoryview)
            return Form(
                "text" if kind in _TEXT else kind,
                declared,
                needs_validation=is_buffer,
                text_encoding=self._text_encoding,
                is_in_model=self._is_in_model,
            )
        if target is Literal:
            values = [value for value in arguments if value is not None]
            form = Form("enum", choices={repr(value): value for value in values}, needs_validation=True)
            return _union([form] * bool(values) + [Form("null")] * (None in arguments))
        if is_union(declared):
            return _union([self.of(argument) for argument in arguments])
        if target is tuple and declared is not tuple and Ellipsis not in arguments:
            form = self.record(Field(f"item_{place}", each) for place, each in enumerate(arguments, 1))
            return dataclasses.replace(form, cls=tuple, shape=Shape((), "array"), needs_validation=True)
        if target is tuple or target in LISTS:
            cls = target if target in (tuple, frozenset) else set if target in SETS else list
            item = self.of(arguments[0] if arguments else Any)
            return Form("list", cls, parts=(item,), needs_validation=target is collections.abc.Set)
        if target in MAPS:
            key, value = map(self.of, arguments or (Any, Any))
            return Form("map", parts=(key, value), needs_validation=key.kind not in ("str", "int", "bool"))
        if is_secret(target):
            inner = arguments[0] if arguments else bytes if "Bytes" in target.__name__ else str
            # Validation restores the mask.
            return dataclasses.replace(self.of(inner), needs_validation=True, text_encoding="")
        return self._classes.get(declared) or self._class(declared, target)

    def _class(self, declared: Any, cls: Any) -> Form:
        if issubclass(cls, enum.Flag | ProtoEnum):
            return Form("number", cls)
        if issubclass(cls, enum.Enum):
            choices = {member.name: member.value for member in cls}
            return self._classes.setdefault(cls, Form("enum", cls, cls.__name__, choices=choices))
        if kind_in_model(cls) or not sort_of(cls):
            kind = kind_in_model(cls) or "str"
            return Form("str" if kind in _TEXT else kind, needs_validation=True)
        shape = shape_of(declared)
        if shape.is_wrapper:
            return self.of(shape.fields[0].type)
        form = Form(
            "record", cls, label(declared), shape=shape, needs_validation=not _is_simple_dataclass(cls)
        )
        self._classes[declared] = form
        outside, self._aliases = (self._aliases, self._is_lax, self._text_encoding, self._is_in_model), []
        self._is_in_model |= shape.sort == "model"
        for field in shape.fields:
            self._is_lax = not reads_input(cls, field.name) if shape.sort == "model" else outside[1]
            self._text_encoding = _text_encoding(cls, field) if shape.sort == "model" else outside[2]
            form.members.append(self._member(field, field.factory if shape.sort == "dataclass" else None))
            form.needs_validation |= field.may_be_absent
        self._aliases, self._is_lax, self._text_encoding, self._is_in_model = outside
        return form

    def _member(self, field: Field, factory: Callable[[], Any] | None = None) -> Member:
        form, default = self.of(field.type), field.default
        parts = form.parts if form.kind == "union" else (form,)
        accepts_none = any(part.kind in ("null", "any") for part in parts)
        if accepts_none and (default is None or default is REQUIRED) and not field.may_be_absent:
            rest = _union([part for part in parts if part.kind != "null"] or [form])
            rest.needs_validation |= form.needs_validation
            return Member(field.name, rest, None if default is REQUIRED else type(None), True, True)
        if default is REQUIRED:
            return Member(field.name, form, needs_presence=field.may_be_absent)
        is_custom = described_of(field.type) or custom_of(field.type)
        is_empty = form.kind in ("list", "map") and default is not UNKNOWN and not is_custom and not default
        if factory is None:
            factory = (
                (lambda: default)
                if isinstance(default, _IMMUTABLE)
                else functools.partial(copy.deepcopy, default)
            )
        return Member(field.name, form, factory, needs_presence=not is_empty)


def _text_encoding(model: Any, field: Field) -> str | None:
    """Return the `Form.text_encoding` of the bytes in a model's field."""
    is_written = custom_mode(model, field.name) or model.__pydantic_decorators__.model_serializers
    is_read = reads_input(model, field.name) or any(map(takes_input, nested_types(field.type, ())))
    return None if is_written and is_read else model.model_config.get("val_json_bytes", "utf8")


def _union(forms: list[Form]) -> Form:
    parts = [part for form in forms for part in (form.parts if form.kind == "union" else [form])]
    if len(parts) == 1:
        return parts[0]
    if any(part.kind == "any" for part in parts):
        return Form("any", needs_validation=True, is_recursive=any(part.is_recursive for part in parts))
    is_ambiguous = sum(part.kind != "null" for part in parts) > 1
    return Form(
        "union",
        parts=tuple(parts),
        needs_validation=is_ambiguous or any(form.needs_validation for form in forms),
    )


def _is_simple_dataclass(cls: Any) -> bool:
    """Return whether a class is a dataclass whose generated `__init__` accepts all of its fields."""
    if not dataclasses.is_dataclass(cls) or not all(field.init for field in dataclasses.fields(cls)):
        return False
    code = getattr(inspect.getattr_static(cls, "__init__"), "__code__", None)
    if code is None or not code.co_qualname.startswith("__create_fn__"):
        return False
    return bool(code.co_argcount + code.co_kwonlyargcount == len(dataclasses.fields(cls)) + 1)
