"""The handshake: each side's first frame says what it accepts. The server's frame also lists its methods.

Both sides agree on a number for each method, by its name and fingerprint. So calls carry a number, and a difference
between the interfaces of the two sides is known before the first call.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import msgpack

from rpcfw._core.limits import ConnectionLimits, checked_size
from rpcfw._protocols.native.wire.frames import HELLO, MAGIC, VERSION, frame
from rpcfw.errors import ProtocolError

_MAX_MEMORY_CHARS = 64


@dataclasses.dataclass(frozen=True, slots=True)
class MethodEntry:
    """A method as the server lists it: `places` is the fingerprint of the names of fields sent by their places."""

    id: int
    fingerprint: str
    places: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Hello:
    """One side's first frame.

    `services` maps a service's name to its version and its methods by name; empty from a client. `memory` names what
    the server remembers of calls with a key, if it does.
    """

    settings: ConnectionLimits
    services: Mapping[str, tuple[str, Mapping[str, MethodEntry]]] = dataclasses.field(default_factory=dict)
    memory: str = ""

    def pack(self) -> bytes:
        """The HELLO frame."""
        body = {
            "version": VERSION,
            **{
                field.name: getattr(self.settings, field.name)
                for field in dataclasses.fields(ConnectionLimits)
            },
            "services": {
                name: [version, {method: [entry.id, entry.fingerprint] for method, entry in methods.items()}]
                for name, (version, methods) in self.services.items()
            },
        }
        places = {
            name: {method: entry.places for method, entry in methods.items() if entry.places}
            for name, (_, methods) in self.services.items()
        }
        if any(places.values()):
            body["places"] = {name: methods for name, methods in places.items() if methods}
        if self.memory:
            body["memory"] = self.memory
        return frame(HELLO, 0, 0, 0, MAGIC, msgpack.packb(body))

    @classmethod
    def unpack(cls, body: bytes | memoryview) -> Hello:
        """Read a HELLO's body; unknown entries are passed over. Raises ProtocolError that names what is wrong."""
        try:
            fields = msgpack.unpackb(body, max_map_len=10_000, max_array_len=16)
            version = fields["version"]
            if version != VERSION:
                raise ProtocolError(
                    f"the peer speaks version {version!r} of the protocol; this side speaks {VERSION}"
                )
            settings = ConnectionLimits(
                **{
                    field.name: checked_size(field.name, fields[field.name])
                    for field in dataclasses.fields(ConnectionLimits)
                }
            )
            places = fields.get("places", {})
            services = {
                name: _service(entry, places.get(name, {}))
                for name, entry in fields.get("services", {}).items()
            }
            memory = str(fields.get("memory", ""))[:_MAX_MEMORY_CHARS]
        except (
            ValueError,
            TypeError,
            KeyError,
            AttributeError,
            OverflowError,
            RecursionError,
            msgpack.UnpackException,
        ) as error:
            raise ProtocolError(f"the handshake cannot be read: {type(error).__name__} {error}") from None
        return cls(settings, services, memory)


def _service(entry: Any, places: Any) -> tuple[str, dict[str, MethodEntry]]:
    version, methods = entry
    listed = {
        str(name): MethodEntry(_method_id(number), str(fingerprint), str(places.get(name, "")))
        for name, (number, fingerprint) in methods.items()
    }
    return str(version), listed


def _method_id(number: Any) -> int:
    if type(number) is not int or not 0 < number <= 0xFFFF:
        raise ValueError(f"{number!r} is not the number of a method")
    return number
