"""The metadata keys that let a server detect a retried call, and the reports of keys that have no effect.

The metadata keys are part of the wire protocol.
"""

import functools
import re
from collections.abc import Container, Mapping
from contextvars import ContextVar
from typing import Final

from rpcfw._core.interface import CallKind, MethodSpec, ServiceSpec
from rpcfw._core.metadata import unpack_metadata
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, Origin, ReferenceLost, RpcError

KEY: Final = ":key"
"""The idempotency key, which is the same for all attempts of a call."""
PACKED_KEY: Final = KEY.encode()
MEMORY: Final = ":memory"
"""The ID of the idempotency store that received the first attempt. Servers with another store must not run the call."""
SPAN: Final = ":span"
"""The seconds between the first possibly executed attempt and the call's deadline."""
AGE: Final = ":age"
"""For replicated services: the seconds since the first attempt, if an earlier attempt may have been executed."""
CHOSEN: Final = ":chosen"
"""Present if the caller supplied a binary key, so that the server must compare the arguments of its calls."""
BY_CALLER: Final = "caller"
"""The value of `CHOSEN` for a binary key that the caller has chosen."""
FORWARDED: Final = "1"
"""The value of `CHOSEN` for a binary key that may have been generated for another call."""
GENERATED: Final = "generated"
"""The value of `CHOSEN` for a generated key that a handler has received over gRPC, and forwards as text."""
UNIQUE: Final = ":unique"
"""Added by `IdempotencyCache` if it has replaced a key, and no other tenant can send the new one."""
KEY_ORIGIN: Final = "rpcfw-key-origin"
"""Over gRPC, where all keys are text: "generated", "chosen", or "header" if the caller has set the header itself.

Without it, the user agent decides.
"""
REDIRECTS: Final = ":redirects"
"""For replicated services: present if a follower should redirect the call instead of forwarding it."""
REPLICATED: Final = "replicated"
"""The schema name of the marker for methods whose calls are deduplicated by every server of the service."""
STORE_ADVICE: Final = (
    "use IdempotencyCache(store=RedisIdempotencyStore(url)), or store=MemoryIdempotencyStore() if you run a single "
    "process and accept that a restart forgets the keys"
)
"""The end of each error message about a chosen key that has no store."""
GENERATED_KEY_BYTES: Final = 16
_HEX_OF_GENERATED_KEY: Final = re.compile("[0-9a-f]{32}")

replicated_services: ContextVar[Container[str]] = ContextVar("rpcfw_replicated_services", default=())
"""The services that a client's servers have listed as replicated. The collection grows as the client connects.

It is set while a client builds its middleware, for `Retry`.
"""


class KeyedMetadata(bytes):
    """Encoded metadata that has an idempotency key.

    The dispatcher tests for this class, which is faster than searching the metadata of every call for the key.
    """


def has_generated_key(metadata: Mapping[str, str | bytes]) -> bool:
    """Return whether `IdempotencyKeys` has generated a call's key, which only the call's own retries repeat."""
    key = metadata.get(KEY, "")
    if isinstance(key, bytes):
        return len(key) == GENERATED_KEY_BYTES and metadata.get(CHOSEN, FORWARDED) == FORWARDED
    # Over gRPC, a generated key is sent in hexadecimal, and so looks like a hash that the caller has chosen.
    if metadata.get(CHOSEN) == GENERATED:
        may_be_generated = True
    elif KEY_ORIGIN in metadata:
        may_be_generated = metadata[KEY_ORIGIN] == "generated"
    else:
        may_be_generated = metadata.get("user-agent") == "rpcfw"
    return may_be_generated and _HEX_OF_GENERATED_KEY.fullmatch(key) is not None


def is_replicated_method(method: MethodSpec) -> bool:
    """Return whether a method belongs to a replicated service, which needs no `IdempotencyCache`."""
    return any(marker.schema_name == REPLICATED for marker in method.markers)


def is_replicated_service(service: ServiceSpec) -> bool:
    """Return whether a service is replicated. Either all of its methods have the marker, or none."""
    method = next(iter(service.methods.values()), None)
    return method is not None and is_replicated_method(method)


def is_lost_call(error: RpcError) -> bool:
    """Return whether a handler's error comes from a downstream call that was interrupted, and may have run.

    The dispatcher and `IdempotencyCache` then add the detail ``"outcome": "unknown"`` to the error.
    """
    is_lost = error.code is Code.UNAVAILABLE or isinstance(error, ReferenceLost)
    # An error that the handler created itself, or that says when to retry, is a rejection and not an interruption.
    is_deliberate = error.origin is Origin.LOCAL or "retry_after_s" in error.details
    return is_lost and not is_deliberate and error.executed is None


def check_uncached_key(method: MethodSpec, packed: bytes) -> None:
    """Report a call that needs its idempotency key, although no cache will handle that key.

    A key that was chosen in rpcfw's own client raises RpcError. Any other is only logged, because webhook senders and
    SDKs add the header to every request.
    """
    if method.idempotent or is_replicated_method(method):
        return
    metadata = unpack_metadata(packed)
    if not metadata.get(KEY):
        return
    if metadata.get(KEY_ORIGIN) == "chosen":
        message = (
            f"{_why_ignored(method)}, or send the key as other metadata and detect duplicates in the handler"
        )
        raise RpcError(Code.FAILED_PRECONDITION, message, executed=False)
    _warn_once(method)


@functools.lru_cache(maxsize=4096)
def _warn_once(method: MethodSpec) -> None:
    get_logger("rpcfw").warning("%s, or detect duplicates in the handler", _why_ignored(method))


def _why_ignored(method: MethodSpec) -> str:
    reason = "streams do not support keys; use a unary method"
    if method.kind is CallKind.UNARY:
        reason = "the server has no idempotency cache; add `IdempotencyCache(store=...)` to its middleware"
    return f"{method.path}: idempotency keys cannot prevent duplicate calls: {reason}"
