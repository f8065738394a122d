"""Private copies of pydantic validators whose errors do not grow with the size of the input.

pydantic normally keeps an error for every invalid item, and tries every member of a union at every level of a recursive
value. The copies stop at the first invalid item of a collection, and select such members by their Literal field.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any

from rpcfw._core.codec.pydantic_types import nested_schemas

_COLLECTIONS = ("list", "tuple", "set", "frozenset", "dict")
_NOT_SCHEMAS = ("config", "metadata", "serialization", "default", "expected", "members")
_WRAPPERS = ("definitions", "default", "function-after")
_NOT_MAPS = ("none", "bool", "int", "float", "str", "bytes", "literal", "list", "tuple")
_ANY_MEMBER = "any"
_CHECKED = (*_COLLECTIONS, *_NOT_MAPS, "date", "time", "datetime", "timedelta", "uuid", "decimal")
"""The types that reject `...` without running the user's code."""
_SMALL_JSON_BYTES = 16 * 1024
_MAX_RENAMED_ERRORS = 10_000


def fails_fast(model: Any) -> bool:
    """Return whether the copy of a model's validator limits the errors of all parts of the model."""
    try:
        return _Copy(model.__pydantic_validator__).is_complete
    except (RuntimeError, TypeError):  # pydantic cannot build the model yet
        return False


def python_validator(validator: Any) -> Callable[..., Any]:
    """Return a replacement for the `validate_python` method of a pydantic validator."""
    validate: Callable[..., Any] = _Copy(validator).build().validate_python
    return validate


def json_validator(validator: Any) -> Callable[[bytes], Any]:
    """Return a replacement for the `validate_json` method of a pydantic validator."""
    # In JSON mode, the error for each missing field has a copy of the whole object. So in large documents, a required
    # field gets the default `...`, which fails with a small error.
    from pydantic_core import ValidationError

    validate_small = _Copy(validator).build().validate_json
    large = functools.cache(lambda: _Copy(validator, fills_required=True).build())

    def validate(data: bytes) -> Any:
        if len(data) <= _SMALL_JSON_BYTES:
            return validate_small(data)
        try:
            return large().validate_json(data)
        except ValidationError as error:
            problems = error.errors(include_url=False) if error.error_count() <= _MAX_RENAMED_ERRORS else []
            if not any(each["input"] is ... for each in problems):
                raise
            raise ValidationError.from_exception_data(error.title, [*map(_renamed, problems)]) from None

    return validate


class _Nothing:
    def __repr__(self) -> str:
        return "nothing"


def _renamed(problem: Any) -> Any:
    """Return the details from which pydantic recreates an error. An error about `...` becomes "Field required"."""
    from pydantic_core import PydanticCustomError

    if problem["input"] is ...:
        return {"type": "missing", "loc": problem["loc"], "input": _Nothing()}
    kind = PydanticCustomError(problem["type"], problem["msg"])
    return {"type": kind, "loc": problem["loc"], "input": problem["input"]}


