"""`Transactions`, which connects the coordinator, the steps and the outbox of an application.

A step is a method that takes part in a saga. Its follow-ups are the methods that confirm or undo it once the saga is
decided. `Instance` coordinates the sagas that this process starts, `Participant` runs the steps that it serves, and
each `Link` is the client of one service.
"""

import asyncio
import contextlib
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Concatenate, Protocol, Self

from rpcfw._client.client import connect
from rpcfw._core.call import Call, Handler, outside_call
from rpcfw._core.checks.arguments import check_function, check_instance, check_number, check_object
from rpcfw._core.interface import MethodSpec, spec_of, specs_of
from rpcfw._core.runtime.backoff import Backoff
from rpcfw._server.lifespan import entered, sources_of
from rpcfw._server.served_methods import services_of
from rpcfw._server.server import Limits, Server, configured, serve
from rpcfw.errors import Code, RpcError
from rpcfw.transactions._awaiting import ExpectedCall
from rpcfw.transactions._block import run_block
from rpcfw.transactions._branches import branches_of, extend_logins
from rpcfw.transactions._context import current_block
from rpcfw.transactions._enlisting import Destination
from rpcfw.transactions._instance import Instance
from rpcfw.transactions._link import Link
from rpcfw.transactions._log import Status, statuses
from rpcfw.transactions._markers import Step, guard_implementation
from rpcfw.transactions._outbox import Outbox, Route, Sink, Topic
from rpcfw.transactions._participant import Participant
from rpcfw.transactions._store import Reserved, Store, check_name, fetch, is_extended, time_limit
from rpcfw.transactions.coordinator.delivery import RETRY_S
from rpcfw.transactions.coordinator.machine import Message
from rpcfw.transport import MemoryTransport


class _StubMethod[**P](Protocol):
    def __call__[T](self, interface: Callable[..., T], *servers: P.args, **options: P.kwargs) -> T: ...


def _typed_like_connect[**P](_: Callable[P, Any]) -> Callable[[Any], _StubMethod[P]]:
    """Make type checkers see a method as taking an interface, followed by the parameters of `connect`."""
    return lambda method: method


def _typed_like[**P, T](_: Callable[P, T]) -> Callable[[Any], Callable[Concatenate[Any, P], T]]:
    """Make type checkers see a method as having the signature of a function."""
    return lambda method: method


