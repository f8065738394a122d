"""Finds out what a client would receive, without sending anything: the remote objects in a result, and its errors.

Encoding a result for real gives the client access to its remote objects, and some invalid fields are only noticed when
the client decodes them. A server needs to know both earlier, for example before it commits a transaction. In this
module, a `Node` describes a declared type, and `Found` is a list of (object, interface) pairs.
"""

import contextlib
from typing import Any

import msgspec

from rpcfw._core.codec import Encoded, MessageError
from rpcfw._core.hints.shape import class_kind_of
from rpcfw._core.interface import spec_of
from rpcfw._core.method_codec import MethodCodec
from rpcfw._core.references import current_scope
from rpcfw._core.result_checks import is_serialized, needs_decoding
from rpcfw._core.snapshot import Found
from rpcfw._core.tree import Anything, Node, Record, node_of, per_node
from rpcfw._protocols.dispatcher.result_error import result_error

_Message = dict[Any, msgspec.Raw] | list[msgspec.Raw]
"""Any encoded message: a map or an array, whose fields are not decoded."""


class DryRunScope:
    """A `ReferenceScope` that checks the objects in a result without giving the peer access to them."""

    def __init__(self) -> None:
        self.found: dict[str, tuple[Any, type]] = {}

    def export(self, target: Any, interface: type) -> str:
        for method in spec_of(interface).methods.values():
            if not hasattr(target, method.attribute):
                raise MessageError(f"{type(target).__name__} does not implement {method.path}")
        token = str(id(target))
        self.found[token] = target, interface
        return token

    def resolve(self, token: str, interface: type) -> Any:
        # The decoded value is discarded, so any object will do for a token from another scope.
        return self.found[token][0] if token in self.found else self


def remote_objects(codec: MethodCodec, found: Found, result: Any) -> Found:
    """Return the objects that a result or item passes by reference, out of those that implement an interface."""
    node = node_of(codec.spec.result)
    # An ORM row has a marker in place of an interface.
    found = [(target, interface) for target, interface in found if isinstance(interface, type)]
    by_reference = [(target, interface) for target, interface in found if not _may_be_value(target, node)]
    # Only a trial encoding shows whether the remaining objects are sent by reference. Skip the trial if it could run
    # the user's code an additional time: `is_serialized` is true for a type with serializers, and `needs_decoding` is
    # false for a type with validators or custom types.
    if len(by_reference) == len(found) or is_serialized(node) or not needs_decoding(node):
        return by_reference
    dry_run = DryRunScope()
    # Any error is raised again when the real reply is encoded.
    with current_scope.set(dry_run), contextlib.suppress(Exception):
        (codec.items_out or codec.result).encode(result)
    return [*by_reference, *dry_run.found.values()]


def _may_be_value(target: object, node: Node) -> bool:
    """Return whether an object also fits a part of a type that is sent by value. The encoder then decides."""
    if node.holds(Anything) and class_kind_of(type(target)):
        return True
    return any(names.issubset(dir(target)) for names in _required_attributes(node))


@per_node
def _required_attributes(node: Node) -> list[set[str]]:
    """Return the required attributes of each message class in a type, or all of them if it requires none."""
    found = []
    for part in node.walk():
        if isinstance(part, Record):
            required = [field for field in part.fields if not field.may_be_absent]
            found.append({field.attribute for field in required or part.fields})
    return found


@per_node
def _outline(node: Node) -> Any:
    """For a list or dict of messages, return a type that checks that each item is a message, but not its fields.

    Decoding that type runs none of the user's validators. For all other types, return `Any`, which checks nothing.
    """
    if node.wrapped or node.cls not in (list, dict):
        return Any
    match node.children[-1]:
        case Record(class_kind="model" | "dataclass") as item if item.declared is item.cls:
            # A serializer or a root model may write something other than a map or an array.
            if not (is_serialized(item) or item.shape.is_wrapper):
                return list[_Message] if node.cls is list else dict[Any, _Message]
    return Any


def check_fields(codec: MethodCodec, source: Any, body: Encoded, *, runs_validators: bool = False) -> None:
    """Raise RpcError if the client would reject a result or item. The encoder only checks the classes of messages.

    Set `runs_validators` for a value that does not match its type, which a validator may still accept.
    """
    node = node_of(codec.spec.result)
    # Decode the whole value if that can find errors without running the user's code. Otherwise, check its outline.
    # `needs_decoding` is false for `bytes`, because the encoder of a unary result rejects other values. The encoder of
    # a stream has no equivalent check, so an item that is declared as `bytes` is decoded anyway.
    decodes_fields = (
        runs_validators or needs_decoding(node) or (codec.items_out and codec.spec.result is bytes)
    )
    if not decodes_fields and _outline(node) is Any:
        return
    plan = codec.items_out or codec.result
    encoded = body if isinstance(body, bytes) else b"".join(body)
    # The plan of a stream decodes batches, so an item needs the msgpack header for an array of one.
    data = encoded if codec.items_out is None else b"\x91" + encoded
    with current_scope.set(DryRunScope()):
        try:
            if decodes_fields:
                plan.decode_stored(data)
            else:
                msgspec.msgpack.decode(encoded, type=_outline(node))
        except Exception as error:
            raise result_error(codec, source, plan.decoding_error(error, data)) from None
