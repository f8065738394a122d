"""Lists the rules that pydantic and msgspec apply to a value, so that `rpcfw check` can compare them.

A rule is a name and a JSON-compatible value, such as ``("max_digits", 5)``. It comes from a model's configuration, a
class such as `HttpUrl`, or a *note*, which is an item of `Annotated` metadata. `versions.details` compares rules.

The "constraints" of a schema are a subset of its rules. That entry cannot grow, because released clients compare it.
"""

import contextlib
import enum
import functools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from rpcfw._core.custom_types.described import TEXT_LIKE
from rpcfw._core.hints.shape import if_loaded
from rpcfw._core.interface.constraints import SecondCheck, constraints_in
from rpcfw._core.interface.defaults import NotPlain, plain
from rpcfw._core.tree import (
    Choice,
    Foreign,
    Model,
    Node,
    PydanticClass,
    Reach,
    Record,
    Scalar,
    node_of,
    per_node,
)
from rpcfw._core.tree.classes import applies_to, config_of, decorators_of, pydantic_names
from rpcfw._core.tree.traits import foreign_kind, is_instance_of, is_secret, is_table

Rule = tuple[str, Any]

_LIMITS: Final = (
    *("gt", "ge", "lt", "le", "multiple_of", "max_digits", "decimal_places", "allow_inf_nan", "strict"),
    *("min_length", "max_length", "pattern", "ascii_only", "coerce_numbers_to_str"),
    *("tz", "now_op", "uuid_version", "path_type", "allowed_schemes", "host_required"),
)
CONVERSIONS: Final = (
    *("strip_whitespace", "to_lower", "to_upper", "union_mode", "regex_engine", "ser_json_inf_nan"),
    *("default_host", "default_port", "default_path", "preserve_empty_path"),
)
"""The options that change a value, or the way in which it is checked."""
ENCODINGS: Final = (
    *("encoder", "ser_json_bytes", "val_json_bytes"),
    *("ser_json_timedelta", "ser_json_temporal", "val_temporal_unit"),
)
"""The options on which a sender and a receiver must agree."""
RULE_NAMES: Final = (*_LIMITS, *CONVERSIONS, *ENCODINGS)

CONFIG_KINDS: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("str_min_length", "str_max_length", "coerce_numbers_to_str", "regex_engine"), ("str",)),
    **dict.fromkeys(("str_strip_whitespace", "str_to_lower", "str_to_upper"), ("str",)),
    **dict.fromkeys(("ser_json_bytes", "val_json_bytes"), ("bytes",)),
    **dict.fromkeys(("ser_json_temporal", "val_temporal_unit"), ("datetime", "date", "time", "timedelta")),
    "ser_json_timedelta": ("timedelta",),
    "allow_inf_nan": ("float", "decimal"),
    "ser_json_inf_nan": ("float",),
    "url_preserve_empty_path": ("str",),
}
"""The kinds of types to which each setting of a model applies. The setting "strict" applies to all."""
_DEFAULTS: Final[Mapping[str, object]] = {
    **dict.fromkeys(("strict", "ascii_only", "coerce_numbers_to_str", "host_required"), False),
    **dict.fromkeys(("strip_whitespace", "to_lower", "to_upper", "preserve_empty_path"), False),
    **dict.fromkeys(("ser_json_bytes", "val_json_bytes"), "utf8"),
    **dict.fromkeys(("ser_json_timedelta", "ser_json_temporal"), "iso8601"),
    "allow_inf_nan": True,
    "min_length": 0,
    "regex_engine": "rust-regex",
    "ser_json_inf_nan": "null",
    "union_mode": "smart",
    "val_temporal_unit": "infer",
}
"""The value with which an option has no effect."""
_PYDANTIC_PACKAGES: Final = frozenset({"pydantic", "annotated_types"})