class Transactions:
    """The sagas, steps and outbox of one application. Create its server with `serve`, or use it with `async with`.

    Args:
        name: The name of the application. Its instances share a database and take over each other's work.
        store: The application's database.
        retry_s: How long to retry a failing follow-up before the transaction is stuck.
        keep_s: How long to keep finished transactions, the records of steps and the IDs of received messages.
        lease_s: How long an instance can be silent before another one takes over its transactions.
        keep_metadata: The metadata keys of a step, such as a tenant, that are stored for its follow-ups.
        role: The role that a coordinator needs to run follow-ups, if the server has authentication.

    Example:
        ```python
        transactions = Transactions("orders", SqlAlchemyStore("sqlite:///orders.db"))
        stock = transactions.stub(Stock, "tcp://127.0.0.1:7001")
        server = transactions.serve(Orders())
        ```
    """

    def __init__(  # noqa: PLR0913  # independent options
        self,
        name: str,
        store: Store,
        *,
        retry_s: float = RETRY_S,
        keep_s: float = 30 * 86_400.0,
        lease_s: float = 10.0,
        keep_metadata: Sequence[str] = (),
        role: str = "transactions",
    ) -> None:
        check_name(name, "name")
        # A `Store` is recognized by one of its methods. The last argument is the example for the error message.
        check_object(store, "store", "is_transient", 'SqlAlchemyStore("sqlite:///app.db")')
        for option, value in {"retry_s": retry_s, "keep_s": keep_s, "lease_s": lease_s}.items():
            check_number(value, option)
        self.name, self._role = name, role
        keys = [keep_metadata] if isinstance(keep_metadata, str) else keep_metadata
        self._keep_metadata = [key.lower() for key in keys]
        self._times = {"retry_s": retry_s, "keep_s": keep_s, "lease_s": lease_s}
        self._links: dict[str, Link] = {}
        self._routes: dict[str, list[Route]] = {}
        self._local = MemoryTransport()
        self._served = set[str]()
        self._is_in_memory = False
        self._running: contextlib.AsyncExitStack | None = None
        self._use(store)

    def _use(self, store: Store) -> None:
        self._store = store
        self._participant = Participant(store, self._times["keep_s"], self._keep_metadata, self._role)
        self._instance = Instance(store, Outbox(store, self.name, self._routes), self._act, **self._times)

    @contextlib.contextmanager
    def _in_memory(self, store: Store | None) -> Iterator[None]:
        """Connect all stubs to this object's own server. `testing/memory.py` calls this for a test."""
        self._check_stopped()
        before = self._store, self._participant, self._instance
        self._use(store or self._store)
        self._is_in_memory = self._participant.is_in_memory = True
        try:
            yield
        finally:
            self._store, self._participant, self._instance = before
            self._is_in_memory = False

    @_typed_like_connect(connect)
    def stub[T](self, interface: Callable[..., T], *servers: Any, **options: Any) -> T:
        """Return a stub whose steps take part in transactions. The other arguments are those of `rpcfw.connect`.

        Without servers, it calls the service that you pass to `serve`. Call this once for each service, before the
        application starts. Recovery reaches the service the same way.
        """
        name = spec_of(interface).name
        # If `Shop` inherits from `Stock`, the link for `Shop` is also stored under "Stock". That entry is not a
        # duplicate, and a stub for `Stock` replaces it.
        if name in self._links and self._links[name].name == name:
            raise ValueError(f"there is already a stub for {name}; use that one")
        if self._running is not None:
            self._check_reachable(name, servers)
        link = Link(self, () if self._is_in_memory else servers, options, self._local)
        stub: T = link.stub(interface)
        # The new link also serves the base interfaces that have no link yet.
        fallbacks = {spec.name: link for spec in specs_of(interface)}
        self._links = {**fallbacks, **self._links, name: link}
        return stub

    @_typed_like(serve)
    def serve(self, *services: Any, **options: Any) -> Server:
        """Create a server that runs this object and the steps of the services. It takes the options of `rpcfw.serve`.

        Raises:
            InterfaceError: A step lacks a follow-up, or does not use the session.
        """
        # `configured` adds the rate limits from the configuration of `rpcfw run`. Add them now, ahead of `_Steps`, so
        # that they reject a step before its database transaction starts.
        # `Limits()` is a placeholder, because only the middleware is needed here.
        _, with_configuration = configured(Limits(), [*options.pop("middleware", ())])
        middleware = [*with_configuration]
        lifespans = sources_of(options.pop("lifespan", None))
        # A service with saga steps gets a companion `Branches` service, which receives their follow-ups.
        branches_classes = {}
        steps = {}
        saga_methods = {}
        methods_to_guard = []
        for service, spec in services_of(services):
            for method in spec.methods.values():
                if (step := method.marker(Step)) is not None:
                    entries = self._participant.entries_of(service, method, step)
                    steps.update(entries)
                    methods_to_guard.append((type(service), method.attribute, step))
                    if step.kind != "inbox":
                        branches_classes[spec.name] = branches_of(spec.name)
                        saga_methods.update(dict.fromkeys(entries, method))
        # `extend_logins` inserts logins for follow-ups into `middleware`. Without any login, no role can be required.
        has_login = extend_logins(middleware, saga_methods, [*branches_classes.values()])
        role = self._role if has_login else None
        branches = {name: cls(self._participant, role) for name, cls in branches_classes.items()}

        @contextlib.asynccontextmanager
        async def running() -> AsyncIterator[None]:
            self._check_stopped()
            self._participant.steps = steps
            self._served = {spec.name for spec in server.specs}
            async with contextlib.AsyncExitStack() as stack:
                for lifespan in lifespans:
                    # The second argument is the time that a lifespan has to exit. Even with `grace_s=0`, it needs some
                    # time for its cleanup.
                    await stack.enter_async_context(entered(lifespan, lambda: server.grace_s or 1.0))
                await stack.enter_async_context(self)
                yield

        # Without other middleware, there is nothing for `_DatabaseName` to bypass.
        if middleware and branches:
            middleware.insert(0, _DatabaseName(self._participant, branches.values()))
        middleware.append(_Steps(self.name, self._participant, self._instance))
        server = serve(*services, *branches.values(), middleware=middleware, lifespan=running, **options)
        # `running` must not count as the user's own lifespan, which `_cli/serve/app_loader.py` checks for.
        server._has_user_lifespan = bool(lifespans)
        # Stubs without a URL reach this server through `_local`. A graceful shutdown calls `on_idle` once only such
        # calls remain, and `pause` then stops the background work from starting more.
        server._local_transport, server._drain.on_idle = self._local, self._instance.pause
        for service_class, attribute, marker in methods_to_guard:
            guard_implementation(service_class, attribute, marker)
        return server

    def saga(
        self, *, id: str | None = None, timeout_s: float = 30.0, retry_aborted: bool = False
    ) -> AbstractAsyncContextManager[str]:
        """Return a context manager that runs a transaction and yields its ID. It can have steps and reservations.

        The transaction commits when the block ends. It aborts if the block or any step raises. An inner block joins
        the outer one.

        Args:
            id: A unique ID, such as an order number, which prevents the block from running twice.
            timeout_s: The time after which the block is cancelled.
            retry_aborted: Whether the block runs again if the saga with this ID has aborted. It first waits up to
                `timeout_s` for that attempt to be undone.

        Raises:
            Aborted: The block timed out, raised `RpcError`, caught the error of a step, or did not await one.
            AlreadyStarted: The ID has been used.
            OutcomeUnknown: The database failed during the commit.
            RpcError: UNAVAILABLE if the database failed while `id` was stored. The block has not run.
        """
        check_number(timeout_s, "timeout_s")
        if id is not None:
            check_name(id, "id")
        check_instance(retry_aborted, "retry_aborted", bool, "True")
        if self._running is None:
            raise RuntimeError("not started; use transactions.serve(...) or `async with transactions`")
        self._participant.avoid_pool_deadlock()
        instance = self._instance
        return run_block(self, instance.active, instance.log, id, timeout_s, retry_aborted=retry_aborted)

    async def status(self, id: str) -> Status | None:
        """Return the status of a transaction, or None if it has not started or has been pruned."""
        found = await statuses(self._reader, "id = :id AND application = :name", id=id, name=self.name)
        return found[0] if found else None

    async def wait(self, id: str) -> Status:
        """Wait until a transaction is finished or stuck. Raises LookupError if it is unknown."""
        backoff = Backoff(0.01, 0.5)
        while (status := await self.status(id)) is not None:
            if status.is_finished or status.is_stuck:
                return status
            await asyncio.sleep(backoff.next_s())
        raise LookupError(f"the transaction {id!r} has not started, or has been pruned")

    async def wait_idle(self, timeout_s: float = 10.0) -> None:
        """Wait until all transactions have finished and the outbox is empty. Use this in tests.

        Raises:
            TimeoutError: Work remains after `timeout_s`. The message lists its errors.
        """
        query = """SELECT id, error FROM rpcfw_transactions WHERE application = :name AND delete_at IS NULL
            UNION ALL SELECT topic, error FROM rpcfw_outbox WHERE application = :name ORDER BY error DESC LIMIT 5"""
        backoff = Backoff(0.01, 0.2)
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_s
        while rows := await fetch(self._reader, query, name=self.name):
            if now() >= deadline:
                remaining = "; ".join(f"{name}: {error or 'in progress'}" for name, error in rows)
                raise TimeoutError(f"work remains after {timeout_s:g} s: {remaining}")
            await asyncio.sleep(backoff.next_s())

    @property
    def _reader(self) -> Store | Reserved:
        """The store for status queries. The reserved connections only exist while this object is running."""
        return self._store if self._running is None else self._instance.pools.status

    @contextlib.asynccontextmanager
    async def begin(self) -> AsyncIterator[Any]:
        """Yield a session for a local transaction, which commits when the block ends or you call `commit()`."""
        async with self._store.transaction() as connection:
            # SQLite's driver only begins a transaction before INSERT, UPDATE or DELETE, so run one that has no
            # effect.
            if self._store.dialect == "sqlite":
                await connection.execute("DELETE FROM rpcfw_outbox_keys WHERE 0", {})
            # Only `SqlAlchemyStore` offers a session that the block can commit early. That session does the check
            # below.
            if committing := getattr(connection, "committing_session", lambda: None)():
                yield committing
                return
            yield connection.session
            # If the block has caught a database error, PostgreSQL would silently turn the commit into a rollback.
            # This query raises in that case.
            async with time_limit():
                await connection.fetch("SELECT 1", {})

    @inspect.markcoroutinefunction
    def send[T](
        self, session: Any, topic: Topic[T], message: T, *, key: str | None = None
    ) -> Coroutine[Any, Any, str]:
        """Add a message to the outbox, and return its ID. It is delivered if the session commits.

        If you do not await the call, neither the session nor the enclosing saga commits.

        Args:
            session: Any session on this application's database.
            topic: The topic.
            message: The message.
            key: Messages with the same key are delivered one at a time, in the order of their commits.
        """

        async def send() -> str:
            async with time_limit():
                return await self._instance.outbox.send(session, topic, message, key)

        sending = send()
        expected = ExpectedCall(f"send() to {topic.name!r}", sending)
        self._expect_before_commit(session, expected)
        if (block := current_block.get()) is not None and not block.is_closed:
            block.expected.append(expected)
        return sending

    def _expect_before_commit(self, session: object, call: ExpectedCall) -> None:
        """Make a session's commit fail if `call` is never awaited. Only `SqlAlchemyStore` supports this."""
        if is_extended(self._store):
            self._store._expect_before_commit(session, call)

    def send_sync[T](self, session: Any, topic: Topic[T], message: T, *, key: str | None = None) -> str:
        """Add a message to the outbox through a sync SQLAlchemy `Session`, and return its ID. See `send`.

        You can call this in any thread, and in a process that has not started this object.
        """
        return self._instance.outbox.send_sync(session, topic, message, key)

    def route[T](self, topic: Topic[T], sink: Sink[T]) -> None:
        """Deliver a topic's messages to a stub's method or another async function. A topic can have several sinks."""
        check_function(sink, "sink", "a message", "a method of transactions.stub(...)")
        self._routes.setdefault(topic.name, []).append(Route(topic, sink))

    @inspect.markcoroutinefunction
    def is_new(
        self, session: Any, message_id: str | bytes, *, consumer: str = ""
    ) -> Coroutine[Any, Any, bool]:
        """Record a message from a broker in the session's transaction. Return False if it was already processed.

        If you do not await the call, the session does not commit.
        """
        checking = self._is_new(session, message_id, consumer)
        self._expect_before_commit(session, ExpectedCall("is_new()", checking))
        return checking

    async def _is_new(self, session: Any, message_id: str | bytes, consumer: str) -> bool:
        if not isinstance(message_id, str | bytes | bytearray | memoryview):
            raise TypeError(
                f"message_id must be str or bytes, not {message_id!r}; pass the message's unique ID"
            )
        if not message_id:
            raise ValueError(
                f"message_id must not be empty, but is {message_id!r}; give each message a unique ID"
            )
        message_id = message_id if isinstance(message_id, str) else bytes(message_id)
        async with time_limit():
            if is_extended(self._store):
                connection, schemas = await self._store._join_tenant(session)
            else:
                connection, schemas = await self._store.join(session), []
            consumer = f"{self.name}/{consumer}"
            return await self._participant.claim_message(connection, consumer, message_id, schemas)

    async def __aenter__(self) -> Self:
        """Open the store, and start the coordinator and the relay."""
        self._check_stopped()
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self._store.close)
            stack.push_async_callback(self._participant.close)
            stack.callback(self._served.clear)
            stack.push_async_callback(self._close_clients)
            for link in [*self._links.values()]:
                self._check_reachable(link.name, link.servers)
                await link.open(is_local=self._is_in_memory or not link.servers)
            async with time_limit():
                await self._store.open()
            # If this object is started during a call, its background tasks must not inherit that call or its caller.
            with outside_call():
                await stack.enter_async_context(self._instance.running())
            location = self._store._location if is_extended(self._store) else ""
            await self._participant.open(self._instance.pools.other, location)
            self._running = stack.pop_all()
        return self

    async def __aexit__(self, *error: object) -> None:
        """Stop. Another instance, or the next start, continues the unfinished work."""
        running = self._running
        self._running = None
        if running is not None:
            await running.aclose()

    def _check_reachable(self, name: str, servers: Sequence[Any]) -> None:
        if not (servers or name in self._served or self._is_in_memory):
            raise ValueError(
                f"the stub for {name} has no server; pass a URL to transactions.stub(...), or pass the service to "
                "transactions.serve(...)"
            )

    def _check_stopped(self) -> None:
        if self._running is not None:
            raise RuntimeError("already started; a server from transactions.serve(...) starts it for you")

    async def _close_clients(self) -> None:
        for link in self._links.values():
            await link.client.close()

    async def _act(self, message: Message, destination: Destination, timeout_s: float) -> str:
        """Send a follow-up for the coordinator, through the link of the step's service. See `Link.act`."""
        name = message.method.partition("/")[0]
        if name not in self._links:
            raise RpcError(
                Code.FAILED_PRECONDITION, f"{name} is unknown; call transactions.stub(...) for it at startup"
            )
        return await self._links[name].act(message, destination, timeout_s)


