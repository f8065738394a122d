"""Lets a server reject a datagram that sets a parameter which its method lacks.

Without a handshake, only the server can compare the two versions. A client therefore lists its parameters in each
datagram, with the digests of their encoded defaults. The list is constant, so the client does no work for each call.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Mapping
from typing import Final

import msgspec

from rpcfw._core.codec import plan_of_arguments
from rpcfw._core.codec.plan import in_one_buffer
from rpcfw._core.interface import REQUIRED, MethodSpec, Parameter
from rpcfw._core.metadata import Metadata

PARAMETERS: Final = ":parameters"
"""The metadata entry with the list, such as ``name,dry_run=1908338681``."""

_FLOAT64: Final = 0xCB  # msgpack's type byte
_decode_arguments = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


@functools.lru_cache(maxsize=1024)
def parameter_list(spec: MethodSpec) -> str:
    """Return the value of `PARAMETERS` for the calls of a method."""
    return ",".join(map(_entry, spec.parameters))


def _entry(parameter: Parameter) -> str:
    if parameter.default is REQUIRED:
        return parameter.name
    plan = plan_of_arguments("default", [(parameter.name, parameter.type, parameter.default)], REQUIRED)
    try:
        encoded = in_one_buffer(plan.encode)((parameter.default,))
    except Exception:  # no call can send this default, so every call sets the parameter
        return parameter.name
    return f"{parameter.name}={_digest(_decode_arguments(encoded)[parameter.name])}"


def unknown_parameters(spec: MethodSpec, metadata: Metadata) -> Mapping[str, str]:
    """Return the parameters in a request's list that a method lacks, with the digests of their defaults."""
    listed = metadata.get(PARAMETERS)
    if not listed or listed == parameter_list(spec):
        return {}
    entries = (entry.partition("=") for entry in str(listed).split(","))
    known = {parameter.name for parameter in spec.parameters}
    return {name: digest for name, _, digest in entries if name not in known}


def first_set(parameters: Mapping[str, str], arguments: bytes | memoryview) -> str:
    """Return the first of some parameters that does not have its default in a request, or an empty string."""
    for name, value in _decode_arguments(arguments).items():
        if name in parameters and parameters[name] != _digest(value):
            return name
    return ""


def _digest(value: msgspec.Raw) -> str:
    """Return the digest of an encoded value. Equal numbers, such as 0 and 0.0, have the same one."""
    encoded = bytes(value)
    if encoded[0] == _FLOAT64:
        number = msgspec.msgpack.decode(encoded, type=float)
        if number.is_integer() and abs(number) < 2**63:
            encoded = msgspec.msgpack.encode(int(number))
    return str(zlib.crc32(encoded))
