"""Enforces the constraints and validators in `Annotated` metadata outside of pydantic classes.

msgspec ignores the metadata of annotated_types and pydantic, so a pydantic validator checks the decoded value.

A `Node` is a parsed type annotation, and its *notes* are the items of its `Annotated` metadata; see `rpcfw._core.tree`.
Fields that the sender did not set have a *mark* on their name; see `common.marks`.

A validator such as `BeforeValidator` receives the input. If the type that it annotates contains a union of models,
the defaults of their unset fields are validated too.
"""

import contextlib
import datetime
import functools
from collections.abc import Callable
from typing import Annotated, Any, Protocol

import msgspec

from rpcfw._core.codec.common.errors import PlacedError, crash
from rpcfw._core.codec.common.functions import Convert, same
from rpcfw._core.codec.common.marks import without_marks
from rpcfw._core.codec.common.packing import data_converter
from rpcfw._core.codec.limits.fail_fast import adapter_validator
from rpcfw._core.codec.receive.defaults import UnsetFieldsAnywhere, forget_unset, marked_names
from rpcfw._core.codec.receive.explanations import explain_conversion
from rpcfw._core.tree import Choice, Custom, Node, Reach, Record, node_of
from rpcfw._core.tree.reader import rewritten
from rpcfw._core.tree.traits import (
    has_input_validator_note,
    is_foreign,
    is_input_validator,
    is_instance_of,
    serializers_of,
)
from rpcfw._core.tree.unions import is_untagged

_CONSTRAINT_PACKAGES = ("annotated_types", "pydantic", "pydantic_core")
NodeTest = Callable[[Node], bool]


def has_constraints(node: Node) -> bool:
    """Return whether a type's own metadata has a constraint or a validator."""
    return any(map(_is_rule, node.notes))


def _is_rule(note: Any) -> bool:
    """Return whether an item of `Annotated` metadata is a constraint or a validator."""
    if hasattr(note, "when_used"):  # only pydantic's serializers have this attribute
        return False
    if hasattr(note, "metadata") and hasattr(note, "annotation"):
        return bool(note.metadata)  # pydantic's Field may only have a description
    cls = note if isinstance(note, type) else type(note)
    return cls.__module__.partition(".")[0] in _CONSTRAINT_PACKAGES or hasattr(
        note, "__get_pydantic_core_schema__"
    )


def constraints_validator(node: Node, is_complete: NodeTest) -> Convert:
    """Return a function that enforces the constraints of a type and its items on a decoded value, or `same`.

    The function raises PlacedError. It ignores the fields of classes, and the types for which `is_complete` is true.

    Raises:
        TypeError: pydantic cannot build a validator for the constraints.
    """
    if not node.holds(has_constraints, Reach.OUTSIDE_CLASSES):
        return same
    annotation = _rules_annotation(node, is_complete)
    notes = [note for part in node_of(annotation).walk(Reach.OUTSIDE_CLASSES) for note in part.notes]
    has_rules = any(_is_rule(note) and not isinstance(note, _Instance) for note in notes)
    return _validator(annotation, node) if has_rules else same


def with_validators(node: Node, convert: Convert, applied: Node | None = None) -> Convert:
    """Return `convert` inside the validator functions of a type's own metadata, except those that `applied` has."""
    skipped = applied.notes if applied else ()
    # Validators such as `AfterValidator` keep their function in `func`. Constraints such as `Gt` have none.
    notes = [note for note in node.notes if _is_rule(note) and hasattr(note, "func") and note not in skipped]
    if not notes:
        return convert
    from pydantic import AfterValidator

    def convert_inside(value: object) -> object:
        try:
            return convert(value)
        except PlacedError as error:
            raise _InnerError(error) from None

    return _validator(Annotated[(Any, AfterValidator(convert_inside), *notes)], node)


class ConverterFactory(Protocol):
    """Returns the function that converts built-in data to a type, as `targets.converter_of` does."""

    def __call__(self, node: Node, /, *, is_lax: bool = False) -> Convert:
        """Return the converter."""
        ...


