"""Recognizes pydantic's classes, and the validators and serializers of user classes, without importing pydantic.

These functions take a class instead of a node, because they are also used for the classes of values.
"""

import functools
import ipaddress
import pathlib
from collections.abc import Callable, Mapping
from typing import Any, Literal, Never, NoReturn, cast

from rpcfw._core.hints import class_of, is_typed_dict
from rpcfw._core.hints.shape import if_loaded

_SENT_AS_TEXT = frozenset({"AnyUrl", "MongoDsn", "NatsDsn", "PostgresDsn", "NameEmail"})
_DECORATOR_GROUPS = (
    "validators",
    "field_validators",
    "root_validators",
    "model_validators",
    "field_serializers",
    "model_serializers",
)
ADDRESSES_AND_PATHS = (
    pathlib.PurePath,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
)


def per_class[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Cache a function of classes. Unlike `functools.lru_cache` alone, this keeps its signature for type checkers."""
    return cast("Callable[P, T]", functools.lru_cache(maxsize=4096)(function))


@per_class
def pydantic_names(cls: type) -> tuple[str, ...]:
    """Return the names of the classes in `cls.__mro__` that pydantic defines."""
    return tuple(base.__name__ for base in cls.__mro__ if str(base.__module__).startswith("pydantic."))


def is_secret_class(cls: type) -> bool:
    """Return whether a class is `SecretStr`, `SecretBytes` or a `Secret`."""
    return any(name in ("Secret", "SecretBytes", "SecretStr") for name in pydantic_names(cls))


def mask_of(secret: object) -> str:
    """Return the placeholder, such as ``**********``, that pydantic writes to JSON instead of a secret."""
    if "SecretBytes" in pydantic_names(type(secret)):
        return str(secret).removeprefix("b").strip("'")
    return str(secret)


def is_sent_as_text(cls: type) -> bool:
    """Return whether `str` converts the instances of a class for the wire, as for URLs, paths and IP addresses."""
    return not _SENT_AS_TEXT.isdisjoint(pydantic_names(cls)) or issubclass(cls, ADDRESSES_AND_PATHS)


@per_class
def declares_extra_items(typed_dict: type) -> bool:
    """Return whether a TypedDict allows further keys with `extra_items`, which it may have inherited."""
    not_given = (if_loaded("typing", "NoExtraItems"), if_loaded("typing_extensions", "NoExtraItems"))
    declared = getattr(typed_dict, "__extra_items__", not_given[0])
    if declared not in not_given:
        return declared not in (Never, NoReturn)
    if getattr(typed_dict, "__closed__", False):
        return False
    bases = map(class_of, vars(typed_dict).get("__orig_bases__", ()))
    return any(declares_extra_items(base) for base in bases if is_typed_dict(base))


def decorators_of(cls: type) -> Any:
    """Return pydantic's record of a class's validators, serializers and computed fields, or None if it has none."""
    return getattr(cls, "__pydantic_decorators__", None)


@per_class
def decorated_methods(cls: type, kind: Literal["Validator", "Serializer"]) -> dict[str, Any]:
    """Return the settings of a class's validator or serializer methods by name, even if pydantic has not seen it."""
    found: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items():
            found.pop(name, None)  # a subclass may override the method
            if "PydanticDescriptorProxy" in pydantic_names(type(member)):
                found[name] = member.decorator_info
        # In its own classes, pydantic replaces the proxies with the methods, and keeps a record instead.
        if (recorded := vars(base).get("__pydantic_decorators__")) is not None:
            for group in _DECORATOR_GROUPS:
                found |= {name: each.info for name, each in getattr(recorded, group).items()}
    return {name: info for name, info in found.items() if kind in type(info).__name__}


def config_of(cls: type) -> Mapping[str, Any]:
    """Return the `ConfigDict` of a pydantic model or a pydantic dataclass. It is empty for most other classes."""
    config = getattr(cls, "model_config", None)
    if config and isinstance(config, dict):  # other classes can have a field with this name
        return config
    return getattr(cls, "__pydantic_config__", {})


def applies_to(decorator: Any, name: str) -> bool:
    """Return whether a field validator or field serializer applies to a field."""
    return name in decorator.info.fields or "*" in decorator.info.fields


def reads_input(cls: type, name: str = "") -> bool:
    """Return whether a validator receives the raw, unvalidated input of a pydantic class or of its field `name`."""
    decorators = decorators_of(cls)
    validators = [*decorators.model_validators.values(), *decorators.root_validators.values()]
    if name:
        validators += [each for each in _field_validators(cls) if applies_to(each, name)]
    return any(each.info.mode != "after" for each in validators)


def has_validators(cls: type, name: str = "") -> bool:
    """Return whether a class has a validator or an initializer that can change any field, or the field `name`."""
    if hasattr(cls, "__post_init__"):
        return True
    decorators = decorators_of(cls)
    if decorators is None:
        return False
    if decorators.model_validators or decorators.root_validators:
        return True
    # Only a `model_post_init` that the program defines counts, so check its module: pydantic adds its own for private
    # attributes. The default of "pydantic." also excludes a class without the method, such as a dataclass.
    post_init_module = getattr(getattr(cls, "model_post_init", None), "__module__", "pydantic.")
    if getattr(cls, "__pydantic_custom_init__", False) or not post_init_module.startswith("pydantic."):
        return True
    return any(not name or applies_to(each, name) for each in _field_validators(cls))


def has_own_model_validate(cls: type) -> bool:
    """Return whether a program's model overrides `model_validate`."""
    module = getattr(getattr(cls, "model_validate", None), "__module__", "pydantic.")
    return not module.startswith(("pydantic.", "sqlmodel."))


def _field_validators(cls: type) -> list[Any]:
    decorators = decorators_of(cls)
    return [*decorators.field_validators.values(), *decorators.validators.values()]


def has_writers(cls: type) -> bool:
    """Return whether a class has a computed field, a field serializer or a model serializer."""
    found = decorators_of(cls)
    return bool(found and (found.computed_fields or found.field_serializers or found.model_serializers))


@per_class
def changes_writers(subclass: type, model: type) -> bool:
    """Return whether a subclass overrides a method or class variable that the serializers of a model may read."""
    if subclass is model or not issubclass(subclass, model) or not has_writers(model):
        return False
    added = {name for base in subclass.__mro__ if base not in model.__mro__ for name in vars(base)}
    # Ignore the attributes that Python, `abc`, SQLAlchemy and pydantic add to every subclass.
    own = [name for name in added if not name.startswith(("__", "_abc_", "_sa_", "model_"))]
    return any(hasattr(model, name) for name in own)
