"""Propagate: passes chosen metadata of the call being served on to the calls that its handler makes, hop after hop.

`PropagatePriority` does the same for the priority. The call being served is found by a context variable, which tasks
and `asyncio.to_thread` inherit. After OpenTelemetry's baggage.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection
from typing import Any

import msgspec

from rpcfw._core.call import Call, Handler, serving
from rpcfw._core.checks.arguments import check_text
from rpcfw._core.metadata import NO_METADATA, Metadata, pack_metadata, unpack_metadata
from rpcfw._core.principal import ON_BEHALF_OF
from rpcfw.errors import RpcError


class Propagate:
    """Client middleware that passes metadata on from the call being served to those that its handler makes.

        rpcfw.connect(url, middleware=[Propagate("user", "tenant", "x-request-id")])

    Metadata that a call was given by ``with_options(metadata=...)`` take precedence. Changes by the server's middleware
    are passed on. Calls that are made while none is being served, or within `rpcfw.detached`, get nothing.

    It works in tasks, in blocking methods that a server runs in a thread, and with the blocking clients that they use,
    but not in another process.

    Args:
        names: of metadata, in lower case. Names of rpcfw itself, which begin with a colon, are refused since they
            belong to a single call; so is ``on-behalf-of``, which `rpcfw.auth.OnBehalf` sends.
    """

    def __init__(self, *names: str) -> None:
        if not names:
            raise ValueError(
                'Propagate() passes nothing on: name the metadata, as in Propagate("user", "tenant")'
            )
        for name in names:
            check_text(name, "names", 'Propagate("user", "tenant")')
            if not name or name != name.lower():
                raise ValueError(
                    f"names: {name!r} is no name of metadata, which are in lower case: {name.lower()!r}"
                )
            if name.startswith(":"):
                fix = "; use PropagatePriority()" if name == ":priority" else ""
                raise ValueError(f"names: {name!r} is rpcfw's own, and about one call only{fix}")
            if name == ON_BEHALF_OF:
                raise ValueError(
                    f"names: a stranger who sends {name!r} to a public method would pose as any user further on; "
                    "use rpcfw.auth.OnBehalf(), which names who has logged in"
                )
        self._names = frozenset(names)

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a handler."""
        return propagating(handler, self._names)


def propagating(handler: Handler, names: Collection[str], default: Metadata = NO_METADATA) -> Handler:
    """A handler whose calls get these metadata from the call being served.

    Args:
        handler: makes the calls.
        names: of the metadata.
        default: used if the call being served lacks a name, or if there is none.
    """
    # The results for the last call are cached, since most calls have the same metadata.
    served, handed_on = b"", pack_metadata(default)
    own, merged = b"", handed_on

    def propagate(call: Call) -> Awaitable[Any]:
        nonlocal served, handed_on, own, merged
        origin = serving()
        if origin is None and not default:
            return handler(call)
        data = b"" if origin is None else origin.metadata_bytes
        if data != served:
            handed_on = pack_metadata({**default, **_chosen(data, names)})
            served, own, merged = data, b"", handed_on
        if not handed_on:
            return handler(call)
        if call.metadata_bytes != own:
            own = call.metadata_bytes
            merged = pack_metadata({**unpack_metadata(handed_on), **call.metadata}) if own else handed_on
        return handler(msgspec.structs.replace(call, metadata_bytes=merged))

    return propagate


def _chosen(data: bytes, names: Collection[str]) -> Metadata:
    try:
        metadata = unpack_metadata(data) if data else NO_METADATA
    except RpcError:  # the code that needs them reports that they cannot be read
        return NO_METADATA
    return {name: value for name, value in metadata.items() if name in names}
