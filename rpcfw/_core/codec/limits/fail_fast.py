"""Private copies of pydantic validators whose errors do not grow with the size of the input.

pydantic normally keeps an error for every invalid item, and tries every member of a union at every level of a recursive
value. The copies stop at the first invalid item of a collection, and select such members by their Literal field.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import sys
from collections.abc import Callable
from typing import Any

from rpcfw._core.codec.pydantic_types import first_path, member_schemas, nested_schemas

_COLLECTIONS = ("list", "tuple", "set", "frozenset", "dict")
_NOT_SCHEMAS = ("config", "metadata", "serialization", "default", "expected", "members")
_WRAPPERS = ("definitions", "default", "function-after")
_NOT_MAPS = ("none", "bool", "int", "float", "str", "bytes", "literal", "list", "tuple")
_ANY_MEMBER = "any"
_RECORDS = ("model-fields", "dataclass-args", "typed-dict", "named-tuple")
"""The types that have fields."""
_CHECKED = (*_COLLECTIONS, *_NOT_MAPS, *_RECORDS, "date", "time", "datetime", "timedelta", "uuid", "decimal")
"""The types that reject a `_Missing` without running the user's code."""
_PRESENT = "<present>"
_SMALL_JSON_BYTES = 16 * 1024
_MAX_COPIED_BYTES = 1 << 20
"""The amount of JSON text that errors may copy."""
_MAX_NESTED_RECORDS = 128
_MAX_WRAPPERS = 8
_MAX_NARROW_MEMBERS = 3
_NO_MEMBER = {
    "custom_error_type": "union",
    "custom_error_message": "Input should match a member of the union",
}
_MAX_RENAMED_ERRORS = 10_000


def fails_fast(model: Any) -> bool:
    """Return whether the copy of a model's validator limits the errors of all parts of the model."""
    try:
        return _Copy(model.__pydantic_validator__).is_complete
    except (RuntimeError, TypeError):  # pydantic cannot build the model yet
        return False


def copies_json(model: Any) -> bool:
    """Return whether `json_validator` cannot prevent that each missing field's error has a copy of the JSON object."""
    try:
        return not _Copy(model.__pydantic_validator__).is_possible
    except (RuntimeError, TypeError):  # pydantic cannot build the model yet
        return True


def python_validator(validator: Any) -> Callable[..., Any]:
    """Return a replacement for the `validate_python` method of a pydantic validator."""
    validate: Callable[..., Any] = _Copy(validator).build().validate_python
    return validate


