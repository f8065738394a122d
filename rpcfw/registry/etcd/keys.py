"""Builds and parses the etcd keys of registrations, which have the form `prefix/service/address`."""

from urllib.parse import quote, unquote

from rpcfw.registry.etcd.gateway import base64_of
from rpcfw.registry.registration import Registration


def folder_of(prefix: str, service: str = "") -> str:
    """Return the key prefix for one service or for all services. Slashes in the service name are escaped."""
    return f"{prefix}/{quote(service, safe='')}/" if service else f"{prefix}/"


def key_of(prefix: str, registration: Registration) -> str:
    """Return the etcd key of a registration."""
    return folder_of(prefix, registration.service) + registration.endpoint.address


def range_of(folder: str) -> dict[str, str]:
    """Return the `key` and `range_end` fields that select all keys with the prefix `folder`."""
    # The end is exclusive. Incrementing the last character gives the first key without the prefix.
    end = folder[:-1] + chr(ord(folder[-1]) + 1)
    return {"key": base64_of(folder), "range_end": base64_of(end)}


def service_of(prefix: str, key: bytes) -> str:
    """Return the service name in a key, or an empty string if it is not a registration key."""
    text = key.decode(errors="replace")
    folder = folder_of(prefix)
    service, slash, address = text.removeprefix(folder).partition("/")
    return unquote(service) if text.startswith(folder) and slash and address else ""
