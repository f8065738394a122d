"""Adds idempotency keys to the calls of replicated services, so that `Retry` can resend them to any member.

Only the stubs of a replicated class use this module, so other calls do no extra work. The calls of a separate interface
get their keys from the connection (`native/client/requests.py`).
"""

from asyncio import AbstractEventLoop
from collections.abc import Awaitable
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler
from rpcfw._core.checks.capabilities import inherits
from rpcfw._core.idempotency_keys import CHOSEN, FORWARDED, KEY, REDIRECTS
from rpcfw._core.metadata import add_metadata, pack_metadata
from rpcfw._protocols.calls.reply_stream import CloseAware
from rpcfw._protocols.calls.stub import Caller, PinAware
from rpcfw.middleware.idempotency.keys import IdempotencyKeys

_REDIRECT_METADATA = pack_metadata({REDIRECTS: "1"})
"""Encoded metadata that asks a follower to redirect the call to the leader."""
_REDIRECT_METADATA_PREFIX = b"\x82" + _REDIRECT_METADATA[1:]
"""The same entry after the msgpack header for a map of two entries (0x82). The second entry must be appended."""


class ReplicatedCaller(PinAware, CloseAware):
    """Wraps a client for the stubs of replicated services.

    Args:
        client: the client that sends the calls.
        follows_leader: whether followers should redirect calls instead of forwarding them.
    """

    def __init__(self, client: Caller, *, follows_leader: bool) -> None:
        self._client = client
        self._send = client.handler
        self._keys = IdempotencyKeys()
        self._follows_leader = follows_leader
        self.timeout_s = client.timeout_s
        self.rules = getattr(client, "rules", None)

    def __repr__(self) -> str:
        return repr(self._client)

    def attach(self) -> AbstractEventLoop:
        """Return the client's event loop."""
        return self._client.attach()

    def _with_pin_check(self, handler: Handler) -> Handler:
        return self._client._with_pin_check(handler) if inherits(self._client, PinAware) else handler

    async def _closes_before(self, time: float) -> bool:
        assert inherits(self._client, CloseAware)
        return await self._client._closes_before(time)

    def handler(self, call: Call, /) -> Awaitable[Any]:
        """Send a call, with an idempotency key unless its method is idempotent."""
        had_metadata = call.metadata_bytes
        if not call.method.idempotent:
            given, call = call, self._keys.with_key(call)
            # `with_key` returns the same object if the caller has supplied a key. Even a generated key that a handler
            # forwards needs `CHOSEN` here, so that the service detects if it is reused with other arguments.
            if call is given and isinstance(call.metadata[KEY], bytes):
                call = call.with_metadata({CHOSEN: call.metadata.get(CHOSEN, FORWARDED)})
        if self._follows_leader:
            if had_metadata:
                metadata = add_metadata(call.metadata_bytes, {REDIRECTS: "1"})
            elif call.metadata_bytes:
                # The generated key is the only entry. Appending it without its map header is faster than encoding both.
                metadata = _REDIRECT_METADATA_PREFIX + call.metadata_bytes[1:]
            else:
                metadata = _REDIRECT_METADATA
            call = msgspec.structs.replace(call, metadata_bytes=metadata)
        return self._send(call)
