"""Compares the protobuf messages of two versions of a method, of which the client's has no lock file.

Such a client numbers fields and enum values in declaration order, so it only needs to list their names. A *numbering*
is that list as text, such as ``Ab3x:1,Zz_9:2;k2Lm,Qq0-;u7Tt``. Semicolons separate the types, and commas their entries.
An entry is the digest of a name, and the index of its own type if it has one. Type 0 lists the request, the response
and the declared errors. Types are matched by where they are used, because a class can be renamed.

Each entry also has a *letter* for its protobuf type, in upper case if the field is required, and after ``*`` if it is
repeated. protobuf would read a field of another type, or a missing one, as zero.
"""

import functools
import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor

from rpcfw._core.interface.versions.outline import digest
from rpcfw._core.text.method_names import snake_case
from rpcfw._protocols.protobuf import model_fields
from rpcfw._protocols.protobuf.descriptors import is_locked, required_fields
from rpcfw._protocols.protobuf.method import ProtoMethod

_STREAM_ITEM: Final = "$item"
_ENTRY: Final = re.compile(r"[^,;]+")
_LETTER_PATTERN: Final = re.compile(r"\*?[A-Za-z]")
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
    letter: str
    label: str
    inner: _Type | None = None
    may_be_renamed: bool = True


class _Listed(NamedTuple):
    """An entry of a client's numbering. `letter` is empty if the client does not send letters."""

    key: str
    inner_index: int
    letter: str


class _Pair(NamedTuple):
    """A type of the client, by its position in the numbering, and the server's type that is used in the same place."""

    position: int
    own: _Type | None
    is_request: bool


class Numbering(NamedTuple):
    """The numbering of a method, and the letters of its entries with the same separators."""

    names: str
    letters: str

    def cut(self, listed: str) -> Numbering:
        """Return the parts of a header, given the start of `names` that fits. The rest is sent as a digest."""
        letters = "".join(_LETTER_PATTERN.findall(self.letters)[: len(_ENTRY.findall(listed))])
        if listed == self.names:
            return Numbering(listed, letters)
        rest = self.digests_after(listed)
        return Numbering(f"{listed}+{rest.names}", f"{letters}+{rest.letters}")

    def digests_after(self, listed: str) -> Numbering:
        """Return the digests from the type and entry at which a numbering, perhaps of another version, is cut off."""
        # The letters lose their case, because a field may gain or lose its default.
        return Numbering(_digest_of_rest(self.names, listed), _digest_of_rest(self.letters.lower(), listed))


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
    letters = ";".join(",".join(entry.letter for entry in entries) for entries in types)
    return Numbering(names, letters)


def _digest_of_rest(text: str, listed: str) -> str:
    *whole_types, cut_type = listed.split(";")
    rest = ";".join(text.split(";")[len(whole_types) :])
    listed_entries = cut_type.count(",") + 1
    return digest(rest.split(",", listed_entries)[-1])


def difference_from(codec: ProtoMethod, client: Numbering) -> str:
    """Describe a difference from a client's header that would change a value, or return "". Raises ValueError."""
    listed, _, names_digest = client.names.partition("+")
    letters, _, letters_digest = client.letters.partition("+")
    if problem := next(_differences(codec, _parse(listed, letters), is_cut=bool(names_digest)), ""):
        return problem
    # A digest cannot tell a moved field from an added one, so a lock file is trusted instead.
    if not names_digest or is_locked(codec.spec):
        return ""
    own = numbering_of(codec).digests_after(listed)
    if names_digest != own.names:
        return _MOVED.format(_UNLISTED)
    return _RETYPED.format(_UNLISTED) if letters_digest and letters_digest != own.letters else ""


def _differences(codec: ProtoMethod, types: list[list[_Listed]], *, is_cut: bool) -> Iterator[str]:
    """Yield the differences between the types of a client and those of the server."""
    has_lock = is_locked(codec.spec)
    entries_of = functools.cache(lambda own: {digest(each.name): each for each in _entries(codec, own)})
    roots = {digest(each.name): each.inner for each in _roots(codec)}
    pending = [
        _Pair(each.inner_index, roots.get(each.key), each.key == digest("request")) for each in types[0]
    ]
    seen: set[_Pair] = set()
    for pair in pending:  # the pairs of inner types are appended
        # A long numbering is cut off, so the client may not have listed the type.
        if pair.own is None or not 0 < pair.position < len(types) or pair in seen:
            continue
        seen.add(pair)
        client_entries = types[pair.position]
        by_name = entries_of(pair.own)
        by_number = {each.number: each for each in by_name.values()}
        for number, listed in enumerate(client_entries, 1):
            entry = by_name.get(listed.key) or by_number.get(number)
            if entry is not None:
                yield from _entry_differences(entry, listed, number, has_lock=has_lock)
                pending.append(_Pair(listed.inner_index, entry.inner, pair.is_request))
            elif listed.letter.isupper() and not pair.is_request:
                yield _MISSING.format("client", f"a field of {pair.own.name}", "server")
        is_complete = not is_cut or pair.position < len(types) - 1
        if pair.is_request and is_complete:
            yield from _unsent_fields(by_name.values(), len(client_entries))


def _entry_differences(entry: _Entry, listed: _Listed, number: int, *, has_lock: bool) -> Iterator[str]:
    """Yield the differences between a server's entry and the one that the client has at `number`.

    If the server has a lock file, a field can keep its number under a new name. Otherwise, it has been replaced.
    """
    is_replaced = listed.key != digest(entry.name) and not (has_lock or entry.may_be_renamed)
    if entry.number != number or is_replaced:
        yield _MOVED.format(entry.label)
    if listed.letter and listed.letter.lower() != entry.letter.lower():
        yield _RETYPED.format(entry.label)


def _unsent_fields(entries: Iterable[_Entry], sent: int) -> Iterator[str]:
    """Yield a message for each required field of a request that is beyond the client's `sent` fields."""
    for entry in entries:
        if entry.letter.isupper() and entry.number > sent:
            yield _MISSING.format("server", entry.label, "client")


def _parse(listed: str, letters: str) -> list[list[_Listed]]:
    """Return the entries of each type in a client's header. Raises ValueError."""
    own_letters = _LETTER_PATTERN.findall(letters)
    if letters and len(own_letters) != len(_ENTRY.findall(listed)):
        raise ValueError("it needs one type for each entry")
    remaining = iter(own_letters)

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
        letter = _letter_of(field).upper() if label in required else _letter_of(field)
        entries.append(_Entry(name, field.number, letter, label, inner, may_be_renamed=is_in_union))
    return entries


def _letter_of(field: FieldDescriptor) -> str:
    letter = _LETTERS.get(field.message_type.full_name if field.message_type else field.type, "m")
    return f"*{letter}" if field.is_repeated else letter


def _if_own(codec: ProtoMethod, inner: _Type | None) -> _Type | None:
    """Return the descriptor of a type if it is in the file of the method's service, and None otherwise."""
    is_own = inner is not None and inner.file is codec.descriptor.containing_service.file
    return inner if is_own else None
