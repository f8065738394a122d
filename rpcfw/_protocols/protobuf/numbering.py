"""Compares the protobuf numbers of two versions of a method, of which the client's has no lock file.

Such a client numbers fields and enum values in declaration order, so it only needs to list their names. A *numbering*
is that list as text, such as ``Ab3x:1,Zz_9:2;k2Lm,Qq0-;u7Tt``. Semicolons separate the types, and commas their entries.
An entry is the digest of a name, and the index of its own type if it has one. Type 0 lists the request, the response
and the declared errors. Types are matched by where they are used, because a class can be renamed.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Final, NamedTuple

from google.protobuf.descriptor import Descriptor, EnumDescriptor

from rpcfw._core.interface.versions.outline import digest
from rpcfw._core.text.method_names import snake_case
from rpcfw._protocols.protobuf import model_fields
from rpcfw._protocols.protobuf.method import ProtoMethod

_STREAM_ITEM: Final = "$item"
_Type = Descriptor | EnumDescriptor


class _Entry(NamedTuple):
    """A field or an enum value.

    Attributes:
        inner: The descriptor of the field's message or enum, unless another .proto file defines its numbers.
        may_be_renamed: Whether another name at this number can have the same meaning. That holds for enum values, and
            for the members of a union, which are named after their classes.
    """

    name: str
    number: int
    inner: _Type | None = None
    may_be_renamed: bool = True


def numbering_of(codec: ProtoMethod) -> str:
    """Return the numbering of a method that has no lock file. The outermost types come first."""
    indexes: dict[_Type, int] = {}
    types = [_roots(codec)]
    for entries in types:  # the list grows during the loop
        for entry in entries:
            if entry.inner is not None and entry.inner not in indexes:
                indexes[entry.inner] = len(types)
                types.append(_entries(codec, entry.inner))

    def format_entry(entry: _Entry) -> str:
        return digest(entry.name) if entry.inner is None else f"{digest(entry.name)}:{indexes[entry.inner]}"

    return ";".join(",".join(map(format_entry, entries)) for entries in types)


def digest_of_rest(numbering: str, listed: str) -> str:
    """Return the digest of a numbering from the type and entry at which another one, `listed`, is cut off."""
    *whole_types, cut_type = listed.split(";")
    rest = ";".join(numbering.split(";")[len(whole_types) :])
    listed_entries = cut_type.count(",") + 1
    return digest(rest.split(",", listed_entries)[-1])


def moved_entry(codec: ProtoMethod, numbering: str, *, is_locked: bool) -> str:
    """Return a field or an enum value that a client numbers differently, or an empty string. Raises ValueError.

    If the server has a lock file, a field can keep its number under a new name. Otherwise, it has been replaced.
    """
    types = [[*_parse(text)] for text in numbering.split(";")]
    entries_of = functools.cache(lambda own: {digest(each.name): each for each in _entries(codec, own)})
    roots = {digest(each.name): each.inner for each in _roots(codec)}
    pending = [(index, roots.get(key)) for key, index in types[0]]
    seen: set[tuple[int, _Type]] = set()
    for index, own in pending:  # the pairs of inner types are appended
        # A long numbering is cut off, so the client may not have listed the type.
        if own is None or not 0 < index < len(types) or (index, own) in seen:
            continue
        seen.add((index, own))
        by_name = entries_of(own)
        by_number = {each.number: each for each in by_name.values()}
        for number, (key, inner_index) in enumerate(types[index], 1):
            entry = by_name.get(key) or by_number.get(number)
            if entry is None:
                continue
            is_replaced = key not in by_name and not (is_locked or entry.may_be_renamed)
            if entry.number != number or is_replaced:
                return f"{own.name}.{entry.name}"
            pending.append((inner_index, entry.inner))
    return ""


def _parse(text: str) -> Iterator[tuple[str, int]]:
    for entry in filter(None, text.split(",")):
        key, _, index = entry.partition(":")
        yield key, int(index or 0)


def _roots(codec: ProtoMethod) -> list[_Entry]:
    method = codec.descriptor
    messages = {"request": method.input_type, "response": method.output_type}
    for error, name in codec.error_names.items():
        if error in codec.spec.raises:
            messages[error.__name__] = method.input_type.file.pool.FindMessageTypeByName(name)
    return [_Entry(name, 0, _if_own(codec, message)) for name, message in messages.items()]


def _entries(codec: ProtoMethod, owner: _Type) -> list[_Entry]:
    """Return the entries of a message or an enum, without those that rpcfw adds."""
    if isinstance(owner, EnumDescriptor):
        prefix = f"{snake_case(owner.name).upper()}_"
        return [_Entry(each.name.removeprefix(prefix), each.number) for each in owner.values if each.number]
    stream = codec.spec.stream_parameter if owner is codec.descriptor.input_type else None
    entries = []
    for field in owner.fields:
        if field.number >= model_fields.SET.number:
            continue
        name = _STREAM_ITEM if stream and field.name == stream.name else field.name
        is_in_union = field.containing_oneof is not None and field.containing_oneof.name == "kind"
        inner = _if_own(codec, field.message_type or field.enum_type)
        entries.append(_Entry(name, field.number, inner, may_be_renamed=is_in_union))
    return entries


def _if_own(codec: ProtoMethod, inner: _Type | None) -> _Type | None:
    """Return the descriptor of a type if it is in the file of the method's service, and None otherwise."""
    is_own = inner is not None and inner.file is codec.descriptor.containing_service.file
    return inner if is_own else None