class _DatabaseName:
    """A middleware that answers `Branches.database`, the request for the ID of this server's database.

    A client makes that request with the metadata of the step that it is about to send. The user's middleware must not
    see it, because metadata such as a request signature is only valid for the step.
    """

    _is_built_in = True

    def __init__(self, participant: Participant, services: Iterable[object]) -> None:
        self._participant = participant
        self._paths = {spec_of(each).methods["database"].path for each in services}

    def __call__(self, handler: Handler) -> Handler:
        async def name() -> str:
            return self._participant.database

        return lambda call: name() if call.method.path in self._paths else handler(call)


class _Steps:
    """The server middleware that guards steps. `rpcfw.telemetry` reads its `gauges`."""

    # A server rejects methods with the `Step` marker at startup, unless a middleware lists the marker in `handles`.
    handles = (Step,)
    _is_built_in = True

    def __init__(self, application: str, participant: Participant, instance: Instance) -> None:
        # `telemetry/owners.py` finds this middleware by this attribute.
        self.transactions_name = application
        self._participant = participant
        self._instance = instance

    @property
    def gauges(self) -> list[tuple[str, str, str, float]]:
        return self._instance.gauges

    def replay_guards_of(self, method: MethodSpec) -> Handler | None:
        """Return a handler that runs a step's guards with its context and session, or None for another method.

        `guarding_replays` in `_server/served_methods.py` runs the handler when `IdempotencyCache` answers a call.
        """
        step = method.marker(Step)
        return None if step is None else functools.partial(self._participant.check_replay, step=step)

    def __call__(self, handler: Handler) -> Handler:
        def guard(call: Call) -> Any:
            step = call.method.marker(Step)
            return handler(call) if step is None else self._participant.call(call, step, handler)

        return guard
