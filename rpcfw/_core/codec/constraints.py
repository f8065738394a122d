"""Enforces the annotated_types and pydantic constraints and validators in `Annotated` metadata.

msgspec ignores them, and inside a model pydantic enforces them itself.
"""

from __future__ import annotations

import contextlib
import datetime
import enum
import functools
from collections.abc import Callable
from typing import Annotated, Any, Literal, NewType, get_origin

import msgspec

from rpcfw._core.codec.limits.fail_fast import python_validator
from rpcfw._core.codec.model_inputs import Unmarked, forget_unset
from rpcfw._core.codec.models import data_converter
from rpcfw._core.codec.problems import PlacedError, explain_conversion
from rpcfw._core.codec.pydantic_types import (
    is_foreign,
    is_input_validator,
    nested_types,
    serializers_of,
    takes_input,
)
from rpcfw._core.codec.structure import bare, unqualified
from rpcfw._core.codec.unset import without_marks
from rpcfw._core.codec.walker import Convert, same
from rpcfw._core.custom_types import custom_of
from rpcfw._core.custom_types.classes import unwrapped
from rpcfw._core.hints import aliased, is_alias, parts_of, rebuilt
from rpcfw._core.hints.shape import sort_of

_MAKERS = ("annotated_types", "pydantic", "pydantic_core")


def has_constraints(declared: Any) -> bool:
    """Return whether a type is `Annotated` with a constraint or a validator."""
    return get_origin(declared) is Annotated and any(map(_is_rule, declared.__metadata__))


def validator_of_constraints(declared: Any, is_complete: Callable[[Any], bool]) -> Convert | None:
    """Return a function that enforces the constraints of a type and its items on a decoded value, or None.

    The function raises PlacedError. It ignores the fields of classes, and the types for which `is_complete` is true.

    Raises:
        TypeError: pydantic cannot build a validator for the constraints.
    """
    if not any(map(has_constraints, nested_types(declared, ()))):
        return None
    readable = _readable(unqualified(declared), is_complete)
    return _validator(readable, declared) if any(map(_has_user_rules, nested_types(readable, ()))) else None


def with_validators(declared: Any, convert: Convert, applied: Any = Any) -> Convert:
    """Return `convert` inside the validator functions of a type's own metadata, except those that `applied` has."""
    notes = [note for note in unwrapped(declared)[1] if _is_rule(note) and hasattr(note, "func")]
    if not (notes := [note for note in notes if note not in unwrapped(applied)[1]]):
        return convert
    from pydantic import AfterValidator

    def convert_inside(value: Any) -> Any:
        try:
            return convert(value)
        except PlacedError as error:
            raise _InnerError(error) from None

    return _validator(Annotated[(Any, AfterValidator(convert_inside), *notes)], declared)


def input_validator(declared: Any, converter: Callable[..., Convert], *, is_json: bool) -> Convert:
    """Return a function that passes built-in data to a type's validators, and converts their output to the type.

    Args:
        declared: A type whose metadata has a validator that takes the input, or a serializer.
        converter: Returns the converter for a type, as `targets.converter_of` does.
        is_json: Whether the data is JSON or text from a URL.
    """
    from pydantic import BeforeValidator

    inner, notes = unwrapped(declared)
    limits = [note for note in notes if isinstance(note, msgspec.Meta)]
    plain = Annotated[(inner, *limits)] if limits else inner
    # On first use, as the type may be recursive.
    convert = functools.cache(functools.partial(converter, plain))
    # `convert` selects the member of a union
    rules = [note for note in filter(_is_rule, notes) if type(note).__name__ != "Discriminator"]
    first = next((place for place, note in enumerate(rules) if is_input_validator(note)), len(rules))
    is_plain = all(map(_is_plain, nested_types(inner, ())))

    parts = [*map(bare, nested_types(inner, ()))]
    has_custom = any(map(custom_of, parts))
    is_lax = not is_json or takes_input(declared)  # otherwise the type only has a serializer
    is_known = (
        is_lax
        and is_plain
        and not any(map(_has_limits, nested_types(plain, ())))
        and not any(part in (bytes, bytearray) or (is_json and _is_choice(part)) for part in parts)
    )

    def convert_output(value: Any) -> Any:
        data = value
        if is_plain:  # msgspec does not accept every value that it creates, such as a Flag
            with contextlib.suppress(NotImplementedError, TypeError):
                data = data_converter(datetime.datetime, reveal=True)(value)
        try:
            return convert(is_lax=is_lax and not is_known)(data)
        except ValueError as error:
            if is_known:  # pydantic accepts more, such as "on" for True
                return value
            raise _InnerError(explain_conversion(error, data, plain)) from None

    rules.insert(first, BeforeValidator(convert_output))
    readable = _readable(inner, lambda part: not _is_plain(part))  # `convert` validates the other parts
    validate = _validator(Annotated[(readable, *rules)], declared, allow_inf_nan=not is_json)
    has_typed_form = has_custom or (is_plain and not is_json)  # the sender's date or UUID is text on the wire
    is_serialized = bool(serializers_of(declared, is_json=False))
    unmarked = Unmarked()
    unmark = same if is_json else unmarked.of(inner)

    def typed(data: Any) -> Any:
        with contextlib.suppress(ValueError):
            return convert()(data) if has_typed_form else data
        return data

    is_unchecked = plain in (int, str, bool) and len(rules) == 1  # it only has a serializer

    def validate_input(data: Any) -> Any:
        if is_unchecked and type(data) is plain:
            return data
        given = without_marks(unmark(data))
        try:
            value = validate(given if is_serialized else typed(given))
        except Exception:  # earlier releases and stored values do not apply the serializer
            if not is_serialized or (original := typed(given)) is given:
                raise
            value = validate(original)
        forget_unset(value, data, unmarked.validated)
        return value

    return validate_input


