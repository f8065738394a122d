"""Identifies duplicate calls by their idempotency key, method, user and arguments.

A key of type `bytes` does not match across protocols.
"""

import contextlib
import re
from collections.abc import Mapping
from hashlib import blake2b
from uuid import UUID

import msgspec

from rpcfw._core.call import Call, hooks_of
from rpcfw._core.failures.public import with_advice
from rpcfw._core.idempotency_keys import KEY, has_generated_key
from rpcfw._core.references import REFERENCE_KEY
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.middleware.idempotency.digest import FORMAT, digest_of, given_arguments

_MAX_KEY_BYTES = 256
_DIGEST_BYTES = 16
_RANDOM_UUID = re.compile(
    r'"?[0-9a-f]{8}-?[0-9a-f]{4}-?[47][0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}"?', re.IGNORECASE
)
"""A UUID of version 4 or 7. The IETF's draft of the `Idempotency-Key` header puts it in quotes."""
_KEY_OF_STEP = re.compile("after [0-9a-f]{32}|[0-9a-f]{32}-(complete|undo)")
"""A key with the random ID of a saga's step: that of a step that is sent again after its undo, or of a follow-up."""


def key_of(call: Call, metadata: Mapping[str, str | bytes], scope: object = None) -> bytes:
    """Return the idempotency key scoped to the call's method, user and `scope`, or empty bytes if there is no key.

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
    # The bytes 0, 1 and 2 below separate the parts, so that keys with different parts cannot be equal.
    path = call.method.path.encode()
    user = user_of(call)
    if scope is not None:
        if not isinstance(scope, str | bytes | int | tuple | UUID):  # an object can change between attempts
            raise TypeError(
                f"the scope of IdempotencyCache returned {type(scope).__name__}; return its ID as a string"
            )
        path += b"\2" + _digest(msgspec.msgpack.encode(scope, order="deterministic"))
    if not user:
        return path + b"\0" + key
    return path + b"\1" + _digest(user.encode(errors="surrogatepass")) + key


def user_of(call: Call) -> str:
    """Return the name of a call's authenticated user, or an empty string."""
    return call.principal.name


def is_random(metadata: Mapping[str, str | bytes]) -> bool:
    """Return whether the key of a call is random, so that no other caller will choose it too."""
    key = metadata[KEY]
    if isinstance(key, bytes):
        key = key.hex()
    return has_generated_key(metadata) or bool(_RANDOM_UUID.fullmatch(key) or _KEY_OF_STEP.fullmatch(key))


def shared_key_error(call: Call, *, has_dependencies: bool, one_tenant_fix: str) -> RpcError | None:
    """Return an error if another tenant could choose the key of a call too, and would then get the same result.

    Args:
        call: A call whose key has no scope.
        has_dependencies: Whether its method has dependencies or guards, which may select one of the user's tenants.
        one_tenant_fix: How a program declares that it has only one tenant.
    """
    metadata = call.metadata
    if is_random(metadata) or (user_of(call) and not has_dependencies):
        return None
    message = (
        f"{call.method.path}: another caller could also choose the idempotency key {metadata[KEY]!r}; send a random "
        "UUID (version 4 or 7), or give the server an IdempotencyCache with a scope= that returns the tenant. If there "
        f"is only one tenant, use {one_tenant_fix}"
    )
    return RpcError(Code.INVALID_ARGUMENT, message, executed=False)


def digest_of_call(call: Call) -> bytes:
    """Return a hash of a call's arguments, and of its object if the call is made on a reference."""
    objects = hooks_of(call.server_context)._remote_objects()
    arguments = given_arguments(call.method, call.arguments)
    if objects is None or not objects.identities:
        return digest_of((None, arguments))
    return digest_of((objects.target_of(call), arguments), objects.identities)


def is_reused(call: Call, digest: bytes, stored: bytes) -> bool:
    """Return whether a stored digest belongs to other arguments than those of a call, which have `digest`."""
    # An empty stored digest matches any arguments. A digest in the current format is compared directly.
    if not stored or stored[: len(FORMAT)] == FORMAT:
        return stored not in (b"", digest)
    try:
        # A digest without the prefix has format 0, which hashes the arguments in this way.
        return stored != _digest(msgspec.msgpack.encode(call.arguments, order="deterministic"))
    except Exception:  # format 0 is only reproducible for the types that msgspec supports
        return False


def reused_key(call: Call) -> RpcError:
    """Create the error for an idempotency key that was reused with different arguments."""
    key = call.metadata[KEY]
    if isinstance(key, bytes):
        with contextlib.suppress(UnicodeDecodeError):
            key = key.decode()
    or_object = " or on another object" if REFERENCE_KEY in call.metadata else ""
    error = RpcError(
        Code.INVALID_ARGUMENT,
        f"{call.method.path}: the key {key!r} was already used with other arguments{or_object}, so this call "
        "was not run; use a unique idempotency key for each call. If this is a retry, the first attempt may have run",
        executed=False,
    )
    with_advice(
        error, "a value from a default_factory or a hook differs each time, so always send it", separator=": "
    )
    if call.method.oneway:  # the caller gets no reply
        get_logger("rpcfw").warning("%s", error.message)
    return error


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