def rules_of(node: Node, notes: Sequence[object], model: type | None) -> list[Rule]:
    """Return the rules of a type, without those of its items or fields. All of them apply to each value.

    Args:
        node: The type.
        notes: The metadata of the type and of the unions around it, innermost first.
        model: The pydantic class that has the type in a field, if any.
    """
    notes = [*_ungrouped(notes)]
    rules = [*_class_rules(node)]
    # In pydantic, an option replaces an earlier one with the same name, unless a validator is between them.
    options = _configured(node, model) | _class_options(node)
    if _kind_of(node) == "decimal" and (model or any(map(_is_for_pydantic, notes))):
        options.setdefault("allow_inf_nan", False)
    for note in notes:
        if isinstance(note, SecondCheck):
            rules += _second_rules(note)
        elif isinstance(note, if_loaded("msgspec", "Meta")):
            if model is None:  # pydantic ignores `Meta`
                rules += _options_of(note).items()
        elif _is_for_pydantic(note) and (own := _options_of(note)):
            options |= own
        elif rule := _function_rule(note):
            rules += [*options.items(), rule]
            options = {}
    if options.keys() >= {"max_digits", "decimal_places"}:  # together, they limit the digits before the point
        options["whole_digits"] = options["max_digits"] - options["decimal_places"]
    rules += options.items()
    return [(name, _plain(value)) for name, value in rules if value != _DEFAULTS.get(name)]


def members_of(node: Choice) -> list[tuple[str, Any]]:
    """Return the names and values of an enum's members and aliases, or of the members that a Literal lists."""
    if node.is_literal:
        return [
            (each.name, plain(each)) for each in node.arguments if isinstance(each, enum.Enum) and each.name
        ]
    return [(name, plain(each)) for name, each in node.cls.__members__.items()]


def field_functions(cls: type, name: str) -> tuple[object, ...]:
    """Return the validators and serializers that a class declares for a field. `rules_of` accepts them as notes."""
    found = decorators_of(cls)
    if found is None:
        return ()
    groups = (found.field_validators, found.validators, found.field_serializers)
    return tuple(each for group in groups for each in group.values() if applies_to(each, name))


def class_functions(cls: type) -> tuple[Any, ...]:
    """Return the validators and serializers of a whole class. `rules_of` accepts them as notes."""
    found = decorators_of(cls)
    if found is None:
        return ()
    groups = (found.model_validators, found.root_validators, found.model_serializers)
    return tuple(each for group in groups for each in group.values())


def function_name(function: object) -> str:
    """Return a name for a callable that stays the same if it moves to another module or class."""
    if isinstance(function, functools.partial):
        return function_name(function.func)
    if type(function) is if_loaded("annotated_types", "Not"):
        return f"not {function_name(vars(function)['func'])}"
    qualified = str(getattr(function, "__qualname__", type(function).__qualname__))
    # A nested function keeps the name of its factory, because its own name is often generic.
    return ".".join(part.rpartition(".")[2] for part in qualified.split(".<locals>."))


def _ungrouped(notes: Iterable[Any]) -> Iterator[object]:
    """Yield the notes, with groups such as `Field` and `Interval` replaced by their parts."""
    for note in notes:
        if isinstance(note, if_loaded("pydantic.fields", "FieldInfo")):
            yield from _ungrouped(note.metadata)
        elif _is_for_pydantic(note) and isinstance(note, if_loaded("annotated_types", "GroupedMetadata")):
            yield from _ungrouped(note)
        else:
            yield note


def _is_for_pydantic(note: object) -> bool:
    return any(base.__module__.partition(".")[0] in _PYDANTIC_PACKAGES for base in type(note).__mro__)


def _options_of(note: Any) -> dict[str, Any]:
    if isinstance(note, if_loaded("annotated_types", "Timezone")):
        return {"tz": note.tz is not None}
    return {name: value for name in RULE_NAMES if (value := getattr(note, name, None)) is not None}


def _function_rule(note: Any) -> Rule | None:
    """Return the rule of a note that has no options, or None if it does not affect values."""
    if isinstance(note, if_loaded("annotated_types", "Predicate")):
        return "predicate", note.func
    if isinstance(note, if_loaded("annotated_types", "Not")):
        return "predicate", note
    if is_instance_of(note, "Json", "ImportString"):
        return "encoder", note
    if is_instance_of(note, "SkipValidation"):
        return "skip_validation", True
    if _is_for_pydantic(note) and hasattr(note, "func"):
        return "function", note.func
    if hasattr(note, "__get_pydantic_core_schema__") and not is_instance_of(note, "Tag", "Discriminator"):
        return "function", function_name(note)
    return None


def _second_rules(check: SecondCheck) -> list[Rule]:
    """Return the rules that an implementation adds with a `SecondCheck`."""
    members = node_of(check.hint).members
    choices = [rules_of(each, (*each.notes, check.note), None) for each in members]
    if len(choices) == 1:
        return choices[0]
    # The "alternatives" of the schema already have the constraints of each member.
    known = {name for each in members for name in constraints_in(each.notes)}
    choices = [[rule for rule in rules if rule[0] not in known] for rules in choices]
    return [("any_of", choices)] if any(choices) else []


