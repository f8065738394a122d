"""Hashes decoded arguments, with the same result for every protocol and process.

The digest shows whether an idempotency key is reused with other arguments. The bytes of a request cannot show that,
because a retry may use another protocol, order its maps differently, or reach a newer version of the server.

Each value is reduced to a "part". A scalar is its own part, a short list of scalars is `(None, items)`, and any other
container or object is `(hash of its label and the parts of its contents,)`. Fields that have their default value are
left out.

Stores keep these digests, so any change to them requires a new `FORMAT`.

The comparison ignores the names of classes. Two members of an untagged union therefore count as the same argument if
their data is the same, such as a `UUID` and its text.
"""

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
import itertools
import operator
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from hashlib import blake2b
from typing import Any, Final

import msgspec

from rpcfw._core.codec import plan_of
from rpcfw._core.custom_types import custom_of
from rpcfw._core.hints import arguments_of
from rpcfw._core.hints.shape import REQUIRED, class_kind_of, if_loaded, is_pydantic_dataclass, read_shape
from rpcfw._core.interface import MethodSpec
from rpcfw._core.references import AnyProxy
from rpcfw._core.text.logs import get_logger
from rpcfw._core.tree import Reference, node_of
from rpcfw._core.tree.classes import is_secret_class, is_sent_as_text
from rpcfw._core.tree.traits import holds_secrets

FORMAT: Final = b"\xc1rk\x01"
"""The start of a digest. Those of format 0 have no prefix, and the same total length of 16 bytes."""
_TIMES: Final = (datetime.datetime, datetime.date, datetime.time, datetime.timedelta)
_SCALARS: Final = frozenset({type(None), bool, int, str, bytes, bytearray, memoryview, uuid.UUID, *_TIMES})
_SET, _MAP, _LIST = "{}", "{:}", "[]"
_CONTAINERS: Final = (list, tuple, dict, set, frozenset)
_EXACT: Final = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX, traps=[])
"""A decimal context that never rounds."""
_MIN_ROWS = _MAX_COLUMNS = 32
"""A list with at least `_MIN_ROWS` similar items is hashed by column; see `_as_columns`."""
_NO_DEFAULT: Final = object()
"""Replaces a default that is missing or cannot be compared. It equals no value, so the field is always included."""
_pack = msgspec.msgpack.Encoder().encode


class _Column(tuple[Any, ...]):
    """The values of one field in a list of messages.

    A column is never passed to `_as_columns`. Cycles are detected by object ID, and each column is a new object, so
    rows that refer to each other would be split into columns forever.
    """

    __slots__ = ()


def given_arguments(method: MethodSpec, values: Iterable[Any]) -> dict[str, Any]:
    """Return the arguments by name, without defaults, so that a retry matches after a deploy has added a parameter."""
    pairs = zip(method.parameters, values, strict=False)
    # `_comparable` returns None for a value that it cannot compare, such as a non-empty list. The argument [1] would
    # then match the default [2], so the default's None becomes `_NO_DEFAULT`.
    given = {
        each.name: value
        for each, value in pairs
        if _comparable(value) != (_comparable(each.default) or _NO_DEFAULT)
    }
    return _with_ids(method, given)


def _with_ids(owner: Any, given: dict[str, Any]) -> dict[str, Any]:
    """Replace the objects that a validator has looked up with their serialized IDs; see `_lookups`."""
    for name, declared in _lookups(owner).items():
        with contextlib.suppress(Exception):  # without a serializer, the object's state is compared
            if not _comparable(given[name]):  # a scalar or an empty container is hashed as it is
                # Secrets must not be masked, or different ones would have the same digest.
                given[name] = plan_of(declared, reveal=True).encode(given[name])
    return given


