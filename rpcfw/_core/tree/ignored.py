"""Rejects the exclusions, constraints, validators and serializers that would have no effect where they are.

pydantic only applies a class's decorated methods if it handles that class, and `Field(exclude=True)` only works on a
whole field. Anywhere else, an invalid value would reach a method, or a hidden value would reach a caller.
"""

from collections.abc import Callable, Iterator
from typing import Any

from rpcfw._core.hints import UnresolvedAnnotation
from rpcfw._core.hints.scope import late_metadata
from rpcfw._core.hints.shape import if_loaded
from rpcfw._core.tree.classes import config_of, decorated_methods, decorators_of
from rpcfw._core.tree.model_fields import fields_of_serializer_methods
from rpcfw._core.tree.nodes import Model, Node, PydanticClass, Reach, Record, TypedField
from rpcfw._core.tree.traits import has_extra_items, is_table, serializers_of, wire_types
from rpcfw._core.tree.unions import is_untagged

_META_CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
_TEXT_SETTINGS = ("str_min_length", "str_max_length", "str_strip_whitespace", "str_to_lower", "str_to_upper")


def check_exclusions(reply: Node) -> None:
    """Raise TypeError if a result or an error would contain a value that is declared as excluded."""
    for root in (reply, *wire_types(reply)):
        if not root.holds(_has_exclusion):
            continue
        for where, node in _parts(root, "the result", set(), _is_sent):
            if setting := _exclusion_of(node):
                owners = "a pydantic model"
                if setting == "exclude":
                    owners += ", a standard dataclass or a TypedDict"
                raise TypeError(
                    f"{where} would be sent, because Field({setting}=...) has no effect there; put it on a field of "
                    f"{owners}, outside of any union, collection or named alias, or remove it"
                )


def _has_exclusion(node: Node) -> bool:
    return _exclusion_of(node) != ""


def _exclusion_of(node: Node) -> str:
    """Return "exclude" or "exclude_if" if a type's own metadata sets that, or else an empty string."""
    infos = [note for note in node.notes if isinstance(note, _field_info())]
    settings = [info.exclude for info in infos if info.exclude is not None]
    if settings and settings[-1]:
        return "exclude"
    return "exclude_if" if any(info.exclude_if for info in infos) else ""


def _is_sent(owner: Record, field: TypedField) -> bool:
    return not field.is_excluded


def _parts(
    node: Node, where: str, seen: set[Node], enters: Callable[[Record, TypedField], bool]
) -> Iterator[tuple[str, Node]]:
    """Yield a type and those inside it, each with the name of its field. `enters` selects the fields to visit."""
    if node in seen:
        return
    seen.add(node)
    yield where, node
    if not isinstance(node, Record):
        for child in node.children:
            yield from _parts(child, where, seen, enters)
        return
    for field in node.fields:
        if enters(node, field):
            yield from _parts(field.node, f"{node.cls.__name__}.{field.attribute}", seen, enters)


def hidden_only_by_subclass(declared: Node, implemented: Node) -> str:
    """Return a field of a declared class that only the subclass in an implementation's type hides, or ""."""
    bases = [part for part in declared.walk(Reach.OUTSIDE_CLASSES) if isinstance(part, Record)]
    for own in implemented.walk(Reach.OUTSIDE_CLASSES):
        if not isinstance(own, Record) or any(own.cls is base.cls for base in bases):
            continue
        for base in bases:
            if base.cls in own.cls.__mro__:
                sent = {field.name for field in base.fields} - _hidden_fields(base)
                if names := sent & _hidden_fields(own):
                    return f"{own.cls.__name__}.{min(names)}"
    return ""


def _hidden_fields(node: Record) -> set[str]:
    """Return the fields of a class that are excluded, or that a serializer may mask."""
    try:
        hidden = {field.name for field in node.fields if field.is_excluded or serializers_of(field.node)}
    except UnresolvedAnnotation:  # an undeclared class may import its types only for type checkers
        return set()
    return hidden | fields_of_serializer_methods(node)


def lost_extra_items(declared: Node, reach: Reach) -> str:
    """Return the error message for a TypedDict with `extra_items` within some reach of a type, or an empty string."""
    for root in (declared, *wire_types(declared)):
        if root.holds(has_extra_items, reach):
            name = next(filter(has_extra_items, root.walk(reach))).cls.__name__
            return (
                f"the extra_items of {name} would be lost; "
                'use dict[str, ...], or a pydantic model with extra="allow"'
            )
    return ""


def check_methods(declared: Node, *, is_reply: bool) -> None:
    """Raise TypeError if a type has a class whose pydantic validators, serializers or settings would not apply."""
    for root in (declared, *wire_types(declared)):
        if not root.holds(_relies_on_pydantic):
            continue
        for node in filter(_relies_on_pydantic, _not_validated_by_pydantic(root)):
            _reject(node, _validation_of(node, is_reply=is_reply) + _serializers_of(node))
        for node in filter(_relies_on_pydantic, _only_validated_by_pydantic(root)):
            _reject(node, _serializers_of(node))


def _not_validated_by_pydantic(root: Node) -> Iterator[Node]:
    """Yield the parts of a type whose methods pydantic never reads, and those outside of any pydantic class."""
    yield from (node for node in root.walk() if not _is_known_to_pydantic(node))
    yield from root.walk(Reach.OUTSIDE_MODELS)