def _configured(node: Node, model: type | None) -> dict[str, Any]:
    """Return the options that a model's configuration sets for the type of a field."""
    if model is None or isinstance(node, PydanticClass):
        return {}
    config = config_of(model)
    parts: Iterable[Node] = [node]
    # A dataclass or a TypedDict inherits the configuration. Other models may share its definition, so the options of
    # its fields are recorded where it is used.
    if isinstance(node, Record):
        config = config_of(node.cls) or config
        parts = node.walk(Reach.OUTSIDE_MODELS)
    kinds = {*map(_kind_of, parts)}
    settings = ["strict", *(name for name, applicable in CONFIG_KINDS.items() if kinds & {*applicable})]
    return {
        re.sub("^(str|url)_", "", name): config[name] for name in settings if config.get(name) is not None
    }


def _kind_of(node: Node) -> str | None:
    if isinstance(node, Foreign) and node.wire:
        return _kind_of(node.wire)
    return node.kind if isinstance(node, Scalar) else foreign_kind(node.cls)


@per_node
def _class_options(node: Node) -> dict[str, Any]:
    """Return the options in the core schema of a class such as `HttpUrl` or `PastDate`."""
    options: dict[str, Any] = {}
    if not isinstance(node, Foreign) or is_secret(node):
        return options
    schema: Any = None
    with contextlib.suppress(Exception):  # a class's own hook can raise anything
        schema = if_loaded("pydantic", "TypeAdapter")(node.inner).core_schema
    while schema:
        options |= {name: schema[name] for name in RULE_NAMES if schema.get(name) is not None}
        if "tz_constraint" in schema:
            options["tz"] = schema["tz_constraint"] != "naive"
        if schema["type"] in ("url", "multi-host-url"):
            options["format"] = schema["type"]
        schema = schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema")
    if foreign_kind(node.cls) in ("str", "int"):
        # A subclass of one of pydantic's classes has the format of its base.
        options.setdefault("format", (*pydantic_names(node.cls), node.cls.__name__)[0])
    return options


def _class_rules(node: Node) -> Iterator[Rule]:
    """Yield the rules that follow from a type's class, and that no note replaces."""
    if isinstance(node, Record):
        yield from _record_rules(node)
    elif isinstance(node, Choice) and not node.is_literal:
        has_fallback = getattr(node.cls._missing_, "__module__", "") != "enum"
        if has_fallback or getattr(node.cls, "_boundary_", None) is enum.KEEP:
            yield "unknown_values", True
    elif is_secret(node):
        yield "secret", True
        if "SecretBytes" in pydantic_names(node.cls):
            yield "content", "bytes"
        for child in node.children:
            yield "content", _outline(child)


def _record_rules(node: Record) -> Iterator[Rule]:
    for each in class_functions(node.cls):
        yield "function", each.func
    for name in ("__post_init__", "model_post_init"):
        module = getattr(getattr(node.cls, name, None), "__module__", "pydantic.")
        if not module.startswith("pydantic."):
            yield "function", name
    if node.shape.closed and node.shape.layout == "map":
        yield "forbid_extra", True
    if isinstance(node, Model) and node.shape.allows_extra:
        yield "extra_fields", _outline(node.extra)
    if is_table(node):
        yield "skip_validation", True


def _outline(node: Node) -> list[object]:
    """Return the classes, values and rules in a type that schemas do not describe, such as that of a secret."""
    outline: list[object] = []
    for part in node.walk():
        if isinstance(part, Record):
            outline.append([field.name for field in part.fields])
        elif isinstance(part, Choice):
            outline.append(members_of(part) or part.values)
        else:
            outline.append(part.cls.__name__)
        # The rules of the part's class are left out, because they could contain this outline again.
        outline += rules_of(node_of(Any), part.notes, None)
    return outline


def _plain(value: Any) -> Any:
    """Return the value of a rule in a JSON-compatible form that is the same in every process."""
    if isinstance(value, re.Pattern):
        flags = value.flags & ~re.UNICODE
        return plain([value.pattern, flags] if flags else value.pattern)
    if callable(value):
        return function_name(value)
    try:
        return plain(value)
    except NotPlain:
        return str(value) if isinstance(value, TEXT_LIKE) else type(value).__name__