class _Copy:
    """A copy of a validator's core schema. The original schema and its classes are not modified."""

    def __init__(self, validator: Any, *, fills_required: bool = False) -> None:
        from pydantic_core import SchemaValidator

        self._validator, self._is_changed = validator, False
        self._fills_required, self.is_complete = fills_required, False
        built: Any = getattr(validator.validate_python, "__self__", None)  # a plugin wraps the method
        if not isinstance(built, SchemaValidator):
            return
        arguments: Any = built.__reduce__()[1]
        schema, self._config = arguments[:2]
        parts = list(nested_schemas(schema))
        self._definitions = {part["ref"]: part for part in parts if "ref" in part}
        # A definition without a config gets that of the outermost model, unless the nested validators are reused.
        configs = [{**part["config"], "title": ""} for part in parts if "config" in part]
        shared = [self._resolved(each) for each in schema.get("definitions", ())]
        if all("config" in each for each in shared) or all(each == configs[0] for each in configs):
            self.is_complete = True
            self._schema = self._copied(schema)

    def build(self) -> Any:
        """Return a validator for the copy, or the original validator if they would be the same."""
        from pydantic_core import SchemaValidator

        if not self._is_changed:
            return self._validator
        return SchemaValidator(self._schema, self._config, _use_prebuilt=False)

    def _copied(self, schema: Any) -> Any:
        if type(schema) in (list, tuple):
            return type(schema)(map(self._copied, schema))
        if not isinstance(schema, dict):
            return schema
        if not isinstance(kind := schema.get("type"), str):  # it maps names or tags to schemas
            return {key: self._copied(part) for key, part in schema.items()}
        if schema.get("custom_init") or (kind == "function-wrap" and not _is_pydantics(schema)):
            self.is_complete = False  # the first calls its own validator, and the second may need all errors
            return schema
        copy = {key: part if key in _NOT_SCHEMAS else self._copied(part) for key, part in schema.items()}
        if kind in _COLLECTIONS:
            copy["fail_fast"] = self._is_changed = True
        elif kind == "model-field" and self._fills_required and self._rejects_ellipsis(schema["schema"]):
            copy["schema"] = {
                "type": "default",
                "schema": copy["schema"],
                "default": ...,
                "validate_default": True,
            }
            self._is_changed = True
        return self._tagged(copy) if kind == "union" else copy

    def _rejects_ellipsis(self, schema: Any) -> bool:
        if schema["type"] == "default":
            return False
        schema = self._resolved(schema)
        if schema["type"] == "nullable":
            return self._rejects_ellipsis(schema["schema"])
        if schema["type"] == "model":
            return schema["schema"]["type"] == "model-fields" and not schema.get("custom_init")
        if schema["type"] == "enum":  # its `_missing_` method may accept any value
            return bool(schema["cls"]._missing_.__qualname__ == "Enum._missing_")
        return schema["type"] in _CHECKED

    def _tagged(self, union: dict[str, Any]) -> dict[str, Any]:
        """Return a union that tries only one member if several may be recursive, and the value has a tag."""
        choices = [each[0] if isinstance(each, tuple) else each for each in union["choices"]]
        nested = [
            each for each in choices if any(p["type"] == "definition-ref" for p in nested_schemas(each))
        ]
        if sum("cls" in self._resolved(each) or "function" in self._resolved(each) for each in nested) < 2:
            return union
        records = [each for each in choices if self._resolved(each)["type"] == "model"]
        tags = [self._tags(each) for each in records]
        others = [each for each in choices if not any(each is record for record in records)]
        is_plain = all(self._resolved(each)["type"] in _NOT_MAPS for each in others)
        for names in tags[0] if tags and is_plain else ():
            owners = {tag: place for place, own in enumerate(tags) for tag in own.get(names, ())}
            if all(names in own for own in tags) and len(owners) == sum(len(own[names]) for own in tags):
                break
        else:
            self.is_complete = False
            return union

        name, alias = names

        def member_of(value: Any) -> Any:
            with contextlib.suppress(KeyError, TypeError):
                if type(value) is dict:
                    return labels[owners[value[alias if alias in value else name]]]
            return _ANY_MEMBER

        self._is_changed = True
        titles = [self._resolved(each)["cls"].__name__ for each in records]
        labels = titles if len({*titles, _ANY_MEMBER}) > len(titles) else range(len(titles))
        outer = {key: union.pop(key) for key in ("ref",) if key in union}
        members = {**dict(zip(labels, records, strict=True)), _ANY_MEMBER: union}
        return {"type": "tagged-union", "choices": members, "discriminator": member_of, **outer}

    def _tags(self, model: Any) -> dict[tuple[str, str], list[Any]]:
        """Return the values of each Literal field of a model, by its name and alias."""
        fields = self._resolved(model)["schema"].get("fields", {})
        schemas = {
            (name, alias): self._resolved(field["schema"])
            for name, field in fields.items()
            if isinstance(alias := field.get("validation_alias", name), str)
            and not self._resolved(model).get("custom_init")
        }
        return {name: each["expected"] for name, each in schemas.items() if each["type"] == "literal"}

    def _resolved(self, schema: Any) -> Any:
        """Return a schema without the references and wrappers that pass their input on unchanged."""
        while schema["type"] in (*_WRAPPERS, "definition-ref"):
            schema = schema.get("schema") or self._definitions[schema["schema_ref"]]
        return schema


def _is_pydantics(schema: Any) -> bool:
    function = schema["function"]["function"]
    return str(getattr(getattr(function, "func", function), "__module__", "")).startswith("pydantic.")
