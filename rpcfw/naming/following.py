"""Lets `rpcfw.connect` follow a name, by presenting the name's holder as the only server in a registry."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator
from typing import Any

from rpcfw.errors import RpcError
from rpcfw.naming.address import endpoints_of
from rpcfw.naming.queries import POLL_S, current_holder, not_found_error, open_name
from rpcfw.naming.registry import NamingRegistry
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import wait_until

_WATCH_S = 1.0
"""How often a name is looked up while its holder works."""
_RECOVERY_S = 3.0
"""How long a holder may need to bind its name again, once an unreachable registry is back."""


def open_for_client(url: str) -> Any:
    """Open the registry URL that was passed to `connect`. If it has a name, the client follows that name."""
    _, name, _ = endpoints_of(url)
    return _NameWatch(url) if name else NamingRegistry.from_url(url)


class _NameWatch:
    """The part of `Registry` that a client needs.

    Registries do not report changes of names, so this class polls. It keeps the last holder while they cannot answer.
    """

    authoritative = True  # a server that has lost the name gets no more calls

    def __init__(self, url: str) -> None:
        self._registry, self._name = open_name(url)
        self._holder: Registration | None = None
        self._outage = self._not_bound = ""
        self._recovers_at = -math.inf
        self._wakeups: dict[str, asyncio.Event] = {}

    def __repr__(self) -> str:
        return f"{self._name!r} in {self._registry!r}"

    @property
    def problem(self) -> str:
        """Why the registries cannot answer, or the error for a name that is not bound, or an empty string."""
        return self._outage or self._not_bound

    async def watch(self, service: str) -> AsyncGenerator[frozenset[Registration], None]:
        """Yield the holder as a server of `service`, or no server, whenever that changes."""
        loop = asyncio.get_running_loop()
        wakeup = self._wakeups[service] = asyncio.Event()
        listed: frozenset[Registration] | None = None
        while True:
            wakeup.clear()
            await self._refresh()
            if not self._outage and (current := self._listing(service)) != listed:
                yield (listed := current)
            await asyncio.sleep(POLL_S)
            if listed:
                await wait_until(wakeup, loop.time() + _WATCH_S - POLL_S)

    def resolve_now(self, service: str) -> None:
        """Look the name up soon, because its holder is unavailable."""
        if service in self._wakeups:
            self._wakeups[service].set()

    async def close(self) -> None:
        """Close the connections to the registries."""
        await self._registry.close()

    async def _refresh(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            holder, settling_s = await current_holder(self._registry, self._name)
            may_return = self._holder is not None and (settling_s or loop.time() < self._recovers_at)
            if holder is not None:
                self._holder, self._not_bound = holder, ""
            elif not may_return and not self._not_bound:  # the error lists all names, so it is only made once
                self._not_bound = (await not_found_error(self._registry, self._name, 0.0)).message
                self._holder = None
        except RpcError as error:
            self._outage = self._outage or error.message  # each change of the text would be logged
            self._recovers_at = loop.time() + _RECOVERY_S
        else:
            self._outage = ""

    def _listing(self, service: str) -> frozenset[Registration]:
        holder = self._holder
        if holder is None:
            return frozenset()
        # The holder may serve more than the service that it has bound, but the version only describes that one.
        return frozenset(
            [holder if holder.service == service else Registration(service, holder.endpoint, "")]
        )
