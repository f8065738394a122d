"""Helpers that identify the calling client and validate its requests. They are shared by all registry servers."""

import re
from collections.abc import Sequence

from rpcfw._core.call import serving
from rpcfw.errors import Code, RpcError
from rpcfw.naming.interface import Bound, Claim
from rpcfw.naming.limits import MAX_LEASE_CHARACTERS, MAX_NAME, check_words
from rpcfw.naming.table import NameEntry
from rpcfw.registry.registration import Registration, from_network

MAX_AT_ONCE = 1000
"""The largest number of registrations, and of names, under one lease."""
# Matches the port in a peer's description, which may be followed by a certificate's subject in parentheses.
_PORT = re.compile(r":\d+(?= \(|$)")


def client_of_call() -> str:
    """Identify the current caller by its host address and, if it has a certificate, the certificate's subject."""
    call = serving()
    return _PORT.sub("", call.peer, count=1) if call is not None else ""


def check_lease(lease_s: float) -> None:
    """Raise `ValueError` if the lease duration is out of range."""
    if not 0.1 <= lease_s <= 86_400:
        raise ValueError(f"lease_s must be between 0.1 and 86400 seconds, got {lease_s!r}")


def checked(
    lease: str, registrations: Sequence[str], names: Sequence[Claim]
) -> list[tuple[str, Registration]]:
    """Validate a registration request, and return a list of `(json_text, registration)` tuples.

    Raises `RpcError` if the request is invalid.
    """
    check_words("lease", [lease], MAX_LEASE_CHARACTERS)
    check_words("name", [claim.name for claim in names], MAX_NAME)
    for what, given in (("registrations", registrations), ("names", names)):
        if len(given) > MAX_AT_ONCE:
            raise RpcError(
                Code.RESOURCE_EXHAUSTED,
                f"too many {what} for one lease: got {len(given):,}, but the limit is {MAX_AT_ONCE:,}; "
                "use several leases",
            )
    read = [(text, _read(text)) for text in registrations]
    for claim in names:
        _read(claim.registration)
    return read


def _read(text: str) -> Registration:
    try:
        registration = from_network(text)
        check_words("service", [registration.service], MAX_NAME)
    except ValueError as error:
        raise RpcError(Code.INVALID_ARGUMENT, str(error)) from None
    return registration


def bound(name: str, binding: NameEntry, now: float) -> Bound:
    """Convert the registry's record of a name binding to the `Bound` message that is sent to clients."""
    return Bound(name, binding.registration, now - binding.bound_at)