def _only_validated_by_pydantic(root: Node) -> Iterator[Node]:
    """Yield the parts inside pydantic dataclasses. Only a model lets pydantic serialize its parts too."""
    for owner in root.walk():
        if isinstance(owner, PydanticClass) and not isinstance(owner, Model):
            for child in owner.children:
                yield from child.walk(Reach.OUTSIDE_MODELS)


def check_constraints(argument: Node) -> None:
    """Raise TypeError if an argument has a `msgspec.Meta` constraint in a part that pydantic validates."""
    if not argument.holds(_msgspec_constraints):
        return
    for owner in argument.walk():
        if not (isinstance(owner, PydanticClass) or is_untagged(owner)):
            continue
        for where, node in _parts(owner, "a union", set(), _is_validated_by_pydantic):
            if constraints := _msgspec_constraints(node):
                raise TypeError(
                    f"Meta({constraints[0]}=...) would have no effect in {where}, because pydantic validates that; "
                    "use pydantic.Field or annotated_types instead"
                )


def check_late_metadata(argument: Node) -> None:
    """Raise TypeError if pydantic has read a plain class before its metadata was imported under `TYPE_CHECKING`."""
    if not argument.holds(_late_metadata):
        return
    for owner in (node for node in argument.walk() if isinstance(node, PydanticClass)):
        for node in filter(_late_metadata, owner.walk()):
            raise TypeError(
                f"pydantic ignores {_late_metadata(node)[0]!r} in {node.cls.__name__}; "
                "import it before the class is defined"
            )


def _late_metadata(node: Node) -> list[str]:
    if isinstance(node, PydanticClass) or not _is_known_to_pydantic(node):
        return []
    return [name for base in node.cls.__mro__ for name in late_metadata(base)]


def _is_validated_by_pydantic(owner: Record, field: TypedField) -> bool:
    return owner.class_kind != "struct"


def _msgspec_constraints(node: Node) -> list[str]:
    """Return the constraints that a type's own metadata only declares with `msgspec.Meta`."""
    metas = [note for note in node.notes if isinstance(note, if_loaded("msgspec", "Meta"))]
    if not metas:
        return []
    others = [note for note in node.notes if note not in metas]
    others += [part for note in others if isinstance(note, _field_info()) for part in note.metadata]
    return [name for name in _META_CONSTRAINTS if _sets(metas, name) and not _sets(others, name)]


def _sets(notes: list[object], name: str) -> bool:
    return any(getattr(note, name, None) is not None for note in notes)


def _field_info() -> Any:
    return if_loaded("pydantic.fields", "FieldInfo")


def check_tables(argument: Node) -> None:
    """Raise TypeError if an argument has a SQLModel table with a validator in the style of pydantic 1."""
    if not argument.holds(is_table):
        return
    for table in filter(is_table, argument.walk()):
        found = decorators_of(table.cls)
        before_roots = [name for name, each in found.root_validators.items() if each.info.mode == "before"]
        if names := [*found.validators, *before_roots]:
            raise TypeError(
                f"{table.cls.__name__}.{names[0]} would have no effect in a table; declare it with field_validator or "
                "model_validator"
            )


def _relies_on_pydantic(node: Node) -> bool:
    """Return whether a class has declarations that only apply if pydantic handles a class around it."""
    if not isinstance(node, Record):
        return False
    if isinstance(node, PydanticClass) and not issubclass(node.cls, BaseException):
        return False
    return bool(_validation_of(node) or _serializers_of(node))


def _is_known_to_pydantic(node: Node) -> bool:
    """Return whether pydantic reads the methods of a class that it finds inside one of its own."""
    return isinstance(node, Record) and node.class_kind in ("dataclass", "typed dict")


def _validation_of(node: Node, *, is_reply: bool = False) -> list[str]:
    """Return the validator methods of a class, and its settings that reject or change values."""
    if isinstance(node, PydanticClass):  # its constructor applies them
        return []
    found = [f"{node.cls.__name__}.{name}" for name in decorated_methods(node.cls, "Validator")]
    for name, value in config_of(node.cls).items():
        # A reply never has unknown keys, because the sender drops them.
        rejects_keys = (name, value) == ("extra", "forbid") and not is_reply
        if rejects_keys or (name in _TEXT_SETTINGS and value):
            found.append(f"the setting {name}={value!r} of {node.cls.__name__}")
    return found


def _serializers_of(node: Node) -> list[str]:
    return [f"{node.cls.__name__}.{name}" for name in decorated_methods(node.cls, "Serializer")]


def _reject(node: Node, declarations: list[str]) -> None:
    if not declarations:
        return
    if issubclass(node.cls, BaseException):
        fix = "put the validator or serializer in the field's Annotated metadata"
    elif isinstance(node, Record) and node.class_kind == "dataclass":
        fix = "decorate the class with pydantic.dataclasses.dataclass"
    else:
        fix = "use a pydantic.BaseModel"
    raise TypeError(
        f"{declarations[0]} would have no effect, because pydantic does not handle the class there; {fix}. "
        "If stored values may be invalid, remove it first, correct the values, and then add it back"
    )
