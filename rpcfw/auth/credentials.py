"""Parses the bearer token and the delegated user from call metadata, without verifying them."""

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

_MAX_CACHED_LENGTH: Final = 4096
"""Metadata and tokens longer than this are not cached, because unauthenticated clients can send any number of them."""
_SALT: Final = secrets.token_bytes(32)


class Credentials(NamedTuple):
    """The credentials sent with a call, before they are verified.

    They consist of a bearer token and, optionally, the user on whose behalf the call is made. `digest` is the
    `token_hash` of the token.
    """

    token: str | None = None
    on_behalf_of: str | bytes | None = None
    digest: bytes = b""


_NONE: Final = Credentials()


def refused(why: str) -> RpcError:
    """Create the UNAUTHENTICATED error that an authenticator raises for invalid credentials.

    Args:
        why: The error message. It is sent to unauthenticated callers, so it must not reveal a token or describe valid
            credentials.

    Returns:
        An `RpcError` with ``executed=False``.
    """
    return RpcError(Code.UNAUTHENTICATED, why, executed=False)


def bearer_token(call: Call) -> str | None:
    """Return the token from the call's ``authorization: Bearer ...`` metadata, or None if there is none."""
    return credentials_in(call.metadata_bytes).token


def credentials_in(data: bytes, scheme: str = "Bearer") -> Credentials:
    """Return the credentials in encoded metadata, which are cached. `scheme` is accepted in addition to Bearer."""
    if not data:
        return _NONE
    return _read(data, scheme) if len(data) <= _MAX_CACHED_LENGTH else _read.__wrapped__(data, scheme)


def unverified_claims(token: str) -> Mapping[str, Any]:
    """Return the claims of a JSON Web Token without verifying its signature.

    Returns an empty dict if the token is not a JSON Web Token.
    """
    try:
        _, payload, _ = token.split(".")
        claims = json.loads(base64.urlsafe_b64decode(payload + "=" * (-len(payload) % 4)))
    except ValueError, RecursionError:
        return {}
    return claims if isinstance(claims, dict) else {}


def is_date(value: Any) -> TypeGuard[float]:
    """Return whether a claim is a valid JSON Web Token timestamp, meaning a finite number."""
    # Unlike `math.isfinite`, the comparison cannot raise OverflowError for a huge integer.
    return type(value) in (int, float) and abs(value) < 1e300


def token_hash(token: str) -> bytes:
    """Return a keyed hash of the token, which can be used for lookups without risking a timing attack."""
    return _hash(token) if len(token) <= _MAX_CACHED_LENGTH else _hash.__wrapped__(token)


def keyed(digest: bytes) -> bytes:
    """Hash a token's SHA-256 digest with a secret key to prevent timing attacks. Each process has its own key."""
    return hashlib.blake2b(digest, key=_SALT).digest()


@functools.lru_cache(maxsize=1024)
def _hash(token: str) -> bytes:
    return keyed(hashlib.sha256(token.encode()).digest())


@functools.lru_cache(maxsize=1024)
def _read(metadata_bytes: bytes, accepted: str) -> Credentials:
    metadata = unpack_metadata(metadata_bytes)
    authorization = metadata.get("authorization", "")
    scheme, _, token = authorization.partition(" ") if isinstance(authorization, str) else ("", "", "")
    token = token.strip() if scheme.lower() in ("bearer", accepted.lower()) else ""
    return Credentials(token or None, metadata.get(ON_BEHALF_OF), token_hash(token) if token else b"")