def digest_of(
    arguments: tuple[Any, ...], identities: Mapping[int, bytes] | None = None, *, generated: bool = True
) -> bytes:
    """Return a hash of a call's arguments.

    Args:
        arguments: The values to hash.
        identities: The values to hash in place of remote objects, by `id()`.
        generated: Whether to include optional fields that a default factory like `uuid4` or a hook may fill in.
            Their values can differ between attempts. Replicated services pass False.
    """
    # This is one function because the loop runs for every value of every call with a key.
    # `seen` maps `id(value)` to (part, value), because validators can create cycles. Holding the value prevents the
    # reuse of its ID.
    seen: dict[int, tuple[Any, Any]] = {}
    # Each entry is an unfinished container: (container, label, its remaining contents, the parts so far).
    stack: list[tuple[Any, str, Iterator[Any], list[Any]]] = [(arguments, _LIST, iter(arguments), [])]
    while True:  # a message can be too deep for recursion
        parent, label, remaining, parts = stack[-1]
        for value in remaining:
            cls: Any = type(value)
            if cls in _SCALARS or (cls is float and value % 1 > 0):  # a fraction needs no normalizing
                parts.append(value)
            elif cls is float or cls is decimal.Decimal:
                parts.append(_number(value))
            elif (
                (cls is list or cls is tuple)
                and len(value) < _MIN_ROWS
                and _SCALARS.issuperset(map(type, value))
            ):
                parts.append((None, value))  # a shortcut for `is_flat` below
            elif identities and id(value) in identities:
                parts.append((identities[id(value)],))
            elif id(value) in seen:
                parts.append(seen[id(value)][0])
            else:
                seen[id(value)] = (b"",), value  # the part for a reference back to this unfinished container
                name, read = _reader(cls, generated)
                try:
                    contents = read(value)
                    is_long = name is _LIST and len(value) >= _MIN_ROWS and cls is not _Column
                    if is_long and not (identities and any(id(row) in identities for row in value)):
                        name, contents = _as_columns(value, generated) or (name, contents)
                except Exception:  # the other arguments are still compared
                    _warn_of_opaque(cls)
                    contents = ()
                stack.append((value, name, iter(contents), []))
                break
        else:
            # The container is complete. Hash it, ignoring the order of sets and maps, and add it to its parent.
            if label in (_SET, _MAP):
                entries = parts if label == _SET else _pairs(parts)
                parts = sorted(map(_encode, entries))
            digest = blake2b(_encode((label, parts)), digest_size=12).digest()
            stack.pop()
            if not stack:
                return FORMAT + digest
            # Only scalars have parts that are not tuples, so this detects a short list of scalars.
            is_flat = label is _LIST and len(parts) < _MIN_ROWS and tuple not in map(type, parts)
            part = (None, parts) if is_flat else (digest,)
            seen[id(parent)] = part, parent
            _, _, _, outer_parts = stack[-1]
            outer_parts.append(part)


def _as_columns(rows: Any, generated: bool) -> tuple[str, Iterable[Any]] | None:
    """Return a label and the columns for a list of similar items, which are much faster to hash than each item."""
    classes, first = set(map(type, rows)), rows[0]
    cls: Any = type(first)
    label, read = _reader(cls, generated)
    columns: Iterable[tuple[Any, tuple[Any, ...]]]
    if classes <= {list, tuple} and len(first) <= _MAX_COLUMNS and len(set(map(len, rows))) == 1:
        columns = ((at, _Column(map(operator.itemgetter(at), rows))) for at in range(len(first)))
    elif (
        classes == {dict}
        and set(map(type, first)) == {str}
        and all(row.keys() == first.keys() for row in rows)
    ):
        columns = ((key, _Column(map(operator.itemgetter(key), rows))) for key in sorted(first))
    elif len(classes) == 1 and isinstance(read, functools.partial):
        # The rows are dataclasses or structs, whose reader is `partial(_given_fields, defaults)`.
        defaults = read.args[0]
        fields = ((name, _Column([getattr(row, name, None) for row in rows])) for name in defaults)
        columns = (
            (name, column)
            for name, column in fields
            if any(_comparable(value) != defaults[name] for value in column)
        )
    elif len(classes) == 1 and class_kind_of(cls) == "model":
        # `read` returns a model's set fields and its extra fields, so there are always these two columns.
        columns = enumerate(zip(*map(read, rows), strict=True))
    else:
        return None
    return f"{len(rows)} {label}", columns


def _pairs(parts: Any) -> Iterable[tuple[Any, Any]]:
    return zip(parts[::2], parts[1::2], strict=True)