class InputValidator:
    """Passes built-in data to the validators of a type, and converts their output to the type.

    Args:
        node: A type whose metadata has a validator that takes the input, or a serializer.
        converter_of: Returns the converter for a type.
        is_json: Whether the data is JSON or text from a URL.

    Raises:
        TypeError: pydantic cannot build a validator for the constraints.
    """

    def __init__(self, node: Node, converter_of: ConverterFactory, *, is_json: bool) -> None:
        from pydantic import BeforeValidator

        # msgspec enforces its own constraints, and selects the member of a union.
        self._msgspec_node = node.bare.annotated(
            [note for note in node.notes if isinstance(note, msgspec.Meta)]
        )
        rules = [note for note in node.notes if _is_rule(note) and not is_instance_of(note, "Discriminator")]
        # The converter is built on first use, because the type may be recursive.
        self._converter = functools.cache(functools.partial(converter_of, self._msgspec_node))
        self._converts_without_user_code = not node.bare.holds(_runs_code, Reach.OUTSIDE_CLASSES)
        self._has_serializer = bool(serializers_of(node, is_json=False))
        # A scalar that only has a serializer needs no validation if the data already has its class.
        self._is_scalar_without_rules = not rules and self._msgspec_node.declared in (int, str, bool)
        # A date arrives as text in msgpack, but a validator expects the date that the sender passed. JSON is only
        # converted if it holds a custom type.
        self._converts_before_validators = node.holds(Custom, Reach.OUTSIDE_CLASSES) or (
            self._converts_without_user_code and not is_json
        )
        # JSON must match the type strictly, unless a validator has read it first and may have returned another type.
        allows_coercion = not is_json or has_input_validator_note(node)
        # Only one library applies lax rules, such as reading "1" as 1. If pydantic can do so, msgspec stays strict and
        # `_convert_output` passes rejected values on to pydantic.
        self._pydantic_decides = (
            allows_coercion
            and self._converts_without_user_code
            and _pydantic_agrees(self._msgspec_node, is_json=is_json)
        )
        self._is_msgspec_lax = allows_coercion and not self._pydantic_decides
        self._unset = UnsetFieldsAnywhere()
        self._drop_defaults = same if is_json else self._unset.of(node.bare)
        self._may_keep_marks = not is_json and node.holds(is_untagged)
        # pydantic runs "before" validators from last to first, so a conversion in front of the user's first one
        # receives their final output. Earlier constraints stay next to the type, where pydantic applies them natively.
        # At index 0, `min_length=2` on a string would report "2 items" instead of "2 characters".
        first = next((place for place, note in enumerate(rules) if is_input_validator(note)), len(rules))
        rules.insert(first, BeforeValidator(self._convert_output))
        annotation = _rules_annotation(node.bare, _runs_code)  # `_convert_output` validates the other parts
        self._validate = _validator(Annotated[(annotation, *rules)], node, allow_inf_nan=not is_json)

    def validate(self, data: object) -> object:
        """Return the value for some data. Raises ValueError."""
        if self._is_scalar_without_rules and type(data) is self._msgspec_node.cls:
            return data
        # Drop the unset fields that validation restores from defaults. `data` keeps all marks for `forget_unset`.
        pruned = self._drop_defaults(data)
        given = without_marks(pruned)
        try:
            value = self._validate(given if self._has_serializer else self._typed(given))
        # The data may not be the serializer's output, because stored values skip serializers. So try again
        # with the data converted to the declared type.
        except Exception:
            if not self._has_serializer or (original := self._typed(given)) is given:
                raise
            value = self._validate(original)
        # These unset fields stayed in the input, so pydantic has wrongly recorded them as set.
        unset = self._unset.kept_names
        # A union member with a name such as `Page[~T]` was not pruned, so its unset fields still have marks.
        forget_unset(value, data, unset | marked_names(pruned) if self._may_keep_marks else unset)
        return value

    def _typed(self, data: object) -> object:
        """Return the data as the declared type if validators expect that and it is valid, and otherwise unchanged."""
        if self._converts_before_validators:
            with contextlib.suppress(ValueError):
                return self._converter()(data)
        return data

    def _convert_output(self, value: object) -> object:
        """Convert the output of the user's validators to the declared type."""
        data = value
        # msgspec does not accept every value that it creates, such as a Flag, so convert the value to built-in data.
        # Datetimes stay objects: as text, a zone such as Europe/Paris would become a fixed offset. `reveal` keeps
        # the values of secrets instead of masking them.
        if self._converts_without_user_code:
            with contextlib.suppress(NotImplementedError, TypeError):
                data = data_converter(datetime.datetime, reveal=True)(value)
        try:
            return self._converter(is_lax=self._is_msgspec_lax)(data)
        except ValueError as error:
            if self._pydantic_decides:  # pydantic accepts more than msgspec, such as "on" for True
                return value
            raise _InnerError(explain_conversion(error, data, self._msgspec_node)) from None


