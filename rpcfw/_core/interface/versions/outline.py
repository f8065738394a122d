"""The parts of a method in which two versions can differ without any decoding error, and the checks for them.

A server ignores an argument that it does not know, and reads the number of an enum member as its own member with that
number. The *outline* of a method therefore has the names of its parameters and the values of its `int` enum members.
It is much smaller than a schema, and each name in it is replaced with a short digest.
"""

import base64
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from rpcfw._core.failures.details import UNKNOWN_ARGUMENT
from rpcfw._core.interface.kinds import Schema
from rpcfw._core.interface.spec import MethodSpec
from rpcfw.errors import Code, RpcError

_RESULT: Final = "return"

Members = Mapping[str, Collection[int]]
"""The values of enum members. A key such as ``role.READER`` has the nearest parameter or field, and the member's name.

Keys contain no class names, because a class can be renamed. If several classes have a field of the same name, a key can
have several values.
"""


class Outline(NamedTuple):
    """The digests of a method's parameters, and the values of its enum members by the digests of their keys."""

    parameters: list[str]
    members: dict[str, list[int]]


def digest(name: str) -> str:
    """Return four characters that stand for a name."""
    return base64.urlsafe_b64encode(zlib.crc32(name.encode()).to_bytes(4)[1:]).decode()


def outline_of(parameters: Iterable[str], members: Members) -> Outline:
    """Return the outline of a method, given the names of its parameters and its enum members."""
    values: dict[str, list[int]] = {}
    for key, own in members.items():
        values.setdefault(digest(key), []).extend(sorted(own))
    return Outline([*map(digest, parameters)], values)


def members_in(method: Schema, definitions: Mapping[str, Schema]) -> Members:
    """Return the members of the `int` enums in a method's schema, including those in its classes."""
    pending = [*map(_named_type, method["parameters"]), (_RESULT, method["result"])]
    pending += map(_named_type, method["raises"])
    members: dict[str, set[int]] = {}
    seen = set[str]()
    for holder, part in pending:  # the types inside each type are appended
        kind = part["kind"]
        if kind == "enum":
            for name, value in _numbered_members(part):
                members.setdefault(f"{holder}.{name}", set()).add(value)
        elif kind == "ref" and part["name"] not in seen:
            seen.add(part["name"])
            pending += map(_named_type, definitions[part["name"]]["fields"])
        elif kind == "map":
            pending += [(holder, part["keys"]), (holder, part["values"])]
        elif kind in ("array", "set"):
            pending.append((holder, part["items"]))
        elif kind == "tuple":
            pending += [(holder, item) for item in part["items"]]
        elif kind == "union":
            pending += [(holder, member) for member in part["members"]]
    return members


def _named_type(holder: Schema) -> tuple[str, Schema]:
    """Return the name and the type of a parameter, a field or an error."""
    if holder.get("stream"):  # the name of a stream parameter is not sent, so it can change
        return "", holder["type"]
    return holder["name"], holder["type"]


def _numbered_members(enum: Schema) -> Iterator[tuple[str, int]]:
    """Yield an enum's `int` members, except aliases such as `LATEST` and combined flags, which may change."""
    unnamed = set(enum["values"])
    for name, value in enum.get("enum_members", ()):
        if type(value) is int and value in unnamed:
            unnamed.remove(value)
            yield name, value


def moved_member(own: Members, theirs: Members) -> str:
    """Return the key of a member that has another value in a peer's `Outline.members`, or an empty string."""
    for key, values in own.items():
        ours = set(values)
        others = set(theirs.get(digest(key), ()))
        # If only one side has a further value, it has a further enum with a member of that name.
        if ours - others and others - ours:
            return key.removeprefix(".")
    return ""


def moved_member_error(path: str, key: str, server: str) -> RpcError:
    """Return the error for a method whose enum member has different values in the client and the server."""
    message = (
        f"{path}: the enum member {key} has different values in the client and {server}, so one member could arrive "
        "as another; keep the value of each member, and add new ones at the end"
    )
    return RpcError(Code.FAILED_PRECONDITION, message, executed=False)


def set_arguments(method: MethodSpec, arguments: Sequence[object], names: Collection[str]) -> Iterator[str]:
    """Yield those of some parameters to which a call gives another value than their default."""
    for parameter, value in zip(method.parameters, arguments, strict=True):
        if parameter.name in names and not is_default(value, parameter.default):
            yield parameter.name


def is_default(value: object, default: object) -> bool:
    """Return whether an argument equals its parameter's default, so that a server may ignore it."""
    if value is default:
        return True
    # A handler that forwards its arguments has received a default such as `()` as a list.
    if isinstance(value, list | tuple) and isinstance(default, list | tuple):
        return len(value) == len(default) and all(map(is_default, value, default, strict=False))
    try:
        return (value == default) is True  # comparing arrays does not return a bool
    except Exception:  # for example, a class that contains an array, or whose `__eq__` expects its own type
        return False


def unknown_argument_error(path: str, name: str, server: str) -> RpcError:
    """Return the error for a call that sets a parameter which its server lacks. A cluster tries another node."""
    message = (
        f"{path}: {server} has no parameter {name!r}, and would ignore the argument; upgrade the server first, or "
        "stop passing the argument"
    )
    return RpcError(Code.FAILED_PRECONDITION, message, {UNKNOWN_ARGUMENT: name}, executed=False)
