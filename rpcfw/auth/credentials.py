"""The credentials in the metadata of a call: a bearer token, and the user it is made for. Nothing is checked here."""

from __future__ import annotations

import base64
import functools
import hashlib
import json
import secrets
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, TypeGuard

from rpcfw._core.call import Call
from rpcfw._core.metadata import unpack_metadata
from rpcfw._core.principal import ON_BEHALF_OF
from rpcfw.errors import Code, RpcError

_MAX_CACHED: Final = 4096
"""Longer metadata and tokens are read anew for each call, since strangers can send any number of them."""
_SALT: Final = secrets.token_bytes(32)


class Credentials(NamedTuple):
    """The credentials of a call."""

    token: str | None = None
    on_behalf_of: str | bytes | None = None


_NONE: Final = Credentials()


def refused(why: str) -> RpcError:
    """What an authenticator raises for wrong credentials: UNAUTHENTICATED, and no handler has run.

    The text goes to strangers: say neither a token nor what it would take.
    """
    return RpcError(Code.UNAUTHENTICATED, why, executed=False)


def bearer_token(call: Call) -> str | None:
    """The token that a call has as ``authorization: Bearer ...``, None without one."""
    return credentials_of(call).token


def credentials_of(call: Call) -> Credentials:
    """The credentials in the metadata of a call, which are the same for most calls of a client."""
    data = call.metadata_bytes
    if not data:
        return _NONE
    return _read(data) if len(data) <= _MAX_CACHED else _read.__wrapped__(data)


def unverified_claims(token: str) -> Mapping[str, Any]:
    """Return the claims of a JSON Web Token without checking its signature. Other tokens have none."""
    try:
        _, payload, _ = token.split(".")
        claims = json.loads(base64.urlsafe_b64decode(payload + "=" * (-len(payload) % 4)))
    except (ValueError, RecursionError):
        return {}
    return claims if isinstance(claims, dict) else {}


def is_date(value: Any) -> TypeGuard[float]:
    """Return whether a claim is a finite number, as the dates of a JSON Web Token must be."""
    return type(value) in (int, float) and abs(value) < 1e300


def token_hash(token: str) -> bytes:
    """A token's SHA-256, hashed again with a key of this process: how long it takes to find it tells nothing."""
    return _hash(token) if len(token) <= _MAX_CACHED else _hash.__wrapped__(token)


def keyed(digest: bytes) -> bytes:
    """The same for a token of which only the SHA-256 is known."""
    return hashlib.blake2b(digest, key=_SALT).digest()


@functools.lru_cache(maxsize=1024)
def _hash(token: str) -> bytes:
    return keyed(hashlib.sha256(token.encode()).digest())


@functools.lru_cache(maxsize=1024)
def _read(metadata_bytes: bytes) -> Credentials:
    metadata = unpack_metadata(metadata_bytes)
    authorization = metadata.get("authorization", "")
    scheme, _, token = authorization.partition(" ") if isinstance(authorization, str) else ("", "", "")
    is_bearer = scheme.lower() == "bearer"
    return Credentials(token.strip() or None if is_bearer else None, metadata.get(ON_BEHALF_OF))