def _number(value: float | decimal.Decimal) -> Any:
    """Return one form for equal numbers. gRPC turns 1.0 in `Any` into 1, and a `Decimal` field can default to 0."""
    if isinstance(value, decimal.Decimal):
        value = value.normalize(_EXACT)
        # The limit of 40 digits keeps a value such as 1E+999999 from becoming a huge integer.
        if value.is_finite() and value.adjusted() < 40 and value == value.to_integral_value():
            return int(value)
        if decimal.Decimal(repr(float(value))) != value:
            return (str(value),)
        value = float(value)
    if value != value:  # NaN has many encodings
        return ()
    return int(value) if abs(value) < 2**64 and not value % 1 else value


def _comparable(value: Any) -> object:
    """Return a form to compare with a default, or None. The `__eq__` of other types may miss a difference, or raise."""
    cls: Any = type(value)
    if cls in _CONTAINERS:
        # An empty container is compared by its label, so that [] equals ().
        return None if value else _reader(cls, True)[0]
    if cls is float or cls is decimal.Decimal:
        return False, _number(value)
    # The first item distinguishes True from 1, which are otherwise equal.
    return (cls is bool, value) if cls in _SCALARS or isinstance(value, enum.Enum) else None


def _encode(parts: Any) -> bytes:
    try:
        return _pack(parts)
    except OverflowError, UnicodeError:  # msgpack has no integers above 64 bits, and no surrogates
        # Parts are never maps, so wrapping the substitute in one keeps it distinct from real values.
        return _pack({0: [*map(_encode, parts)] if isinstance(parts, list | tuple) else ascii(parts)})


@functools.lru_cache(maxsize=4096)
def _reader(cls: Any, generated: bool) -> tuple[str, Callable[[Any], Iterable[Any]]]:
    """Return a label for a class, and a function that returns the contents of an instance without its serializers."""
    name, class_kind = cls.__name__, class_kind_of(cls)
    if class_kind in ("dataclass", "struct", "model"):
        name = _tag(cls)
    custom: Any = next(filter(None, map(custom_of, cls.__mro__)), None)
    defaults = _defaults(cls, generated) if class_kind in ("dataclass", "struct") else {}
    filled = _filled_by_hooks(cls) if class_kind == "model" and not generated else frozenset[str]()
    # Each entry is (whether it applies, label, reader). The first one that applies is used.
    readers: list[tuple[object, str, Callable[[Any], Iterable[Any]]]] = [
        # A retry passes the same callback as a new reference, so proxies cannot be compared.
        (issubclass(cls, AnyProxy), "Ref", lambda _: ()),
        (issubclass(cls, if_loaded("numpy", "ndarray")), name, _array_contents),
        (
            custom and not issubclass(cls, str | bytes | int | float),
            name,
            lambda value: [custom.encode(value)],
        ),
        (class_kind == "model", name, lambda value: _set_fields(value, filled)),
        # A dataclass or struct with fields that a validator looks up. Collect its non-default fields in a dict, and
        # replace the looked-up objects with their IDs.
        (
            defaults and _lookups(cls),
            name,
            lambda value: [_with_ids(cls, dict(_pairs(_given_fields(defaults, value))))],
        ),
        (class_kind in ("dataclass", "struct"), name, functools.partial(_given_fields, defaults)),
        (issubclass(cls, enum.Enum), "enum", lambda value: [value.value]),
        (issubclass(cls, Mapping), _MAP, lambda value: itertools.chain.from_iterable(value.items())),
        (issubclass(cls, Set), _SET, iter),
        (issubclass(cls, list | tuple), _LIST, iter),
        (is_secret_class(cls), name, lambda value: [value.get_secret_value()]),
        (cls is re.Pattern, name, lambda value: [value.pattern, value.flags]),
        (is_sent_as_text(cls), name, lambda value: [str(value)]),
    ]
    return next(((label, read) for applies, label, read in readers if applies), (name, _pickled_state))