def _is_choice(declared: Any) -> bool:
    """Return whether a type is a Literal or an enum, whose numbers pydantic does not parse from the text of a URL."""
    return get_origin(declared) is Literal or isinstance(declared, enum.EnumType)


def _has_limits(declared: Any) -> bool:
    return any(isinstance(note, msgspec.Meta) for note in getattr(declared, "__metadata__", ()))


def _is_plain(declared: Any) -> bool:
    """Return whether converting a type, without its items, runs no code of the user."""
    target = get_origin(declared) or declared
    return not (
        has_constraints(declared)
        or is_alias(declared)
        or sort_of(target)
        or custom_of(declared)
        or is_foreign(declared)
    )


class _InnerError(ValueError):
    """Carries the error of a nested value through pydantic."""

    def __init__(self, error: PlacedError) -> None:
        self.error = error


def _has_user_rules(declared: Any) -> bool:
    return has_constraints(declared) and not all(
        isinstance(note, _Instance) for note in declared.__metadata__
    )


def _is_rule(note: Any) -> bool:
    if hasattr(note, "when_used"):  # it affects serialization only
        return False
    # pydantic's Field, which may have a description only
    if hasattr(note, "metadata") and hasattr(note, "annotation"):
        return bool(note.metadata)
    made_by = type(note) if not isinstance(note, type) else note
    return made_by.__module__.partition(".")[0] in _MAKERS or hasattr(note, "__get_pydantic_core_schema__")


class _Instance:
    """An annotation that makes pydantic check the class of an object without validating its fields."""

    # The fields are validated separately.

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def __get_pydantic_core_schema__(self, source: Any, handler: Any) -> Any:
        from pydantic_core.core_schema import is_instance_schema

        return is_instance_schema(self._cls)


def _readable(declared: Any, is_complete: Callable[[Any], bool], around: tuple[Any, ...] = ()) -> Any:
    """Convert a type to one for which pydantic only enforces the metadata."""
    if is_complete(declared) or declared in around:
        return Any
    if isinstance(declared, NewType):
        return _readable(declared.__supertype__, is_complete, around)
    if is_alias(declared):
        return _readable(aliased(declared), is_complete, (*around, declared))
    cls = get_origin(declared) or declared
    if sort_of(cls):
        return dict if sort_of(cls) == "typed dict" else Annotated[Any, _Instance(cls)]
    return rebuilt(declared, tuple(_readable(part, is_complete, around) for part in parts_of(declared)))


def _validator(readable: Any, declared: Any, *, allow_inf_nan: bool = True) -> Convert:
    from pydantic import ConfigDict, PydanticUserError, TypeAdapter, ValidationError
    from pydantic_core import SchemaError

    config = ConfigDict(arbitrary_types_allowed=True)
    if not allow_inf_nan:
        config["allow_inf_nan"] = False
    try:
        validate = python_validator(TypeAdapter(readable, config=config).validator)
    except (PydanticUserError, SchemaError) as error:
        problem = " ".join(str(error).split())
        raise TypeError(
            f"failed to build a validator for the constraints of {declared}: {problem:.300}"
        ) from error

    def check(value: Any) -> Any:
        try:
            return validate(value)
        except ValidationError as error:
            problem = error.errors()[0]
            steps = "".join(f"[{step!r}]" for step in problem["loc"])
            if isinstance(inner := problem.get("ctx", {}).get("error"), _InnerError):
                raise inner.error.within(steps) from None
            raise PlacedError(problem["msg"], f", got {problem['input']!r:.60}", steps) from None
        except TypeError as error:  # for example, a length constraint on a number
            raise PlacedError(
                f"a constraint in the type annotation cannot be applied to this value: {error}"
            ) from None

    return check
