"""Compares the protobuf messages of two versions of a method, of which the client's has no lock file.

Such a client numbers fields and enum values in declaration order, so it only needs to list their names. A *numbering*
is that list as text, such as ``Ab3x:1,Zz_9:2;k2Lm,Qq0-;u7Tt``. Semicolons separate the types, and commas their entries.
An entry is the digest of a name, and the index of its own type if it has one. Type 0 lists the request, the response
and the declared errors. Types are matched by where they are used, because a class can be renamed.

Each entry also has a *code*: a letter for its protobuf type, in upper case if the field is required, and after ``*`` if
it is repeated. protobuf would read a field of another type, or a missing one, as zero.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor

from rpcfw._core.interface.versions.outline import digest
from rpcfw._core.text.method_names import snake_case
from rpcfw._protocols.protobuf import model_fields
from rpcfw._protocols.protobuf.descriptors import is_locked, required_fields
from rpcfw._protocols.protobuf.method import ProtoMethod

_STREAM_ITEM: Final = "$item"
_ENTRY: Final = re.compile(r"[^,;]+")
_CODE: Final = re.compile(r"\*?[A-Za-z]")
_LETTERS: Final[dict[int | str, str]] = {
    FieldDescriptor.TYPE_BOOL: "b",
    FieldDescriptor.TYPE_INT64: "i",
    FieldDescriptor.TYPE_DOUBLE: "f",
    FieldDescriptor.TYPE_STRING: "s",
    FieldDescriptor.TYPE_BYTES: "y",
    FieldDescriptor.TYPE_ENUM: "e",
    "google.protobuf.Timestamp": "t",
    "google.protobuf.Duration": "d",
    "google.protobuf.Value": "v",
}
"""The letter for a field's type. Other messages have "m"."""
_MOVED: Final = (
    "the client and the server do not agree on the protobuf number of {}; create a lock file from the older version "
    "with `rpcfw gen MODULE --lang proto -o protos`, and update it in the newer one"
)
_RETYPED: Final = (
    "the client and the server do not agree on the type of {}; keep its type, and add a field or a parameter with a "
    "default for the new one. The type of a collection also changes if it allows None, or has a nonempty default"
)
_MISSING: Final = "the {} requires {}, which the {} lacks; give it a default until both have it"
_UNLISTED: Final = "a field after about the first 250"
_Type = Descriptor | EnumDescriptor


class _Entry(NamedTuple):
    """A field or an enum value.

    Attributes:
        label: The name for error messages, such as ``Order.price``.
        inner: The descriptor of the field's message or enum, unless another .proto file defines its numbers.
        may_be_renamed: Whether another name at this number can have the same meaning. That holds for enum values, and
            for the members of a union, which are named after their classes.
    """

    name: str
    number: int
    code: str
    label: str
    inner: _Type | None = None
    may_be_renamed: bool = True


class _Listed(NamedTuple):
    """An entry of a client's numbering. `code` is empty if the client does not send codes."""

    key: str
    inner_index: int
    code: str


class Numbering(NamedTuple):
    """The numbering of a method, and the codes of its entries with the same separators."""

    names: str
    codes: str

    def cut(self, listed: str) -> Numbering:
        """Return the parts of a header, given the start of `names` that fits. The rest is sent as a digest."""
        codes = "".join(_CODE.findall(self.codes)[: len(_ENTRY.findall(listed))])
        if listed == self.names:
            return Numbering(listed, codes)
        rest = self.digests_after(listed)
        return Numbering(f"{listed}+{rest.names}", f"{codes}+{rest.codes}")

    def digests_after(self, listed: str) -> Numbering:
        """Return the digests from the type and entry at which a numbering, perhaps of another version, is cut off."""
        # The codes lose their case, because a field may gain or lose its default.
        return Numbering(_digest_of_rest(self.names, listed), _digest_of_rest(self.codes.lower(), listed))


def numbering_of(codec: ProtoMethod) -> Numbering:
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

    names = ";".join(",".join(map(format_entry, entries)) for entries in types)
    codes = ";".join(",".join(entry.code for entry in entries) for entries in types)
    return Numbering(names, codes)


def _digest_of_rest(text: str, listed: str) -> str:
    *whole_types, cut_type = listed.split(";")
    rest = ";".join(text.split(";")[len(whole_types) :])
    listed_entries = cut_type.count(",") + 1
    return digest(rest.split(",", listed_entries)[-1])


def difference_from(codec: ProtoMethod, client: Numbering) -> str:
    """Describe a difference from a client's header that would change a value, or return "". Raises ValueError."""
    listed, _, names_digest = client.names.partition("+")
    codes, _, codes_digest = client.codes.partition("+")
    if problem := next(_differences(codec, _parse(listed, codes), is_cut=bool(names_digest)), ""):
        return problem
    # A digest cannot tell a moved field from an added one, so a lock file is trusted instead.
    if not names_digest or is_locked(codec.spec):
        return ""
    own = numbering_of(codec).digests_after(listed)
    if names_digest != own.names:
        return _MOVED.format(_UNLISTED)
    return _RETYPED.format(_UNLISTED) if codes_digest and codes_digest != own.codes else ""


