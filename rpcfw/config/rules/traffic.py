"""`TrafficRules`, which connects stored rules to clients, and applies their rate limits on servers."""

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Awaitable, Sequence
from typing import Any

from rpcfw._core.call import Call, Handler
from rpcfw._core.interface import ServiceSpec
from rpcfw._core.interface.spec import ServerHooks
from rpcfw._core.text.method_names import selectors
from rpcfw.config.config import default_sources
from rpcfw.config.rules.calls import Subscription, log_unmatched
from rpcfw.config.rules.follower import Follower, first_document, open_all
from rpcfw.config.rules.matching import RuleKey, unmatched
from rpcfw.config.rules.model import RateLimitRule, Rules
from rpcfw.config.rules.routing import blame
from rpcfw.config.source import Source
from rpcfw.errors import RpcError
from rpcfw.middleware.rate import RateLimit, per_caller


class TrafficRules(ServerHooks):
    """Timeouts, retries, routing and rate limits that you can change while clients and servers are running.

    Pass the object to clients as `rules`, and to servers as middleware. They can share it. The sources are followed
    for as long as one of them is open.

    Args:
        sources: The files, folders or store URLs that hold the `[rpcfw.rules]` table, as for `Config`.

    Raises:
        ConfigError: A URL is invalid, or a file is missing or cannot be parsed. An invalid rule is only logged.

    Example:
        ```python
        rules = rpcfw.config.TrafficRules("etcd://127.0.0.1:2379/shop/config.json")
        client = rpcfw.connect("zeroconf://", rules=rules)
        server = rpcfw.serve(Shop(), middleware=[rules])
        ```
    """

    # Marks this as rpcfw's own middleware, whose behavior is known (see `_core/checks/built_in.py`).
    _is_built_in = True

    def __init__(self, *sources: str | os.PathLike[str] | Source) -> None:
        self._sources = sources or tuple(default_sources())
        self._initial = [(source, first_document(source)) for source in open_all(self._sources)]
        self._methods: dict[str, set[str]] = {}
        self._unmatched: dict[RuleKey, str] = {}
        # Connections belong to an event loop, and each blocking client has its own.
        self._followers: dict[asyncio.AbstractEventLoop, Follower] = {}
        self._limits: dict[Follower, _Limits] = {}

    def for_client(self) -> Subscription:
        """Return a client's subscription to the rules. `rpcfw.connect` calls this."""
        return Subscription(self._acquire)

    @contextlib.asynccontextmanager
    async def server_lifespan(self) -> AsyncGenerator[None]:
        """Follow the rules while a server runs. `Server` enters this before it starts listening."""
        follower = self._acquire()
        try:
            await follower.wait()
            self._report(follower.rules)
            yield
        finally:
            await follower.release()

    def __call__(self, handler: Handler) -> Handler:
        """Wrap a server's handler in the rate limits."""

        def limit(call: Call) -> Awaitable[Any]:
            if call.server_context is None:
                raise TypeError(
                    "TrafficRules is server middleware; on a client, use connect(..., rules=rules)"
                )
            # Inside `only_for`, the server does not enter the lifespan, so the first call starts the follower.
            follower = self._followers.get(asyncio.get_running_loop()) or self._acquire()
            if not follower.is_ready:
                return limit_when_ready(follower, call)
            limiter = self._limits[follower].of(call, follower.rules)
            return handler(call) if limiter is None else limiter(handler)(call)

        async def limit_when_ready(follower: Follower, call: Call) -> Any:
            await follower.wait()
            return await limit(call)

        return limit

    def _add_services(self, specs: Sequence[ServiceSpec]) -> None:
        """Record the served methods, to detect rate limits that match none. `Server` calls this."""
        for spec in specs:
            self._methods.setdefault(spec.name, set()).update(each.name for each in spec.methods.values())

    def _report(self, rules: Rules) -> None:
        """Log each rate limit that matches none of the served methods, once."""
        # `unmatched` takes the nodes of each service, which only clients know. Given no nodes, it only checks the
        # service and method names in the rules. Each key of its result is `(target, kind of rule, key)`.
        found = unmatched(rules, dict.fromkeys(self._methods, ()), self._methods, is_complete=False)
        log_unmatched(
            {key: found[key] for key in found if key[1] == "rate_limit" and key not in self._unmatched}
        )
        self._unmatched = found

    def _acquire(self) -> Follower:
        """Return the follower of the running event loop, creating it if necessary, and add one user to it."""
        loop = asyncio.get_running_loop()

        def forget(ended: Follower) -> None:
            # A follower can report its end twice. By the second time, the loop may have a new follower.
            if self._limits.pop(ended, None) is not None:
                del self._followers[loop]

        follower = self._followers.get(loop)
        if follower is None:
            follower = self._followers[loop] = Follower(self._sources, self._initial, self._report, forget)
            self._limits[follower] = _Limits()
        follower.users += 1
        return follower


class _NamedLimit(RateLimit):
    """A rate limit whose errors name the rule that set it."""

    def __init__(self, target: str, rule: RateLimitRule) -> None:
        super().__init__(rule.rate_per_s, rule.burst, key=per_caller if rule.per_caller else None)
        self._name = f"{target} rate_limit"
        self.rule = rule

    def _rejection(self, call: Call, reason: str, wait_s: float) -> RpcError:
        return blame(super()._rejection(call, reason, wait_s), self._name)


class _Limits:
    """The rate limiters of each service and method. A limiter keeps its tokens until its own rule changes."""

    def __init__(self) -> None:
        self._version: Rules | None = None
        self._limiters: dict[str, _NamedLimit] = {}
        self._by_path: dict[str, RateLimit | None] = {}

    def of(self, call: Call, version: Rules) -> RateLimit | None:
        """Return the limiter of the call's method, or otherwise that of its service."""
        if version is not self._version:
            self._version = version
            before, self._limiters = self._limiters, {}
            self._by_path = {}
            for target, table in version.services.items():
                if (rule := table.rate_limit) is None:
                    continue
                known = before.get(target)
                if known is None or known.rule != rule:
                    known = _NamedLimit(target, rule)
                self._limiters[target] = known
        method = call.method
        if method.path not in self._by_path:
            found = map(self._limiters.get, selectors(method.service, method.name))
            self._by_path[method.path] = next((each for each in found if each is not None), None)
        return self._by_path[method.path]
