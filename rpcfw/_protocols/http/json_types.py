"""Answers questions about declared types: how JSON writes them, and how they appear in a URL or a form.

The *members* of a type are the alternatives of a union, or else the type itself. A *message* is a class with named
fields, such as a dataclass or a pydantic model.
"""

from typing import Any, Literal

from rpcfw._core.hints.shape import Field, Shape
from rpcfw._core.interface import Parameter
from rpcfw._core.tree import (
    Anything,
    Custom,
    Entries,
    Foreign,
    Items,
    Node,
    Positions,
    PydanticClass,
    Record,
    Scalar,
    Union,
    node_of,
)
from rpcfw._core.tree.classes import reads_input
from rpcfw._core.tree.traits import has_input_validator_note, is_encoded
from rpcfw._protocols.http.context import File

UrlStyle = Literal["value", "list", "json"]
"""How a parameter appears in a URL: as one value, as a repeated query parameter, or as JSON text."""


def json_members(node: Node) -> list[Node]:
    """Return the types other than None in which JSON writes a type. Only a union has more than one."""
    match node:
        case Foreign(wire=Node() as wire):
            return json_members(wire)
        case Custom():
            return json_members(node_of(node.conversion.json_type or Any))
        case Union():
            return [member for child in node.children for member in json_members(child)]
    return [*node.members]


def members_of(declared: object) -> list[Any]:
    """Return the annotations of `json_members`, without their metadata."""
    return [member.inner for member in json_members(node_of(declared))]


def message_nodes(declared: object) -> list[Record]:
    """Return the members of a type that are written as an object with named fields."""
    records = [member for member in json_members(node_of(declared)) if isinstance(member, Record)]
    return [each for each in records if each.shape.layout == "map" and not each.shape.is_wrapper]


def message_shapes(declared: object) -> list[Shape]:
    """Return the shapes of the members of a type that are written as an object with named fields."""
    return [message.shape for message in message_nodes(declared)]


def message_fields(declared: Any) -> dict[str, Field]:
    """Return the fields of the messages among the members of a type, by name and by alias."""
    fields = [field for shape in message_shapes(declared) for field in shape.fields]
    return {name: field for field in fields for name in (field.name, *field.aliases)}


def message_keys(declared: Any) -> set[str] | None:
    """Return the keys that the messages of a type read, or None if any key can be a part of its value."""
    shapes = message_shapes(declared)
    keys = {*message_fields(declared), *(shape.tag[0] for shape in shapes if shape.tag)}
    for info in (info for cls in _pydantic_classes(declared) for info in cls.__pydantic_fields__.values()):
        # pydantic's `AliasChoices` has `choices`, and its `AliasPath` has a `path` that starts with a top-level key.
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        keys.update(alias.path[0] for alias in aliases if hasattr(alias, "path"))
    return keys if shapes and not any(shape.allows_extra for shape in shapes) else None


def validates_input(declared: Any, field: str = "") -> bool:
    """Return whether a validator receives the unconverted input of a type, or of the given field of a model."""
    if any(map(has_input_validator_note, node_of(declared).members)):
        return True
    return any(reads_input(cls, field) for cls in _pydantic_classes(declared))


def _pydantic_classes(declared: object) -> list[Any]:
    """Return the members of a type that are pydantic models or pydantic dataclasses."""
    return [member.cls for member in json_members(node_of(declared)) if isinstance(member, PydanticClass)]


def file_type(declared: Any) -> Any:
    """Return `File` or the binary type if a type is an optional file or a list of files, or else None."""
    declared = item_type(declared) or declared
    members = [] if is_encoded(node_of(declared)) else members_of(declared)  # `Base64Bytes` is text
    return members[0] if len(members) == 1 and (members[0] is File or is_bytes(members[0])) else None


def url_style(declared: Any) -> UrlStyle:
    """Return how a value of a type is written in a URL."""
    node = node_of(declared)
    if _is_single(node) or is_encoded(node):  # such as `Json[...]`, which parses text
        return "value"
    item = item_type(declared)
    return "list" if item is not None and _is_single(node_of(item)) else "json"


def repeated_items(declared: object) -> list[Any]:
    """Return the item types of a sequence that is written as JSON in a URL, but that FastAPI reads as repeated."""
    # For example, `tuple[int, str]` is normally written as `?a=[1,"x"]`. With a marker such as `Query()`, rpcfw also
    # accepts FastAPI's form `?a=1&a=x`, and needs the item types to convert each value.
    if url_style(declared) != "json":
        return []
    for member in json_members(node_of(declared)):
        if isinstance(member, Items | Positions):
            items = [str if child.declared is Any else child.declared for child in member.children]
            return items if all(url_style(each) == "value" for each in items) else []
    return []


def item_type(declared: object) -> Any:
    """Return the item type of a list, set or variable-length tuple, or None for any other type."""
    match json_members(node_of(declared)):
        case [Items(arguments=[item, *_])]:
            return item
    return None


def accepts_array(stream: Parameter) -> bool:
    """Return whether a JSON array can hold a whole client stream, because it cannot be a single item."""
    members = json_members(node_of(stream.type))
    is_simple = all(_is_single(member) or message_nodes(member.inner) for member in members)
    return is_simple and not validates_input(stream.type)


def is_bytes(declared: object) -> bool:
    """Return whether a type is binary data."""
    return node_of(declared).inner in (bytes, bytearray, memoryview)


def _is_single(node: Node) -> bool:
    """Return whether JSON writes each value of a type as text, a number, a boolean or null."""
    for member in json_members(node):
        match member:
            case Record() | Items() | Positions() | Entries() | Anything() | Scalar(kind="bytes"):
                return False
    return True