def _differences(codec: ProtoMethod, types: list[list[_Listed]], *, is_cut: bool) -> Iterator[str]:
    """Yield the differences between the types of a client and those of the server.

    If the server has a lock file, a field can keep its number under a new name. Otherwise, it has been replaced.
    """
    has_lock = is_locked(codec.spec)
    entries_of = functools.cache(lambda own: {digest(each.name): each for each in _entries(codec, own)})
    roots = {digest(each.name): each.inner for each in _roots(codec)}
    pending = [(each.inner_index, roots.get(each.key), each.key == digest("request")) for each in types[0]]
    seen: set[tuple[int, _Type, bool]] = set()
    for index, own, is_request in pending:  # the pairs of inner types are appended
        # A long numbering is cut off, so the client may not have listed the type.
        if own is None or not 0 < index < len(types) or (index, own, is_request) in seen:
            continue
        seen.add((index, own, is_request))
        by_name = entries_of(own)
        by_number = {each.number: each for each in by_name.values()}
        for number, listed in enumerate(types[index], 1):
            entry = by_name.get(listed.key) or by_number.get(number)
            if entry is None:
                if listed.code.isupper() and not is_request:
                    yield _MISSING.format("client", f"a field of {own.name}", "server")
                continue
            is_replaced = listed.key not in by_name and not (has_lock or entry.may_be_renamed)
            if entry.number != number or is_replaced:
                yield _MOVED.format(entry.label)
            if listed.code and listed.code.lower() != entry.code.lower():
                yield _RETYPED.format(entry.label)
            pending.append((listed.inner_index, entry.inner, is_request))
        is_complete = not is_cut or index < len(types) - 1
        if is_request and is_complete:
            for entry in by_name.values():
                if entry.code.isupper() and entry.number > len(types[index]):
                    yield _MISSING.format("server", entry.label, "client")


def _parse(listed: str, codes: str) -> list[list[_Listed]]:
    """Return the entries of each type in a client's header. Raises ValueError."""
    own_codes = _CODE.findall(codes)
    if codes and len(own_codes) != len(_ENTRY.findall(listed)):
        raise ValueError("it needs one type for each entry")
    remaining = iter(own_codes)

    def parse_entry(text: str) -> _Listed:
        key, _, index = text.partition(":")
        return _Listed(key, int(index or 0), next(remaining, ""))

    return [[*map(parse_entry, _ENTRY.findall(text))] for text in listed.split(";")]


def _roots(codec: ProtoMethod) -> list[_Entry]:
    method = codec.descriptor
    messages = {"request": method.input_type, "response": method.output_type}
    for error, name in codec.error_names.items():
        if error in codec.spec.raises:
            messages[error.__name__] = method.input_type.file.pool.FindMessageTypeByName(name)
    return [_Entry(name, 0, "m", name, _if_own(codec, message)) for name, message in messages.items()]


def _entries(codec: ProtoMethod, owner: _Type) -> list[_Entry]:
    """Return the entries of a message or an enum, without those that rpcfw adds."""
    if isinstance(owner, EnumDescriptor):
        prefix = f"{snake_case(owner.name).upper()}_"
        numbers = {each.name.removeprefix(prefix): each.number for each in owner.values if each.number}
        return [_Entry(name, number, "e", f"{owner.name}.{name}") for name, number in numbers.items()]
    stream = codec.spec.stream_parameter if owner is codec.descriptor.input_type else None
    required = required_fields(codec.spec)
    entries = []
    for field in owner.fields:
        if field.number >= model_fields.SET.number:
            continue
        name = _STREAM_ITEM if stream and field.name == stream.name else field.name
        is_in_union = field.containing_oneof is not None and field.containing_oneof.name == "kind"
        inner = _if_own(codec, field.message_type or field.enum_type)
        label = f"{owner.name}.{field.name}"
        code = _code_of(field).upper() if label in required else _code_of(field)
        entries.append(_Entry(name, field.number, code, label, inner, may_be_renamed=is_in_union))
    return entries


def _code_of(field: FieldDescriptor) -> str:
    letter = _LETTERS.get(field.message_type.full_name if field.message_type else field.type, "m")
    return f"*{letter}" if field.is_repeated else letter


def _if_own(codec: ProtoMethod, inner: _Type | None) -> _Type | None:
    """Return the descriptor of a type if it is in the file of the method's service, and None otherwise."""
    is_own = inner is not None and inner.file is codec.descriptor.containing_service.file
    return inner if is_own else None
