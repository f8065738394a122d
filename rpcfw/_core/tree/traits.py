"""Questions about a node's metadata, mostly about pydantic's validators, serializers and special types.

A node is a parsed type annotation, and its *notes* are the items of its `Annotated` metadata. pydantic is optional, so
its classes are recognized by their names or attributes. For example, only a serializer has `when_used`.

Most functions look at one node. Pass one to `Node.holds` to ask about everything below a node too:

    node.holds(is_array)
"""

import datetime
from collections.abc import Iterable, Iterator
from typing import Any

from rpcfw._core.custom_types import ArrayType, MessageType
from rpcfw._core.custom_types.described import TEXT_LIKE
from rpcfw._core.tree.classes import (
    declares_extra_items,
    decorated_methods,
    has_validators,
    has_writers,
    is_secret_class,
    pydantic_names,
)
from rpcfw._core.tree.nodes import (
    Anything,
    Custom,
    Foreign,
    Items,
    Model,
    Node,
    PydanticClass,
    Reach,
    Record,
    Reference,
    Union,
    Unsupported,
    per_node,
)

_ENCODINGS = ("EncodedBytes", "EncodedStr", "Json", "ImportString")
_INPUT_VALIDATORS = ("BeforeValidator", "WrapValidator", "PlainValidator")
_FOREIGN_KINDS = {
    **dict.fromkeys(("AnyUrl", "MongoDsn", "NatsDsn", "PostgresDsn", "EmailStr", "NameEmail"), "str"),
    **dict.fromkeys(
        ("Secret", "SecretBytes", "SecretStr", "PaymentCardNumber", "ImportString", "Json"), "str"
    ),
    **dict.fromkeys(("IPvAnyAddress", "IPvAnyInterface", "IPvAnyNetwork"), "str"),
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), "datetime"),
    **dict.fromkeys(("PastDate", "FutureDate"), "date"),
    "ByteSize": "int",
}


def is_instance_of(note: object, *names: str) -> bool:
    """Return whether an item of `Annotated` metadata is one of some pydantic classes, or an instance of one."""
    cls = note if isinstance(note, type) else type(note)
    return any(name in names for name in pydantic_names(cls))


def has_note(node: Node, *names: str) -> bool:
    """Return whether a type's own metadata has one of some pydantic classes, such as "SkipValidation"."""
    return any(is_instance_of(note, *names) for note in node.notes)


def foreign_kind(cls: type) -> str | None:
    """Return the name that schemas use for a class that pydantic converts, such as "str" for `HttpUrl`, or None."""
    names = pydantic_names(cls)
    if issubclass(cls, TEXT_LIKE):
        return "str"
    return next((_FOREIGN_KINDS[name] for name in names if name in _FOREIGN_KINDS), None)


def is_sent_as_name(node: Node) -> bool:
    """Return whether a type is sent as an import path or a file name, as `ImportString[T]` and `FilePath` are."""
    return has_note(node, "ImportString", "PathType")


def is_secret(node: Node) -> bool:
    """Return whether a type is `SecretStr`, `SecretBytes` or a `Secret`."""
    return is_secret_class(node.cls)


def is_datetime(node: Node) -> bool:
    """Return whether a type is `datetime`, or one of pydantic's names for it, such as `AwareDatetime`."""
    return node.cls is datetime.datetime or foreign_kind(node.cls) == "datetime"


def is_array(node: Node) -> bool:
    """Return whether a type is a numpy array."""
    return isinstance(node, Custom) and isinstance(node.conversion, ArrayType)


def is_table(node: Node) -> bool:
    """Return whether a type is a SQLModel table."""
    return isinstance(node, Model) and node.is_table


def is_pydantic_class_or_list(node: Node) -> bool:
    """Return whether one call of pydantic handles the JSON of a type: one of its classes, or a list of one."""
    if isinstance(node, Items) and node.cls is list:
        # The item must be the class itself, without a wrapper such as `Annotated`, an alias or a NewType.
        return isinstance(node.item, PydanticClass) and not node.item.wrapped
    return isinstance(node, PydanticClass)


def is_described(node: Node) -> bool:
    """Return whether a type is a third-party class with a pydantic schema of its own."""
    return isinstance(node, Foreign) and node.described is not None


def is_unknown_to_pydantic(node: Node) -> bool:
    """Return whether pydantic can neither create nor serialize a type: a custom type or a msgspec Struct."""
    return isinstance(node, Custom) or (isinstance(node, Record) and node.class_kind == "struct")


def has_encoding(node: Node) -> bool:
    """Return whether pydantic sends a type in another form, as it sends `Base64Bytes` and `Json[...]` as text.

    Only the node itself is checked. `is_encoded` also checks the members of a union. `holds_encoded` also searches
    nested types, and counts serializers.
    """
    return is_described(node) or is_instance_of(node.cls, *_ENCODINGS) or has_note(node, *_ENCODINGS)


@per_node
def is_encoded(node: Node) -> bool:
    """Return whether `has_encoding` is true for a type or for a member of a union, as in `Base64Bytes | None`."""
    return has_encoding(node) or (isinstance(node, Union) and any(map(is_encoded, node.children)))


def is_foreign(node: Node) -> bool:
    """Return whether only pydantic can decode a type, or a member of a union."""
    if isinstance(node, Foreign) or has_encoding(node):
        return True
    return isinstance(node, Union) and any(map(is_foreign, node.children))


def serializers_of(node: Node, *, is_json: bool = True) -> list[Any]:
    """Return the `PlainSerializer` and `WrapSerializer` in a type's own metadata that apply to a format."""
    serializers = [note for note in node.notes if hasattr(note, "when_used")]
    return [each for each in serializers if is_json or not each.when_used.startswith("json")]


