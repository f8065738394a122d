"""Inspects the fields and wire format of the classes that are used as arguments and results."""

# Dataclasses, msgspec Structs, pydantic models, TypedDicts and NamedTuples are recognised by their attributes, so that
# neither msgspec nor pydantic is imported. Whether the types of the fields can be sent is checked in `describer`.

from __future__ import annotations

import contextlib
import dataclasses
import enum
import types
import typing
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal, get_args, get_origin

from rpcfw._core.hints import QUALIFIERS, Namespace, class_hints, import_deferred, is_typed_dict
from rpcfw._core.interface.libraries import if_loaded
from rpcfw._core.interface.spec import REQUIRED


class UnfitMessage(Exception):
    """Raised when a dataclass, pydantic model or similar class is defined in a way that cannot be serialized."""


class _Unknown(enum.Enum):
    UNKNOWN = "unknown"


UNKNOWN: Final = _Unknown.UNKNOWN
"""Represents a default that is produced by a factory and may differ each time."""


@dataclasses.dataclass(frozen=True, slots=True)
class Field:
    """A field of a message class, identified by its wire name.

    Attributes:
        default: The default value, `REQUIRED` if there is none, or `UNKNOWN` if it comes from a factory.
        may_be_absent: Whether a sender may omit the field.
    """

    name: str
    type: Any
    default: Any = REQUIRED
    may_be_absent: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class Shape:
    """The fields and wire layout of a message class.

    Attributes:
        layout: "map" if the fields are sent by name, or "array" if they are sent by position.
        tag: The name and value of the field that identifies the class in a union, if any.
        closed: Whether a receiver rejects unknown fields.
        engine: The library that decodes the class. In unions, msgspec uses tags and pydantic uses Literal fields.
        is_wrapper: Whether the class's only field, "root", is sent in place of the object.
    """

    fields: tuple[Field, ...]
    layout: Literal["map", "array"] = "map"
    tag: tuple[str, str | int] | None = None
    closed: bool = False
    engine: Literal["", "msgspec", "pydantic"] = ""
    is_wrapper: bool = False


def shape_of(cls: type, arguments: tuple[Any, ...], namespace: Namespace) -> Shape | None:
    """Return the structure of a message class, or None for any other class.

    Raises:
        UnfitMessage: the class cannot be used as a message.
        UnresolvedAnnotation: the type of a field cannot be resolved.
    """
    if dataclasses.is_dataclass(cls):
        if hasattr(cls, "__pydantic_validator__"):
            raise UnfitMessage(
                "pydantic dataclasses are not supported because their validators would not run; "
                "use pydantic.BaseModel or a standard library dataclass instead"
            )
        return Shape(tuple(_dataclass_fields(cls, class_hints(cls, arguments, namespace))))
    if hasattr(cls, "__struct_config__"):
        return _struct(cls, class_hints(cls, arguments, namespace))
    if hasattr(cls, "__pydantic_validator__"):
        return _model(cls)
    if is_typed_dict(cls):
        return Shape(tuple(_typed_dict_fields(cls, class_hints(cls, arguments, namespace))))
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        return _named_tuple(cls, class_hints(cls, arguments, namespace))
    return None


def _dataclass_fields(cls: type, hints: dict[str, Any]) -> Iterator[Field]:
    for name, hint in hints.items():
        if isinstance(hint, dataclasses.InitVar) or hint is dataclasses.InitVar:
            raise UnfitMessage(
                f"field {name!r} is an InitVar, which is not stored on the instance; make it a regular field"
            )
    for field in dataclasses.fields(cls):
        if not field.init and issubclass(cls, BaseException):
            continue  # an error is recreated by calling its class
        has_value = field.default is not dataclasses.MISSING
        yield _field(
            field.name, hints[field.name], field.default if has_value else _made_by(field.default_factory)
        )


def _named_tuple(cls: Any, hints: dict[str, Any]) -> Shape:
    defaults = cls._field_defaults
    fields = (Field(name, hints.get(name, Any), defaults.get(name, REQUIRED)) for name in cls._fields)
    return Shape(tuple(fields), layout="array", closed=True)


