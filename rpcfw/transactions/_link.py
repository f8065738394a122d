"""The client of one participating service, which sends each follow-up to the database that its step used."""

from __future__ import annotations

import asyncio
import copy
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from rpcfw._client.client import DEFAULT_TIMEOUT_S, connect
from rpcfw._core.call import MAX_TIMEOUT_S, Call, Handler
from rpcfw._core.call_route import ExactRoute
from rpcfw._core.endpoint import LOCAL_URL
from rpcfw._core.idempotency_keys import is_replicated_service
from rpcfw._core.interface import spec_of, specs_of
from rpcfw._core.runtime.rng import new_rng
from rpcfw._core.text.logs import get_logger
from rpcfw._protocols.calls.stub import as_coroutine_function, stub_class, with_options
from rpcfw.errors import Code, RpcError
from rpcfw.transactions._awaiting import ExpectedCall
from rpcfw.transactions._branches import branches_of
from rpcfw.transactions._context import DATABASE_KEY, current_block, in_trace
from rpcfw.transactions._enlisting import NEVER, REPLAYED, SEVERAL, UNSENT, Enlisting, Place, reply_of
from rpcfw.transactions._markers import STEP_TIMEOUT_S, Step
from rpcfw.transactions._methods import COMPLETE
from rpcfw.transactions._participant import ABSENT, ABSENT_IN_COPY, ELSEWHERE, FOUND, NO_RECORD
from rpcfw.transactions._store import now_ms
from rpcfw.transactions.coordinator.machine import Message
from rpcfw.transport import Transport

_MAX_CONCURRENT_ACTIONS = 64
_REGISTRATION_S = 20.0


class Link:
    """The caller behind a stub. It replaces its client when the application starts again."""

    def __init__(
        self, owner: object, servers: Sequence[Any], options: dict[str, Any], local: Transport
    ) -> None:
        options = {**options, "middleware": [*(options.get("middleware") or ())]}
        self.servers, self._owner, self._options, self._local = servers, owner, options, local
        self._connect(is_local=not servers)
        self.timeout_s, self.rules = self.client.timeout_s, self if self.client.rules else None

    def __repr__(self) -> str:
        return repr(self.client)

    async def open(self, *, is_local: bool) -> None:
        """Create a new client if the current one is closed, or has another destination."""
        if self.client._closed or is_local != self._is_local:
            await self.client.close()
            self._connect(is_local=is_local)

    def _connect(self, *, is_local: bool) -> None:
        options = {**self._options}
        middleware = options["middleware"]
        options["middleware"] = [Enlisting(self._owner, middleware), *middleware]
        if is_local:
            options.update(transports={"mem": self._local}, cluster=None, wait_for_ready=True)
            options["rules"] = None if self.servers else options.get("rules")
        self.client, self._is_local = connect(*[LOCAL_URL] if is_local else self.servers, **options), is_local
        self._limits: dict[str, asyncio.Semaphore] = {}
        self._unconfirmed: dict[str, int] = {}  # only has steps from the upgrade
        self._failing: dict[str, int] = {}

    def handler(self, call: Call) -> Awaitable[Any]:
        """Make a call with the current client."""
        return _expected(self.client.handler, call)

    def with_timeouts(self, handler: Handler) -> Handler:
        """Wrap a handler in the traffic rules of the current client."""

        def ruled(call: Call) -> Awaitable[Any]:
            rules = self.client.rules
            return handler(call) if rules is None else _expected(rules.with_timeouts(handler), call)

        return ruled

    def attach(self) -> asyncio.AbstractEventLoop:
        """Bind the current client to the running event loop, and return that loop."""
        return self.client.attach()

    def stub(self, interface: Any) -> Any:
        """Return a stub whose default timeout is long enough for each step."""
        stub, self.name = self.client.stub(interface), spec_of(interface).name
        if is_replicated_service(spec_of(interface)):
            return stub
        base, longer = stub_class(interface), {}
        for method in (method for spec in specs_of(interface) for method in spec.methods.values()):
            step = method.marker(Step)
            has_limit = step is not None and (step.external or step.timeout_s is not STEP_TIMEOUT_S)
            timeout_s = min(step.timeout_s + 1, MAX_TIMEOUT_S) if step and has_limit else 0
            if timeout_s > DEFAULT_TIMEOUT_S and "timeout_s" not in self._options:
                longer[method.attribute] = _with_default_timeout(getattr(base, method.attribute), timeout_s)
        return type(base.__name__, (base,), {"__doc__": base.__doc__, **longer})(self)

    async def act(self, message: Message, place: Place, timeout_s: float) -> str:
        """Run a follow-up. Return "" on success, or the reason why it cannot succeed. Raises RpcError."""
        if place.has_run == NEVER:
            return ""
        async with self._limits.setdefault(
            message.method + place.database, asyncio.Semaphore(_MAX_CONCURRENT_ACTIONS)
        ):
            with in_trace(place.trace):
                return await self._search(message, place, timeout_s)

    async def _search(self, message: Message, place: Place, timeout_s: float) -> str:
        """Ask one server after another, until one has the record of the step or proves that it did not run."""
        waits_since = self._unconfirmed.pop(message.branch, now_ms())  # any other result restarts the wait
        branches = branches_of(message.method.partition("/")[0])
        stub = with_options(
            self.client.stub(branches), timeout_s=timeout_s, metadata={DATABASE_KEY: place.database}
        )
        arguments = message.gid, message.branch, message.method, message.action
        servers, preferred = await self.client._servers(Call(spec_of(branches).methods["act"], arguments))
        preferred.add(place.server)
        excluded = await self.client._excluded(message.method.partition("/")[0])  # a last resort
        self._failing = {address: at for address, at in self._failing.items() if address in servers}
        shuffled = new_rng().sample([*servers], len(servers))
        replies, errors = set[str](), list[RpcError]()
        for address in sorted(
            shuffled,
            key=lambda each: (
                each in excluded,
                each not in preferred,
                self._failing.get(each, 0),
                each != place.server,
            ),
        ):
            try:
                if not servers[address]:
                    raise RpcError(Code.UNAVAILABLE, f"{address} cannot be reached")
                act = with_options(stub, route=ExactRoute(pinned=address)).act
                reply = await reply_of(act, *arguments)
            except RpcError as error:
                self._failing[address] = now_ms()
                # The follow-up itself has failed. A step may only exist in an excluded canary, so try that too.
                if error.code is Code.ABORTED and (address in excluded or not excluded):
                    raise
                errors.append(error)
                continue
            self._failing.pop(address, None)
            if place.has_run == REPLAYED and reply in (NO_RECORD, ABSENT):
                return ""
            if reply == ABSENT_IN_COPY and (address == place.server or self.client._cluster is None):
                reply = ABSENT  # the copy has replaced its original
            # A server of release 0.3.0 replies "" to an undo, whether or not it has the record.
            is_done = not reply or (reply == ABSENT and place.database and not place.has_run)
            if (reply == FOUND and place.server not in ("", SEVERAL)) or (
                is_done and (address == place.server or message.action == COMPLETE)
            ):
                return ""
            replies.add(reply)
        if aborted := [each for each in errors if each.code is Code.ABORTED]:
            raise aborted[0]
        if FOUND in replies and not (errors and place.server == SEVERAL):
            return ""
        if place.server == UNSENT and replies & {"", ABSENT}:
            return ""
        reason, cluster = _conclusion(place, replies, errors), self.client._cluster
        if not (reason or place.database or cluster is None or isinstance(cluster._source, Sequence)):
            if now_ms(-_REGISTRATION_S) < waits_since:
                self._unconfirmed[message.branch] = waits_since
                raise RpcError(
                    Code.UNAVAILABLE, "no server has confirmed the step; waiting for others to register"
                )
            get_logger("rpcfw.transactions").warning(
                "%r: %s is from rpcfw 0.3.0, and all listed servers have accepted its undo; if a shard is not listed, "
                "check its data", message.gid, message.method,
            )  # fmt: skip
        return reason


