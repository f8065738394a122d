"""Creates and caches the `Projection` for each kind of type: collections, unions, classes and custom types."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter, itemgetter
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec

from rpcfw._core.codec.array_data import pack_array
from rpcfw._core.codec.built_ins import items_of
from rpcfw._core.codec.instances import given_fields, instance_maker, narrowing, secret_maker
from rpcfw._core.codec.json_text import unset_remover
from rpcfw._core.codec.models import (
    dump,
    encode_revealing,
    extra_type,
    mode_of_encoded,
    packer_of,
    written_fields,
)
from rpcfw._core.codec.problems import PlacedError, mismatch
from rpcfw._core.codec.projection.projection import (
    Everything,
    Part,
    Predicate,
    Projection,
    Purpose,
    always_false,
    fields_predicate,
    reduced,
)
from rpcfw._core.codec.projection.stored import (
    fill_datetime,
    holds_serialized_models,
    is_input,
    may_need_serializer,
    restorable,
    restorable_model,
    serialized_fields,
)
from rpcfw._core.codec.pydantic_types import (
    adapter_of,
    holds_classes,
    holds_encoded,
    holds_secrets,
    is_datetime,
    is_encoded,
    is_secret,
    nested_types,
    serializers_of,
    takes_input,
)
from rpcfw._core.codec.serializers import serializer_of
from rpcfw._core.codec.structure import LISTS, SCALARS, bare, is_native, is_union, shape_of, unqualified
from rpcfw._core.codec.unions import Selector, joins_dataclasses, tag_names
from rpcfw._core.codec.unset import with_marks
from rpcfw._core.custom_types import ArrayType, Conversion, custom_of
from rpcfw._core.custom_types.classes import unwrapped
from rpcfw._core.hints import MAPS, rebuilt
from rpcfw._core.hints.shape import sort_of
from rpcfw._core.references import is_reference

Make = Callable[[Any, Purpose], Projection]
"""A function that returns the `Projection` for a type. For a recursive type, the result may be incomplete."""

_known: dict[Any, Projection] = {}
_MAX_CACHED = 4096


def projection_of(declared: Any, purpose: Purpose = Purpose.SEND) -> Projection:
    """Return the cached `Projection` for a type, which removes undeclared fields from outgoing values."""
    maker = _Maker()
    made = maker.of(declared, purpose)
    if len(_known) + len(maker.made) > _MAX_CACHED:
        _known.clear()
    _known.update(maker.made)
    return made


class _Maker:
    """Builds the `Projection` objects for a type and its nested types, before they are added to the shared cache."""

    def __init__(self) -> None:
        self.made: dict[Any, Projection] = {}

    def of(self, declared: Any, purpose: Purpose) -> Projection:
        """Return the `Projection` for a type, creating it if necessary.

        For a recursive type, the returned object may not be fully initialized yet.
        """
        declared = unqualified(declared)
        if is_encoded(declared):
            serializer = adapter_of(_without_json_serializers(declared)).serializer
            write = functools.partial(dump, serializer, mode=mode_of_encoded(declared))
            omit = unset_remover(declared)
            return _encoded(narrowing(declared, lambda value: omit(value, write(value))))
        if takes_input(declared):
            purpose = purpose.as_input()
        if serializers_of(declared, is_json=False):
            if purpose is Purpose.SEND:
                return _encoded(serializer_of(declared, _writer))
            if may_need_serializer(declared):
                return _encoded(restorable(declared, self.of(bare(declared), purpose)))
        elif purpose is not Purpose.SEND and serializers_of(declared) and holds_secrets(declared):
            plain = self.of(bare(declared), purpose)  # the serializer for JSON needs the real value
            return _encoded(lambda value: msgspec.Raw(encode_revealing(reduced(plain, value))))
        declared = bare(declared)
        try:
            known = _known.get((declared, purpose)) or self.made.get((declared, purpose))
        except TypeError:  # not hashable, because the metadata of an Annotated may be any object
            return _fill(Projection(), declared, self.of, purpose)
        if known is None:
            known = self.made[declared, purpose] = Projection()
            _fill(known, declared, self.of, purpose)
        return known


def _without_json_serializers(declared: Any) -> Any:
    """Remove the serializers for JSON from a type. In pydantic, they disable its earlier serializers in all modes."""
    if is_union(declared):
        return rebuilt(declared, tuple(map(_without_json_serializers, get_args(declared))))
    inner, notes = unwrapped(declared)
    kept = [note for note in notes if not getattr(note, "when_used", "").startswith("json")]
    return declared if len(kept) == len(notes) else Annotated[(inner, *kept)] if kept else inner


def _writer(declared: Any) -> Callable[[Any], Any]:
    """Return a function that reduces a value of a type. An instance of a class always becomes its fields."""
    part = projection_of(declared)
    return part.reduce if sort_of(get_origin(declared) or declared) else functools.partial(reduced, part)


def _encoded(reduce: Callable[[Any], Any]) -> Projection:
    made = Projection()
    made.is_encoded, made.reduce = True, reduce
    return made


def _fill_custom(made: Projection, custom: Conversion, of: Make, purpose: Purpose) -> None:
    made.is_encoded = True
    made.predicates[custom.cls] = always_false
    wire = of(custom.wire_type, purpose)

    def reduce(value: Any) -> Any:
        try:
            if isinstance(custom, ArrayType):
                return pack_array(custom, value)
            converted = custom.encode(value)
        except ValueError as error:
            raise PlacedError(str(error)) from error
        return reduced(wire, converted)

    made.reduce = reduce


def _fill(made: Projection, declared: Any, of: Make, purpose: Purpose) -> Projection:
    target, arguments = get_origin(declared) or declared, get_args(declared)
    if target in (Any, object):
        made.predicates = Everything()
    elif is_datetime(target) and purpose is Purpose.STORE:
        fill_datetime(made)
    elif target in SCALARS:
        made.predicates.update(dict.fromkeys(SCALARS[target]))
    elif target is Literal:
        made.predicates.update(dict.fromkeys(map(type, arguments)))
    elif custom := custom_of(declared):
        _fill_custom(made, custom, of, purpose)
    elif is_secret(target):
        made.is_encoded, made.predicates[target], made.reduce = True, None, secret_maker(target)
    elif is_union(declared):
        _fill_union(made, declared, of, purpose)
    elif target is tuple and arguments and Ellipsis not in arguments:
        _fill_tuple(made, arguments, of, purpose)
    elif target is tuple or target in LISTS:
        _fill_array(made, arguments, of, purpose)
    elif target in MAPS:
        _fill_map(made, arguments, of, purpose)
    elif sort_of(target):
        _fill_class(made, declared, of, purpose)
    elif is_reference(target):
        made.reduce = target.encode
    elif isinstance(target, type):
        made.predicates[target] = None
    return made


def _fill_array(made: Projection, arguments: tuple[Any, ...], of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to strip undeclared fields from the items of a list, set or variable-length tuple."""
    predicate: Predicate | None = None
    made.reduce = _items_of
    if arguments and purpose.may_change(arguments[0]):
        item = of(arguments[0], purpose)
        predicate, made.items = _items_predicate(item), item.only
        made.reduce = lambda value: [
            reduced(item, part, f"[{place}]") for place, part in enumerate(_items_of(value))
        ]
    made.predicates.update(dict.fromkeys((list, tuple, set, frozenset), predicate))


