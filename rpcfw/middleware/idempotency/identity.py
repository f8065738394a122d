"""Identifies duplicate calls by their idempotency key, method, user and arguments."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

import msgspec

from rpcfw._core.call import Call
from rpcfw._core.codec.models import pack_revealing
from rpcfw._core.codec.unset import with_text_keys
from rpcfw._core.idempotency_keys import KEY
from rpcfw._core.principal import NOBODY
from rpcfw.errors import Code, RpcError

_MAX_KEY_BYTES = 256
_DIGEST_BYTES = 16


def _pack(value: Any) -> Any:
    return with_text_keys(pack_revealing(value))


_encode_sorted = msgspec.msgpack.Encoder(enc_hook=_pack, order="deterministic").encode
_encode_unsorted = msgspec.msgpack.Encoder(enc_hook=_pack).encode


def key_of(call: Call, metadata: Mapping[str, str | bytes]) -> bytes:
    """Return the idempotency key scoped to the call's method and user, or empty bytes if there is no key.

    Raises:
        RpcError: `INVALID_ARGUMENT` if the key is too long.
    """
    given = metadata.get(KEY, b"")
    key = given.encode() if isinstance(given, str) else given
    if len(key) > _MAX_KEY_BYTES:
        raise RpcError(
            Code.INVALID_ARGUMENT,
            f"{call.method.path}: the idempotency key is {len(key):,} bytes long; the maximum is {_MAX_KEY_BYTES}",
            executed=False,
        )
    if not key:
        return b""
    path = call.method.path.encode()
    # A fake context in a test may have no principal.
    user: str = getattr(call.server_context, "principal", NOBODY).name
    if not user:
        return path + b"\0" + key
    return path + b"\1" + _digest(user.encode(errors="surrogatepass")) + key


def digest_of(arguments: tuple[Any, ...]) -> bytes:
    """Return a hash of the call's arguments, or empty bytes if they cannot be serialized.

    Serialization can only fail for in-process calls.
    """
    try:
        encoded = _encode_sorted(arguments)
    except Exception:  # only mappings with string keys can be sorted; others keep their original order
        try:
            encoded = _encode_unsorted(arguments)
        except Exception:
            return b""
    return _digest(encoded)


def reused_key(call: Call) -> RpcError:
    """Create the error for an idempotency key that was reused with different arguments."""
    key = call.metadata[KEY]
    if isinstance(key, bytes):
        with contextlib.suppress(UnicodeDecodeError):
            key = key.decode()
    return RpcError(
        Code.INVALID_ARGUMENT,
        f"{call.method.path}: the key {key!r} was already used with other arguments, so this call "
        "was not run; use a unique idempotency key for each call",
        executed=False,
    )


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
