"""The private attributes that a model declares, with their types and defaults."""

import collections
from collections.abc import Iterable
from typing import Any

from rpcfw._core.hints import class_hints
from rpcfw._core.hints.scope import UnresolvedAnnotation
from rpcfw._core.tree import node_of
from rpcfw._core.tree.classes import per_class
from rpcfw.middleware.idempotency.digest import digest_of
from rpcfw.raft.services import values
from rpcfw.raft.services.layout import description_of

DECLARED = "declared"
"""The kind of correction whose data is a private attribute, encoded as the type that its class declares."""


def private_layouts(attribute: str, declared: object) -> dict[str, str]:
    """Describe the private attributes inside an attribute of a service.

    A path such as `carts:_seen` has the type, and `carts:_seen=` the default. A value that equals the default is not
    stored, so a new default changes the state, and members must copy it.
    """
    found = collections.defaultdict[str, set[str]](set)
    nodes = [*node_of(declared).walk()]
    for node in nodes:  # also visits the nodes that the loop appends
        for name in private_names(node.cls):
            hint = private_hints(node.cls).get(name, Any)
            found[layout_path(attribute, name)].add(description_of(hint))
            found[layout_path(attribute, f"{name}=")].add(_description_of_default(node.cls, name, hint))
            nodes += [each for each in node_of(hint).walk() if each not in nodes]
    return {path: " ".join(sorted(descriptions)) for path, descriptions in found.items()}


def _description_of_default(cls: Any, name: str, declared: Any) -> str:
    """Return a checksum of a default. A factory is not called, because its results may differ between members."""
    default = cls.__private_attributes__[name].default
    try:
        values.encode(name, declared, default)
        return digest_of((default,), generated=False).hex()
    except Exception:
        # An object that is not data, such as a random generator, may differ between members too.
        return ""


def layout_path(attribute: str, name: str) -> str:
    """Return the key of a private attribute in the result of `private_layouts`."""
    return f"{attribute}:{name}"


def private_names(cls: type) -> Iterable[str]:
    """Return the names of a class's private attributes. Only a pydantic model has any."""
    return getattr(cls, "__private_attributes__", ())


@per_class
def private_hints(cls: type) -> dict[str, Any]:
    """Return the annotations of a class, or none if one of them cannot be resolved."""
    try:
        return class_hints(cls)
    except UnresolvedAnnotation:  # pydantic does not evaluate the annotation of a private attribute
        return {}


def private_type(model: Any, name: str) -> Any:
    """Return the annotation of a private attribute, or else the class of the value that a new model has."""
    return private_hints(type(model)).get(name) or type(getattr(model, name, None))
