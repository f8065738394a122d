"""Which calls are the same one: those with the same key, of the same method and user, with the same arguments."""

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
    """The key of a call with that of its method and its user; empty when it has none.

    Raises RpcError INVALID_ARGUMENT for a key that is too long.
    """
    given = metadata.get(KEY, b"")
    key = given.encode() if isinstance(given, str) else given
    if len(key) > _MAX_KEY_BYTES:
        raise RpcError(
            Code.INVALID_ARGUMENT,
            f"{call.method.path}: a key of {len(key):,} bytes is over the {_MAX_KEY_BYTES} that a key may have",
            executed=False,
        )
    if not key:
        return b""
    path = call.method.path.encode()
    # a context that was written for a test may have no principal
    user: str = getattr(call.server_context, "principal", NOBODY).name
    if not user:
        return path + b"\0" + key
    return path + b"\1" + _digest(user.encode(errors="surrogatepass")) + key


def digest_of(arguments: tuple[Any, ...]) -> bytes:
    """The same for equal arguments. Empty for what cannot be encoded, which no peer has sent."""
    try:
        encoded = _encode_sorted(arguments)
    except (
        Exception
    ):  # mappings are sorted only by text; those with other keys stay in the order that was sent
        try:
            encoded = _encode_unsorted(arguments)
        except Exception:
            return b""
    return _digest(encoded)


def reused_key(call: Call) -> RpcError:
    """The error for a key that came before with other arguments."""
    key = call.metadata[KEY]
    if isinstance(key, bytes):
        with contextlib.suppress(UnicodeDecodeError):
            key = key.decode()
    return RpcError(
        Code.INVALID_ARGUMENT,
        f"{call.method.path}: the key {key!r} belongs to a call with other arguments that came before, and this one "
        "has not run; give each call a key of its own",
        executed=False,
    )


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