def _runs_code(node: Node) -> bool:
    """Return whether converting a type, without its items, may run the program's code."""
    return has_constraints(node) or node.is_alias or isinstance(node, Record | Custom) or is_foreign(node)


def _pydantic_agrees(node: Node, *, is_json: bool) -> bool:
    """Return whether pydantic alone can decide whether a value is valid, once msgspec has rejected it."""
    for part in node.walk(Reach.OUTSIDE_CLASSES):
        if part.cls in (bytes, bytearray) or any(isinstance(note, msgspec.Meta) for note in part.notes):
            return False
        # `is_json` also covers text from a URL, and pydantic does not accept the text "1" for `Literal[1]`.
        if is_json and isinstance(part, Choice):
            return False
    return True


class _InnerError(ValueError):
    """Carries the error of a nested value through pydantic."""

    def __init__(self, error: PlacedError) -> None:
        self.error = error


class _Instance:
    """An annotation that makes pydantic check the class of an object, whose fields are validated separately."""

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def __get_pydantic_core_schema__(self, source: object, handler: object) -> object:
        from pydantic_core.core_schema import is_instance_schema

        return is_instance_schema(self._cls)


def _rules_annotation(node: Node, is_complete: NodeTest, aliases: tuple[Node, ...] = ()) -> object:
    """Return an annotation for which pydantic only enforces the metadata of a type and its items."""
    if is_complete(node) or node in aliases:
        return Any
    if isinstance(node, Record) and not node.wrapped:
        return dict if node.class_kind == "typed dict" else Annotated[Any, _Instance(node.cls)]
    around = (*aliases, node) if node.is_alias else aliases
    return rewritten(node, lambda part: _rules_annotation(part, is_complete, around))


def _validator(annotation: Any, node: Node, *, allow_inf_nan: bool = True) -> Convert:
    from pydantic import ConfigDict, PydanticUserError, TypeAdapter, ValidationError
    from pydantic_core import SchemaError

    config = ConfigDict(arbitrary_types_allowed=True)
    if not allow_inf_nan:
        config["allow_inf_nan"] = False
    try:
        validate = adapter_validator(TypeAdapter(annotation, config=config))
    except (PydanticUserError, SchemaError) as error:
        problem = " ".join(str(error).split())
        raise TypeError(
            f"failed to build a validator for the constraints of {node.declared}: {problem:.300}"
        ) from error

    def check(value: object) -> object:
        try:
            return validate(value)
        except ValidationError as error:
            problem = error.errors()[0]
            steps = "".join(f"[{step!r}]" for step in problem["loc"])
            if isinstance(inner := problem.get("ctx", {}).get("error"), _InnerError):
                raise inner.error.within(steps) from None
            raise PlacedError(problem["msg"], f", got {problem['input']!r:.60}", steps) from None
        except TypeError as error:  # for example, a length constraint on a number
            raise crash(error) from None

    return check