def _items_predicate(item: Projection) -> Predicate:
    """Return a function that checks whether all items of a collection can be encoded without removing any fields."""
    # If the declared item type is one class with no nested objects, only the class of each item is checked.
    predicates, only = item.predicates, item.only

    def all_have_class(items: Iterable[Any]) -> bool:
        for part in items:  # noqa: SIM110  # a generator would take twice as long, for each call
            if type(part) is not only:
                return False
        return True

    def predicate(items: Iterable[Any]) -> bool:
        for part in items:
            inner = predicates.get(type(part), always_false)
            if inner is not None and not inner(part):
                return False
        return True

    return predicate if only is None else all_have_class


def _fill_tuple(made: Projection, arguments: tuple[Any, ...], of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to strip undeclared fields from each element of a fixed-length tuple."""
    parts = [(place, of(part, purpose)) for place, part in enumerate(arguments) if purpose.may_change(part)]

    def reduce(value: Any) -> Any:
        items = list(_items_of(value))
        if len(items) != len(arguments):
            raise mismatch(f"{len(arguments)} values", value)
        for place, part in parts:
            items[place] = reduced(part, items[place], f"[{place}]")
        return items

    made.reduce = reduce
    predicate = fields_predicate([(itemgetter(place), part) for place, part in parts]) if parts else None
    made.predicates.update(dict.fromkeys((tuple, list), predicate))


def _fill_map(made: Projection, arguments: tuple[Any, ...], of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to strip undeclared fields from the entries of a dict."""
    predicate: Predicate | None = None
    made.reduce = _map_of
    if arguments and purpose.may_change(arguments[1]):
        part = of(arguments[1], purpose)
        items_pass = _items_predicate(part)
        predicate = lambda value: items_pass(value.values())  # noqa: E731  # a def would redefine `predicate`
        made.reduce = lambda value: {
            key: reduced(part, inner, f"[{key!r}]") for key, inner in _map_of(value).items()
        }
    # The keys may have a serializer, or a UTC offset that must be stored.
    if arguments and (
        holds_encoded(arguments[0]) or (purpose is Purpose.STORE and is_datetime(bare(arguments[0])))
    ):
        keys, reduce_values, predicate = of(arguments[0], purpose), made.reduce, always_false
        made.reduce = lambda value: {reduced(keys, key): part for key, part in reduce_values(value).items()}
    made.predicates[dict] = predicate


def _items_of(value: Any) -> Iterable[Any]:
    items = items_of(value)
    if items is None:
        raise mismatch("a list", value)
    return items


def _map_of(value: Any) -> Mapping[Any, Any]:
    if not isinstance(value, Mapping):
        raise mismatch("a dict", value)
    return value


def _fill_union(made: Projection, declared: Any, of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to find the union member that matches a value, and to send only that member's fields."""
    selector = Selector(declared)
    # a datetime that is stored as text could match another member
    other = purpose.as_input() if len(selector.members) > 1 else purpose
    members = [of(each, purpose if holds_classes(each) else other) for each in selector.members]
    if any(member.is_open for member in members):  # such as Any | None
        made.predicates = Everything()
        return
    if selector.is_nullable:
        made.predicates[type(None)] = None
    for member in members:
        made.predicates |= member.predicates
    for inner in map(bare, selector.members if joins_dataclasses(declared) else ()):
        cls = get_origin(inner) or inner
        if sort_of(cls) == "dataclass" and cls.__dictoffset__ and (tags := tag_names(inner)):
            made.predicates[cls] = _stores(tags, made.predicates[cls])
    made.is_encoded = any(member.is_encoded for member in members)

    def reduce(value: Any) -> Any:
        place = selector.select(value)
        if place is None:
            if sort_of(type(value)) or isinstance(value, dict | list | tuple):
                raise mismatch("one of the types in the union", value)
            return value
        member = members[place]
        return member.reduce(value) if sort_of(type(value)) else reduced(member, value)

    made.reduce = reduce


def _stores(tags: set[str], inner: Predicate | None) -> Predicate:
    """Return a check that a dataclass instance stores its tags, because msgspec omits a field's class-level default."""
    return lambda value: tags <= value.__dict__.keys() and (inner is None or inner(value))


def _fill_class(made: Projection, declared: Any, of: Make, purpose: Purpose) -> None:
    """Set up a `Projection` to send only the fields that a dataclass, pydantic model or similar class declares."""
    if purpose is not Purpose.STORE or sort_of(declared) != "model" or not serialized_fields(declared):
        _fill_fields(made, declared, of, purpose, frozenset())
    else:
        made.predicates[declared] = always_false
        made.reduce = restorable_model(
            declared, lambda names: _fill_fields(Projection(), declared, of, purpose, names).reduce
        )


def _fill_fields(
    made: Projection, declared: Any, of: Make, purpose: Purpose, skipped: frozenset[str]
) -> Projection:
    # The type checks are registered before the fields are processed, because a field may refer to the class itself.
    cls, shape = get_origin(declared) or declared, shape_of(declared)
    is_model = shape.sort == "model"
    written = frozenset(written_fields(cls) if is_model else ()) - skipped
    purposes = {
        field.name: purpose.as_input()
        if is_model
        and is_input(cls, field.name)
        and not (field.name in skipped and holds_serialized_models(field.type))
        else purpose
        for field in shape.fields
    }
    # pydantic encodes these fields, and they must not be encoded twice
    encoded = {
        field.name
        for field in shape.fields
        if field.name in written and holds_encoded(field.type) and not holds_classes(field.type)
    }
    deep = [
        field
        for field in shape.fields
        if purposes[field.name].may_change(field.type, in_model=is_model) and field.name not in encoded
    ]
    parts: list[Part] = []
    has_extra = is_model and _projects_extra(extra_type(cls), purpose)
    needs_defaults = (
        purpose is not Purpose.SEND and shape.sort == "struct" and cls.__struct_config__.omit_defaults
    )
    if shape.sort == "typed dict":
        made.predicates[dict] = _entries_predicate(frozenset(field.name for field in shape.fields), parts)
    elif skipped or has_extra or needs_defaults:  # the encoder would run the serializers, or omit fields
        made.predicates[cls] = always_false
    else:
        made.predicates[cls] = fields_predicate(parts) if deep else None
    record = _Record(declared, written, skipped)
    made.reduce = record.reduce
    record.extra = of(extra_type(cls), purpose) if has_extra else None
    for field in deep:
        part = of(field.type, purposes[field.name])
        if field.name in written and holds_classes(field.type):
            record.needs_instances = True  # pydantic serializes the classes in this field
        else:
            record.parts[field.name] = part
        get = itemgetter(field.name) if shape.sort == "typed dict" else attrgetter(field.attribute)
        parts.append((get, part))
    has_rows = (
        len(parts) == 1
        and shape.sort in ("dataclass", "struct", "model")
        and not (skipped or has_extra or needs_defaults)
    )
    if has_rows and parts[0][1].items is not None:
        made.rows = parts[0][0], parts[0][1].items
    return made


def _projects_extra(declared: Any, purpose: Purpose) -> bool:
    """Return whether extra fields need a projection, and hold no class that only pydantic can write."""
    parts = map(bare, nested_types(declared, ()))
    return purpose.may_change(declared, in_model=True) and all(
        sort_of(part) == "model"
        or (not sort_of(get_origin(part) or part) and (get_args(part) or is_native(part)))
        for part in parts
        if part is not Ellipsis
    )


def _entries_predicate(names: frozenset[str], parts: Sequence[Part]) -> Predicate:
    fields_pass = fields_predicate(parts)

    def predicate(value: dict[str, Any]) -> bool:
        return value.keys() <= names and fields_pass(value)

    return predicate


class _Record:
    """Extracts the fields of the declared message class from an object."""

    __slots__ = ("_cls", "_declared", "_shape", "_skipped", "_written", "extra", "needs_instances", "parts")

    def __init__(self, declared: Any, written: frozenset[str], skipped: frozenset[str]) -> None:
        self._declared = declared
        self._cls = get_origin(declared) or declared
        self._shape = shape_of(declared)
        self._written = written
        self._skipped = skipped
        self.extra: Projection | None = None
        self.needs_instances = False
        self.parts: dict[str, Projection] = {}

    def reduce(self, value: Any) -> Any:
        """Return the declared fields as a dict, or as a list if the class is sent as an array."""
        shape = self._shape
        if shape.sort == "typed dict":
            given = given_fields(self._declared, value)
        else:
            if not isinstance(value, self._cls) or self.needs_instances:
                value = instance_maker(self._declared)(value)
            if shape.sort == "model":
                return self._reduce_model(value)
            given = {}
            for field in shape.fields:
                part = getattr(value, field.attribute, msgspec.UNSET)
                if part is not msgspec.UNSET or shape.layout == "array":  # it has a value at every position
                    given[field.name] = part
        for name, inner in self.parts.items():
            if given.get(name, msgspec.UNSET) is not msgspec.UNSET:
                given[name] = reduced(inner, given[name], f".{name}")
        if shape.tag:
            given = {shape.tag[0]: shape.tag[1], **given}
        return [*given.values()] if shape.layout == "array" else given

    def _reduce_model(self, value: Any) -> Any:
        """Serialize a pydantic model, and strip undeclared fields from the objects nested in it."""
        packed = packer_of(self._cls, self._skipped, writes_extra=self.extra is None)(value)
        if self._cls.__pydantic_decorators__.model_serializers and not self._skipped:
            return packed if self._shape.is_wrapper else with_marks(value, packed)
        given = {"root": packed} if self._shape.is_wrapper else dict(packed)
        for name, part in self.parts.items():
            try:
                if name in given:
                    given[name] = reduced(part, given[name], "" if self._shape.is_wrapper else f".{name}")
            except PlacedError:
                if name not in self._written:  # a serializer may return another type
                    raise
        if self.extra:
            for name, extra in (value.__pydantic_extra__ or {}).items():
                given[name] = reduced(self.extra, extra, f".{name}")
        return given["root"] if self._shape.is_wrapper else with_marks(value, given)