def _defaults(cls: Any, generated: bool) -> dict[str, Any]:
    """Return the default of each field to compare, in alphabetical order, without resolving the annotations."""
    if dataclasses.is_dataclass(cls):
        fields = [(each.name, *_default_of(cls, each)) for each in dataclasses.fields(cls)]
    else:
        # The defaults of a struct belong to its last fields, so pair them up from the end.
        pairs = itertools.zip_longest(
            cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], fillvalue=_NO_DEFAULT
        )
        fields = [
            (str(name), default, getattr(default, "factory", dataclasses.MISSING)) for name, default in pairs
        ]
    filled = () if generated else _filled_by_hooks(cls)
    defaults = {}
    for name, default, factory in sorted(fields):
        # A class such as `list` creates the same value each time, unlike a function such as `uuid4`.
        has_constant_factory = isinstance(factory, type) and not custom_of(factory)
        may_be_generated = not has_constant_factory and (callable(factory) or name in filled)
        if generated or not may_be_generated:
            value = factory() if callable(factory) and factory in _CONTAINERS else default
            defaults[name] = _comparable(value) or _NO_DEFAULT
    return defaults


def _default_of(cls: Any, field: dataclasses.Field[Any]) -> tuple[Any, Any]:
    """Return the default and the default factory of a dataclass's field, each of which may be `MISSING`."""
    if not is_pydantic_dataclass(cls):
        return field.default, field.default_factory
    info = cls.__pydantic_fields__[field.name]  # `field.default` may be a `pydantic.Field(...)`
    if info.default_factory:
        return dataclasses.MISSING, info.default_factory
    return dataclasses.MISSING if info.is_required() else info.default, dataclasses.MISSING


def _filled_by_hooks(cls: Any) -> Set[str]:
    """Return the fields whose default could be a placeholder, if a message class has a hook that can replace it."""
    validators = getattr(getattr(cls, "__pydantic_decorators__", None), "model_validators", None)
    # pydantic installs a post-init hook of its own for private attributes, which changes no fields.
    hook = (
        getattr(cls, "__pydantic_post_init__", None)
        and cls.model_post_init.__name__ != "init_private_attributes"
    )
    if not (validators or hook or hasattr(cls, "__post_init__")):
        return set()
    if class_kind_of(cls) == "model":
        defaults = {
            name: field.default for name, field in cls.model_fields.items() if not field.is_required()
        }
    elif dataclasses.is_dataclass(cls):
        defaults = {
            each.name: _default_of(cls, each)[0] if each.init else None for each in dataclasses.fields(cls)
        }
    else:
        defaults = dict(zip(cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], strict=False))
    return {name for name, default in defaults.items() if _may_be_placeholder(default)}


def _may_be_placeholder(default: Any) -> bool:
    """Return whether a default looks like "not set yet", as None, 0, -1 and the empty string do."""
    if default is msgspec.UNSET:
        return True
    if default is dataclasses.MISSING or isinstance(default, bool | enum.Enum):
        return False
    if isinstance(default, int | float):
        return default <= 0
    if isinstance(default, str):
        return not default
    return True


def _given_fields(defaults: dict[str, Any], message: Any) -> Iterable[Any]:
    """Return the names and values, alternating, of the fields that differ from their defaults."""
    parts: list[Any] = []
    for name, default in defaults.items():
        value = getattr(message, name, None)
        if default is _NO_DEFAULT or _comparable(value) != default:
            parts += name, value
    return parts


def _tag(cls: Any) -> str:
    """Return the values that identify a message class in a union. Unlike its name, they survive a refactoring."""
    try:
        shape = read_shape(cls)
    except Exception:  # an annotation uses a local name
        return str(cls.__qualname__)
    # Fields such as `kind: Literal["cat"] = "cat"` are omitted as defaults elsewhere. `__value__` unwraps a type alias.
    literals = {
        each.attribute: each.default
        for each in shape.fields
        if each.default is not REQUIRED and "Literal[" in repr(getattr(each.type, "__value__", each.type))
    }
    return digest_of((shape.tag, literals)).hex()


def _array_contents(array: Any) -> Iterable[Any]:
    return array.dtype.str, array.shape, array.tolist() if array.dtype.hasobject else array.tobytes()