def is_input_validator(note: object) -> bool:
    """Return whether an item of `Annotated` metadata is a validator that runs before the type is checked."""
    return is_instance_of(note, *_INPUT_VALIDATORS)


def has_input_validator_note(node: Node) -> bool:
    """Return whether a type's own metadata has a validator that receives the raw input, such as `BeforeValidator`."""
    return has_note(node, *_INPUT_VALIDATORS)


def may_arrive_as_other_type(node: Node) -> bool:
    """Return whether the data that is received for a type may have another type.

    For example, an `int` may arrive as text if a `BeforeValidator` parses the text, or if a `PlainSerializer` wrote it.
    """
    return has_input_validator_note(node) or bool(serializers_of(node, is_json=False))


def has_validator_note(node: Node) -> bool:
    """Return whether a type's own metadata has a validator."""
    return any(
        hasattr(note, "__get_pydantic_core_schema__") and not hasattr(note, "when_used")
        for note in node.notes
    )


def runs_validators(node: Node) -> bool:
    """Return whether decoding a type, without its children, runs a program's validator or initializer."""
    return has_validators(node.cls) or has_validator_note(node)


def runs_serializers(node: Node) -> bool:
    """Return whether writing a type, without its children, runs a program's serializer or computed field."""
    return has_writers(node.cls) or has_serializers(node)


def has_serializers(node: Node) -> bool:
    """Return whether a type, without its children, has a program's serializer. Computed fields do not count."""
    has_methods = isinstance(node, Record) and decorated_methods(node.cls, "Serializer")
    return bool(has_methods or serializers_of(node))


def constrained_class(node: Node) -> type | None:
    """Return the class to which one of pydantic's types only adds a constraint, such as `date` for `FutureDate`."""
    if not isinstance(node, Foreign) or not node.cls.__module__.startswith("pydantic."):
        return None
    if node.cls.__name__ == "EmailStr":
        return str
    return {"date": datetime.date, "datetime": datetime.datetime}.get(
        _FOREIGN_KINDS.get(node.cls.__name__, "")
    )


@per_node
def is_plain(node: Node) -> bool:
    """Return whether a type only consists of scalars and collections of them, which are sent without a serializer."""
    return not node.holds(_is_not_plain, Reach.OUTSIDE_CLASSES)


def _is_not_plain(node: Node) -> bool:
    if serializers_of(node) or has_encoding(node) or is_secret(node) or is_iterable(node):
        return True
    if isinstance(node, Foreign):
        return not foreign_kind(node.cls)
    return isinstance(node, Anything | Record | Custom | Reference | Unsupported)


def is_open(node: Node) -> bool:
    """Return whether a type contains `Any` or a collection without an item type, outside of any class."""
    return node.holds(Anything, Reach.OUTSIDE_CLASSES)


def holds_encoded(node: Node) -> bool:
    """Return whether a type contains a serializer, or a type with an encoding, outside of any pydantic class."""
    return node.holds(has_encoding, Reach.OUTSIDE_MODELS) or node.holds(serializers_of, Reach.OUTSIDE_MODELS)


def is_iterable(node: Node) -> bool:
    """Return whether a type is `Iterable`, for which pydantic creates an iterator."""
    return node.cls is Iterable


def has_excluded_fields(node: Node) -> bool:
    """Return whether a type is a class in which a field has ``exclude=True``."""
    return isinstance(node, Record) and any(field.is_excluded for field in node.fields)


def has_extra_items(node: Node) -> bool:
    """Return whether a type is a TypedDict with `extra_items`."""
    return isinstance(node, Record) and node.class_kind == "typed dict" and declares_extra_items(node.cls)


def holds_messages(node: Node) -> bool:
    """Return whether a type contains a part that may need conversion before it is sent.

    Besides classes with fields, this includes references, custom types, iterables, serializers and encoded types.
    """
    if node.holds(is_iterable):
        return True
    return node.holds(Record) or node.holds(Reference) or node.holds(Custom) or holds_encoded(node)


def wire_types(node: Node) -> list[Node]:
    """Return the wire types of the registered classes and ``_pb2`` classes in a type."""
    return [part.wire for part in _custom_parts(node) if not is_array(part)]


def protobuf_types(node: Node) -> list[MessageType]:
    """Return the ``_pb2`` classes in a type, including those in the wire types of registered classes."""
    found = [part.conversion for part in _custom_parts(node) if isinstance(part.conversion, MessageType)]
    return found + [each for wire in wire_types(node) for each in protobuf_types(wire)]


def _custom_parts(node: Node) -> Iterator[Custom]:
    if node.holds(Custom):
        yield from (part for part in node.walk() if isinstance(part, Custom))


@per_node
def holds_secrets(node: Node) -> bool:
    """Return whether a type contains a secret, such as `SecretStr`, also in the wire type of a registered class.

    Raises TypeError if a secret is nested in `Json[...]`.
    """
    if not node.holds(is_secret):
        return any(wire.holds(is_secret) for wire in wire_types(node))
    for part in node.walk():
        if part.notes and has_encoding(part) and part.bare.holds(is_secret):
            raise TypeError(
                f"cannot send {part.declared} because pydantic would replace its secret values with asterisks; "
                "declare the type without Json[...]"
            )
    return True


def reads_secrets(node: Node) -> bool:
    """Return whether a type has a computed field, a serializer or a validator that may read a secret."""
    return holds_secrets(node) and (node.holds(runs_validators) or node.holds(runs_serializers))
