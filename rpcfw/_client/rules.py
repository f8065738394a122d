"""The protocols through which a client follows traffic rules. `rpcfw.config` implements them."""

from __future__ import annotations

from typing import Protocol

from rpcfw._core.call import Handler
from rpcfw._core.checks.arguments import check_object


class ClientRules(Protocol):
    """One client's subscription to traffic rules."""

    def start(self) -> None:
        """Start following the rules on the running event loop."""

    def with_timeouts(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls get their rules, including the timeout."""
        ...

    def without_timeouts(self, handler: Handler) -> Handler:
        """Wrap a handler so that calls get their rules, but keep their deadline."""
        ...

    async def close(self) -> None:
        """Stop following the rules."""


class RuleProvider(Protocol):
    """Traffic rules that clients can follow, such as `rpcfw.config.TrafficRules`."""

    def for_client(self) -> ClientRules:
        """Return a new subscription. This does no I/O."""
        ...


def subscribe(rules: RuleProvider | None) -> ClientRules | None:
    """Validate the `rules` argument of a client, and return the client's subscription."""
    if rules is None:
        return None
    check_object(rules, "rules", "for_client", 'rpcfw.config.TrafficRules("rpcfw.toml")')
    return rules.for_client()