def _set_fields(model: Any, skipped: Set[str]) -> Iterable[Any]:
    """Return the explicitly set fields of a pydantic model, and its extra fields."""
    given = model.__pydantic_fields_set__ - skipped
    fields = {name: value for name, value in vars(model).items() if name in given}
    if lookups := _lookups(model.__class__):
        with contextlib.suppress(Exception):  # without a serializer, the object's state is compared
            names = {name for name in lookups.keys() & given if not _comparable(fields[name])}
            fields |= model.model_dump(include=names, by_alias=False, warnings=False)
    return fields, model.__pydantic_extra__


@functools.lru_cache(maxsize=4096)
def _lookups(owner: Any) -> dict[str, Any]:
    """Return the types of a method's parameters or a message's fields whose objects a validator may look up by an ID.

    Such an object can change between attempts, so only its serializer identifies it. Digests are stored, so the
    rules below read the annotations as they are written, and must not change.
    """

    def is_lookup(declared: Any, from_validator: bool = False, *aliases: Any) -> bool:
        """Return whether a type holds such objects. `aliases` has the type aliases that enclose it."""
        if hasattr(declared, "__value__"):  # a type alias, which can be recursive
            return declared not in aliases and is_lookup(
                declared.__value__, from_validator, *aliases, declared
            )
        if parts := arguments_of(declared):
            hooks = {type(part).__name__ for part in parts}
            has_id = "PlainSerializer" in hooks and not hooks.isdisjoint(("BeforeValidator", "WrapValidator"))
            from_validator = from_validator or has_id or "PlainValidator" in hooks
            return any(is_lookup(part, from_validator, *aliases) for part in parts)
        if not isinstance(declared, type) or declared in (Any, object, *_SCALARS):
            return False
        if class_kind_of(declared) in ("dataclass", "struct", "model"):
            # A message that a validator creates is hashed through its serializer. A message with secrets, such as a
            # `SecretStr` field, is hashed by its fields instead, so different secrets give different digests even if
            # the serializer masks them.
            return from_validator and not holds_secrets(node_of(declared))
        # A class without `__eq__` that `_reader` does not recognize, such as an ORM row, is assumed to be looked up.
        has_equality = any("__eq__" in vars(base) for base in declared.__mro__[:-1])
        return not has_equality and _reader(declared, True)[1] is _pickled_state

    def is_id(declared: Any) -> bool:
        """Return whether a type is declared as an ID, which a validator replaces and a serializer restores."""
        first, *notes = arguments_of(declared) or (None,)
        return first in (int, str, uuid.UUID) and {"AfterValidator", "PlainSerializer"} <= {
            type(note).__name__ for note in notes
        }

    types: dict[str, Any] = {}
    if isinstance(owner, MethodSpec):
        types = {each.name: each.type for each in owner.parameters}
    elif class_kind_of(owner) != "model":
        with contextlib.suppress(Exception):  # an annotation may use a local name, which cannot be resolved
            types = {each.attribute: each.type for each in read_shape(owner).fields}
    else:
        types = {name: field.rebuild_annotation() for name, field in owner.model_fields.items()}
    return {
        name: each
        for name, each in types.items()
        if (is_id(each) or is_lookup(each)) and not node_of(each).holds(Reference)
    }


def _pickled_state(value: Any) -> Iterable[Any]:
    """Return what `copy` would read from an object that a validator has created."""
    if hasattr(value, "__qualname__"):  # a class or a function
        if "<" in value.__qualname__:  # several lambdas or closures can have this name
            _warn_of_opaque(value.__class__)
        return [getattr(value, "__module__", ""), value.__qualname__]
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):  # the name of a global object
        return reduced
    arguments_and_state = reduced[1:3]
    list_and_dict_items = [list(each or ()) for each in reduced[3:5]]
    return [*arguments_and_state, *list_and_dict_items]


@functools.lru_cache(maxsize=4096)
def _warn_of_opaque(cls: type) -> None:
    get_logger("rpcfw").warning(
        "IdempotencyCache cannot compare the %s objects in arguments; define __reduce__, or use rpcfw.register_type",
        cls.__qualname__,
    )