def _expected(handler: Handler, call: Call) -> Awaitable[Any]:
    """Make a call. If it is a step, its saga only commits if the result is awaited."""
    block = current_block.get()
    if block is None or block.is_closed or call.method.marker(Step) is None:
        return handler(call)

    async def send() -> Any:
        return await handler(call)

    sending = send()
    block.expected.append(ExpectedCall(call.method.path, sending))
    return sending


def _conclusion(place: Place, replies: set[str], errors: list[RpcError]) -> str:
    """Return the outcome of a follow-up if no server has confirmed that it has the record of the step."""
    if place.database and ABSENT in replies and not place.has_run:
        return ""
    if errors:
        raise max(errors, key=lambda error: error.code is Code.DEADLINE_EXCEEDED)
    if reasons := replies - {"", ABSENT, ABSENT_IN_COPY, ELSEWHERE}:
        return min(reasons)
    if not place.database:
        if "" in replies or (ABSENT in replies and not place.has_run):
            return ""
    elif ABSENT in replies:
        return NO_RECORD
    elif ABSENT_IN_COPY in replies:
        problem = (
            f"only a copy of the step's database has replied; if you renamed it, serve it at {place.server}"
        )
        raise RpcError(Code.UNAVAILABLE, problem)
    raise RpcError(
        Code.UNAVAILABLE,
        f"no server has the database that the step used at {place.server}; start one, with this version of rpcfw",
    )


def _with_default_timeout(method: Callable[..., Any], timeout_s: float) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(stub: Any, /, *arguments: Any, **keywords: Any) -> Any:
        stub = copy.copy(stub)
        stub._default_timeout_s = timeout_s
        return method(stub, *arguments, **keywords)

    return as_coroutine_function(call)
