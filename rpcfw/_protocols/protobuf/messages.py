"""The classes that code generated from .proto files uses. This module does not import protobuf."""

import dataclasses
import enum
import functools
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any, Final, Self

from rpcfw._core.custom_types.message_pools import GENERATED
from rpcfw._core.interface import MethodSpec, Schema
from rpcfw._core.interface.spec import ContractMarker
from rpcfw._imports import import_module

BOUND: Final[dict[type, Callable[[], Any]]] = {}
"""Maps each generated dataclass to a function that returns its descriptor, which `packing` needs outside a call."""


class ProtoEnum(enum.IntEnum):
    """Base class for enums generated from .proto files. An unknown number becomes a member named ``UNKNOWN_<n>``."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        if type(value) is not int or not -(2**31) <= value < 2**31:
            return None
        member = int.__new__(cls, value)  # not cached, because a peer could send billions of numbers
        member._name_ = f"UNKNOWN_{value}"
        member._value_ = value
        return member


class ProtoDescriptors(ContractMarker):
    """Binds a generated service to the descriptors of its .proto file, which define the wire format.

    Attributes:
        data: A `FileDescriptorSet` in base64, with the file and those imports that are neither part of protobuf nor
            in `imports`.
        imports: The generated modules whose types the file uses.
    """

    data: str = dataclasses.field(repr=False)
    imports: Sequence[ModuleType] = dataclasses.field(default=(), repr=False, compare=False)
    _is_enforced = True  # this marker changes how a method is served, instead of only holding data

    def bind(self, classes: Mapping[str, type]) -> None:
        """Record the generated dataclass of each of the file's messages, by full name. Generated code calls this."""
        for name, cls in classes.items():
            BOUND[cls] = GENERATED[name] = functools.partial(self._find, name)

    def _find(self, name: str) -> Any:
        # Imported on demand, because it needs protobuf.
        descriptors = import_module("rpcfw._protocols.protobuf.descriptors")
        return descriptors._embedded(self._file_sets).FindMessageTypeByName(name)

    @functools.cached_property
    def _file_sets(self) -> tuple[str, ...]:
        """The `data` of this module, followed by that of each direct or indirect import."""
        sets = {self.data: None}
        pending = [*self.imports]
        while pending:
            marker: ProtoDescriptors = vars(pending.pop())["_DESCRIPTORS"]
            if marker.data not in sets:
                sets[marker.data] = None
                pending += marker.imports
        return tuple(sets)

    def _contract(self, _: MethodSpec) -> Schema:
        """Return this marker's entry in schema files, which says that a .proto file assigns the field numbers."""
        return {"numbered": True}


@dataclasses.dataclass(slots=True)
class Empty:
    """The message ``google.protobuf.Empty``."""


@dataclasses.dataclass(slots=True)
class AnyMessage:
    """The message ``google.protobuf.Any``, which holds a serialized message and a URL that names its type."""

    type_url: str = ""
    value: bytes = b""


@dataclasses.dataclass(slots=True)
class FieldMask:
    """The message ``google.protobuf.FieldMask``, which lists field paths such as ``author.name``."""

    paths: list[str] = dataclasses.field(default_factory=list)