def _struct(cls: Any, hints: dict[str, Any]) -> Shape:
    config = cls.__struct_config__
    given: tuple[Any, ...] = cls.__struct_defaults__
    defaults: tuple[Any, ...] = (REQUIRED,) * (len(cls.__struct_fields__) - len(given)) + given
    names = cls.__struct_encode_fields__
    no_default = if_loaded("msgspec", "NODEFAULT")
    factory = if_loaded("msgspec._core", "Factory")
    fields = []
    for attribute, name, default in zip(cls.__struct_fields__, names, defaults, strict=True):
        if default is no_default:
            default = REQUIRED
        elif isinstance(default, factory):
            default = _made_by(default.factory)
        may_be_absent = config.omit_defaults and default is not REQUIRED
        fields.append(_field(name, hints[attribute], default, may_be_absent))
    return Shape(
        tuple(fields),
        layout="array" if config.array_like else "map",
        tag=None if config.tag is None else (config.tag_field, config.tag),
        closed=config.forbid_unknown_fields,
        engine="msgspec",
    )


def _model(cls: Any) -> Shape:
    _complete(cls)
    fields = []
    for name, info in cls.model_fields.items():
        if info.exclude:
            raise UnfitMessage(
                f"field {name!r} has exclude=True, which is not supported because every field is serialized; remove "
                "the field"
            )
        default = _made_by(info.default_factory) if info.default_factory else info.default
        hint = Annotated[(info.annotation, *info.metadata)] if info.metadata else info.annotation
        fields.append(_field(name, hint, REQUIRED if info.is_required() else default))
    return Shape(
        tuple(fields),
        closed=getattr(cls, "model_config", {}).get("extra") == "forbid",
        engine="pydantic",
        is_wrapper=getattr(cls, "__pydantic_root_model__", False),
    )


def _complete(cls: Any) -> None:
    """Resolve a pydantic model's forward references, including names imported under `TYPE_CHECKING`."""
    names: dict[str, Any] = {}
    modules = [cls.__module__]
    while not getattr(cls, "__pydantic_complete__", True):
        try:
            cls.model_rebuild(_types_namespace=names or None)
        except Exception as error:
            missing = str(getattr(error, "name", ""))
            found = None if missing in names else _deferred(modules, missing)
            if found is None:
                raise UnfitMessage(
                    f"pydantic cannot build the model: {str(error).splitlines()[0]}; define the missing name, "
                    f"then call "
                    f"{cls.__name__}.model_rebuild() before the service is declared"
                ) from error
            names[missing] = found
            modules.append(getattr(found, "__module__", ""))


def _deferred(modules: list[str], name: str) -> Any:
    for module in modules:
        with contextlib.suppress(LookupError, ImportError):
            return import_deferred(module, name)
    return None


def _typed_dict_fields(cls: Any, hints: dict[str, Any]) -> Iterator[Field]:
    for name, hint in hints.items():
        # wrong if annotations are postponed, so the qualifiers below override it
        required = name in cls.__required_keys__
        metadata: list[Any] = []
        while get_origin(hint) is Annotated or get_origin(hint) in QUALIFIERS:
            if get_origin(hint) in (typing.Required, typing.NotRequired):
                required = get_origin(hint) is typing.Required
            hint, *more = get_args(hint)
            metadata += more
        hint = Annotated[(hint, *metadata)] if metadata else hint
        yield Field(name, hint, REQUIRED if required else UNKNOWN, may_be_absent=not required)


_PLAIN_FACTORIES = (list, dict, set, frozenset, tuple, str, bytes, int, float, bool)


def _field(name: str, hint: Any, default: Any, may_be_absent: bool = False) -> Field:
    """Create a `Field` from an annotation.

    `Final` is ignored. If the type includes `msgspec.UnsetType`, the sender can omit the field.
    """
    if get_origin(hint) is typing.Final:
        hint = get_args(hint)[0]
    if get_origin(hint) in (typing.Union, types.UnionType) and any(map(_is_unset, get_args(hint))):
        rest = tuple(member for member in get_args(hint) if not _is_unset(member))
        hint, may_be_absent = typing.Union[rest], True  # noqa: UP007  # `|` cannot join a tuple of members
        default = UNKNOWN if _is_unset(type(default)) else default
    return Field(name, hint, default, may_be_absent)


def _is_unset(hint: Any) -> bool:
    return isinstance(hint, type) and hint is if_loaded("msgspec", "UnsetType")


def _made_by(factory: Any) -> Any:
    if factory is dataclasses.MISSING:
        return REQUIRED
    return factory() if factory in _PLAIN_FACTORIES else UNKNOWN