def json_validator(validator: Any) -> Callable[[bytes], Any]:
    """Return a replacement for the `validate_json` method of a pydantic validator."""
    # In JSON mode, the error for each missing field has a copy of the whole object. So in large documents, a required
    # field gets a `_Missing` as its default, which fails with a small error.
    from pydantic_core import ValidationError

    small = _Copy(validator)
    validate_small = small.build().validate_json
    small_bytes = min(_SMALL_JSON_BYTES, _MAX_COPIED_BYTES // max(1, small.most_missing))
    # The error of each member of a union can have a copy too, so in still larger documents they become one error.
    detailed_bytes = _MAX_COPIED_BYTES // small.most_members if small.most_members else sys.maxsize
    small_bytes = min(small_bytes, detailed_bytes)
    large = functools.cache(lambda merges: _Copy(validator, is_large_json=True, merges_errors=merges).build())

    def validate(data: bytes) -> Any:
        if len(data) <= small_bytes:
            return validate_small(data)
        try:
            return large(len(data) > detailed_bytes).validate_json(data)
        except ValidationError as error:
            problems = error.errors(include_url=False) if error.error_count() <= _MAX_RENAMED_ERRORS else []
            if not any(type(each["input"]) is _Missing or _PRESENT in each["loc"] for each in problems):
                raise
            # Each member of a union reports the same missing field.
            renamed = {(each["loc"], str(each["type"])): each for each in map(_renamed, problems)}
            raise ValidationError.from_exception_data(error.title, [*renamed.values()]) from None

    return validate


@dataclasses.dataclass(eq=False)
class _Missing:
    """The default of a required field. `path` is the location at which pydantic would report the field."""

    name: str
    path: tuple[str | int, ...]

    def __repr__(self) -> str:
        return "nothing"


_Missing.__module__ = "builtins"  # otherwise, a model with `from_attributes` would accept an instance


def _presence(value: Any) -> str | None:
    return None if type(value) is _Missing else _PRESENT


def _renamed(problem: Any) -> Any:
    """Return the details from which pydantic recreates an error. A `_Missing` is reported as "Field required"."""
    from pydantic_core import PydanticCustomError

    value, loc = problem["input"], tuple(step for step in problem["loc"] if step != _PRESENT)
    if type(value) is _Missing:
        place = max((place for place, step in enumerate(loc) if step == value.name), default=len(loc))
        return {"type": "missing", "loc": (*loc[:place], *value.path), "input": value}
    return {"type": PydanticCustomError(problem["type"], problem["msg"]), "loc": loc, "input": value}


def _reported_path(name: str, field: Any, config: Any) -> tuple[str | int, ...]:
    """Return the location of a missing field within its record."""
    path = field.get("validation_alias", field.get("alias"))
    if not (path and config.get("loc_by_alias", True) and config.get("validate_by_alias", True)):
        return (name,)
    return tuple(first_path(path))


class _Copy:
    """A copy of a validator's core schema. The original schema and its classes are not modified.

    Attributes:
        is_possible: Whether the schema can be copied at all.
        is_complete: Whether the copy limits the errors of all parts of the schema.
        most_missing: The highest number of missing fields whose errors can have a copy of the same JSON value.
        most_members: The number of members of the widest union, or 0 if all unions are narrow.
    """

    def __init__(self, validator: Any, *, is_large_json: bool = False, merges_errors: bool = False) -> None:
        from pydantic_core import SchemaValidator

        self._validator, self._is_changed, self.is_possible = validator, False, False
        self._is_large_json, self.is_complete, self.most_missing = is_large_json, False, 0
        self._merges_errors, self.most_members = merges_errors, 0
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
            self.is_possible = self.is_complete = True
            self._schema = self._copied(schema, self._config or {})
            # It may be recursive.
            if any(part["type"] == "definition-ref" for part in nested_schemas(shared)):
                self.most_missing *= _MAX_NESTED_RECORDS

    def build(self) -> Any:
        """Return a validator for the copy, or the original validator if they would be the same."""
        from pydantic_core import SchemaValidator

        if not self._is_changed:
            return self._validator
        return SchemaValidator(self._schema, self._config, _use_prebuilt=False)

    def _copied(self, schema: Any, config: Any) -> Any:
        if type(schema) in (list, tuple):
            return type(schema)(self._copied(part, config) for part in schema)
        if not isinstance(schema, dict):
            return schema
        if not isinstance(kind := schema.get("type"), str):  # it maps names or tags to schemas
            return {key: self._copied(part, config) for key, part in schema.items()}
        if schema.get("custom_init") or (kind == "function-wrap" and not _is_pydantics(schema)):
            self.is_complete = False  # the first calls its own validator, and the second may need all errors
            return schema
        config = schema.get("config", config)
        copy = {
            key: part if key in _NOT_SCHEMAS else self._copied(part, config) for key, part in schema.items()
        }
        if kind in _COLLECTIONS:
            copy["fail_fast"] = self._is_changed = True
        elif kind in _RECORDS:
            fields = copy["fields"]
            for name, field in (
                fields.items() if isinstance(fields, dict) else ((f["name"], f) for f in fields)
            ):
                is_required = field.get("required", schema.get("total", True)) and field.get("init", True)
                if is_required and field["schema"]["type"] != "default":
                    self.most_missing += 1
                    if self._is_large_json:
                        self._fill(field, _Missing(name, _reported_path(name, field, config)))
        elif kind == "union" and len(copy["choices"]) > _MAX_NARROW_MEMBERS:
            self.most_members = max(self.most_members, len(copy["choices"]))
            if self._merges_errors and "custom_error_type" not in copy:
                copy, self._is_changed = copy | _NO_MEMBER, True
        return self._tagged(copy) if kind == "union" else copy

    def _fill(self, field: dict[str, Any], missing: _Missing) -> None:
        """Give a required field a default that fails validation."""
        schema, self._is_changed = field["schema"], True
        if not self._rejects_missing(schema):
            # Unlike a validator function, a discriminator passes the input on as JSON. It is slower than no check.
            schema = {"type": "tagged-union", "choices": {_PRESENT: schema}, "discriminator": _presence}
        field["schema"] = {"type": "default", "schema": schema, "default": missing, "validate_default": True}
        if field.get("type") == "typed-dict-field":
            field["required"] = False

    def _rejects_missing(self, schema: Any, depth: int = 0) -> bool:
        schema = self._resolved(schema)
        kind = schema["type"]
        if kind in ("nullable", "model", "dataclass") and not schema.get("custom_init"):
            parts = [schema["schema"]]
        elif kind == "union":
            parts = member_schemas(schema)
        elif kind == "tagged-union":
            return not callable(schema["discriminator"])
        elif kind == "enum":  # its `_missing_` method may accept any value
            return bool(schema["cls"]._missing_.__qualname__ == "Enum._missing_")
        else:
            return kind in _CHECKED
        return depth < _MAX_WRAPPERS and all(self._rejects_missing(part, depth + 1) for part in parts)

    def _tagged(self, union: dict[str, Any]) -> dict[str, Any]:
        """Return a union that tries only one member if several may be recursive, and the value has a tag."""
        choices = member_schemas(union)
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
        if self._is_large_json and not others and all(self._requires_text(each, name) for each in records):
            # A function would receive the rest of the document as Python objects, again at every level.
            by_tag = {tag: records[place] for tag, place in owners.items()}
            return {"type": "tagged-union", "choices": by_tag, "discriminator": [[alias], [name]], **outer}
        members = {**dict(zip(labels, records, strict=True)), _ANY_MEMBER: union}
        return {"type": "tagged-union", "choices": members, "discriminator": member_of, **outer}

    def _requires_text(self, model: Any, name: str) -> bool:
        """Return whether a Literal field of a model has only strings, and no default of its own."""
        schema = self._resolved(model)["schema"]["fields"][name]["schema"]
        is_required = schema["type"] != "default" or type(schema.get("default")) is _Missing
        return is_required and all(type(tag) is str for tag in self._resolved(schema)["expected"])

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
