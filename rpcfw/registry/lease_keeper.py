"""Creates, renews and removes a process's registrations in a lease-based store such as etcd or Redis.

A single task performs all operations in order, so operations on the same key never race. Like a Kubernetes controller,
it reconciles the store with the desired state and keeps retrying through outages. A `LeaseStore` communicates with the
store.

If a server cannot renew its registration, it logs a warning with the reason and keeps retrying. An expired etcd token
is replaced automatically.
"""

import asyncio
import contextlib
import dataclasses
import random
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from typing import Protocol

from rpcfw._core.runtime.notifier import wait_at_most, wait_until
from rpcfw._core.text.logs import get_logger
from rpcfw.errors import Code, RpcError
from rpcfw.registry.registration import Registration
from rpcfw.registry.remote import (
    StoreUnavailable,
    UnexpectedErrors,
    bytes_of,
    end_all,
    keep_running,
    store_backoff,
)

log = get_logger("rpcfw.registry")

_MAX_LOGGED_REASONS = 10
RENEWALS_PER_LEASE = 3
LEAVING_S = 1.0
"""The deregistration timeout in seconds. After the timeout, the entry is removed in the background or expires."""


class LeaseStore(Protocol):
    """The protocol for storing a process's registrations under leases. Any method may raise `StoreUnavailable`."""

    async def put(self, registration: Registration) -> None:
        """Store a registration, replacing any existing one with the same key."""
        ...

    async def remove(self, registration: Registration) -> None:
        """Delete a registration from the store, unless another process has overwritten it."""
        ...

    async def renew(self, registrations: Collection[Registration]) -> Iterable[str]:
        """Renew the leases of the registrations, and return the keys of those missing from the store."""
        ...

    async def end(self) -> None:
        """Clean up after all registrations have been removed, for example by revoking a shared lease."""
        ...


@dataclasses.dataclass(slots=True, eq=False)
class _Block:
    """The state of an `async with register()` block.

    `stored` is a future that completes once the registration has been stored.
    """

    registration: Registration
    stored: asyncio.Future[None]


class LeaseKeeper:
    """Writes this process's registrations to a store such as etcd or Redis, and keeps renewing their leases.

    Args:
        store: The store that holds the registrations.
        lease_s: The lease duration in seconds. Leases are renewed after a third of this time.
        timeout_s: The timeout for `register()`, in seconds.
        report: Called with each error message, and with an empty string on recovery.
        rng: The random number generator for jitter in renewals and retries.
        check: An additional check that raises `ValueError` for a registration that this store cannot hold. Every
            registration is checked with `bytes_of` first, so the default adds no restriction.
    """

    def __init__(
        self,
        store: LeaseStore,
        *,
        lease_s: float,
        timeout_s: float,
        report: Callable[[str], None],
        rng: random.Random,
        check: Callable[[Registration], object] = bytes_of,
    ) -> None:
        self._check = check
        self._store = store
        self._lease_s = lease_s
        self._timeout_s = timeout_s
        self._report = report
        self._rng = rng
        self._backoff = store_backoff(rng)
        self._open_blocks: dict[str, list[_Block]] = {}
        """The open `register()` blocks of each key. The store should have the registration of the last one."""
        self._pending: OrderedDict[str, Registration] = OrderedDict()
        """The keys that are out of date in the store, each with the registration to delete if it has no open block."""
        # The futures of the exiting `register()` blocks that wait for the store to be updated, by key.
        self._exit_waiters: dict[str, list[asyncio.Future[None]]] = {}
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._problem = ""
        self._reasons: set[str] = set()
        """The error messages that have been logged during the current outage."""
        self._renew_at = 0.0
        self._renewal_requested = False
        self._closed = False

    @contextlib.asynccontextmanager
    async def register(self, registration: Registration) -> AsyncIterator[None]:
        """Register a service for the duration of an `async with` block. See `Registry.register`."""
        if self._closed:
            raise RpcError(
                Code.FAILED_PRECONDITION, "the registry is closed; open a new one to register a service"
            )
        try:
            # Validate now, because the background task would retry an invalid registration until the timeout.
            bytes_of(registration)
            self._check(registration)
        except ValueError as error:
            raise RpcError(Code.INVALID_ARGUMENT, str(error), executed=False) from None
        block = _Block(registration, asyncio.get_running_loop().create_future())
        self._open_blocks.setdefault(registration.key, []).append(block)
        self._mark_changed(registration)
        try:
            async with asyncio.timeout(self._timeout_s):
                await block.stored
        except TimeoutError:
            self._drop(block)
            raise RpcError(Code.UNAVAILABLE, self._why_not_registered(registration), executed=False) from None
        except BaseException:
            self._drop(block)
            raise
        try:
            yield
        finally:
            if self._drop(block):
                await self._wait_for_update(registration.key)

    def renew_now(self) -> None:
        """Schedule an immediate renewal of all leases. Call this if the store may have lost registrations."""
        self._renewal_requested = True
        self._changed.set()

    async def close(self) -> None:
        """Remove all registrations and stop renewing their leases.

        Waits up to `LEAVING_S` seconds for the store to respond. Safe to call more than once.
        """
        self._closed = True
        for block in [block for stack in self._open_blocks.values() for block in stack]:
            self._drop(block)
        task, self._task = self._task, None
        if task is not None:
            # The task exits once it has removed the registrations. Do not wait for that if the store is failing.
            if not self._problem:
                await asyncio.wait([task], timeout=LEAVING_S)
            await end_all([task])
        for key in [*self._exit_waiters]:
            self._wake_exiting_blocks(key)
        self._pending.clear()
        self._report("")

    # ------------------------------------------------------------------------------------ the desired state

    def _desired(self, key: str) -> _Block | None:
        stack = self._open_blocks.get(key)
        return stack[-1] if stack else None

    def _drop(self, block: _Block) -> bool:
        """Handle the exit of a `register()` block, and return whether the store needs to be updated."""
        key = block.registration.key
        stack = self._open_blocks.get(key, [])
        if block not in stack:
            return False  # the registry was closed meanwhile
        was_desired = stack[-1] is block
        stack.remove(block)
        if not stack:
            del self._open_blocks[key]
        if not block.stored.done():
            block.stored.cancel()
        if was_desired:
            self._mark_changed(block.registration)
        return was_desired

    def _mark_changed(self, registration: Registration) -> None:
        self._pending[registration.key] = registration
        self._changed.set()
        if self._task is None or self._task.done():
            self._renew_at = asyncio.get_running_loop().time() + self._lease_s / RENEWALS_PER_LEASE
            self._task = asyncio.create_task(keep_running(self._run), name="rpcfw registrations")

    async def _wait_for_update(self, key: str) -> None:
        """Wait up to `LEAVING_S` seconds until a key is deleted, or has the registration of an earlier block again."""
        waiter = asyncio.get_running_loop().create_future()
        self._exit_waiters.setdefault(key, []).append(waiter)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVING_S):
                await waiter

    def _wake_exiting_blocks(self, key: str) -> None:
        for waiter in self._exit_waiters.pop(key, ()):
            if not waiter.done():
                waiter.set_result(None)

    def _why_not_registered(self, registration: Registration) -> str:
        why = self._problem or "the registry did not respond"
        return f"failed to register {registration.key} within {self._timeout_s:g} s: {why}"

    # ------------------------------------------------------------------------------------ the task

    async def _run(self) -> None:
        errors = UnexpectedErrors()
        while self._open_blocks or self._pending:
            self._changed.clear()
            try:
                await self._reconcile()
            except StoreUnavailable as error:
                problem = str(error)
            except Exception as error:  # unlike in `keep_running`, a change can end the backoff below
                problem = errors.record(error)
            else:
                self._set_problem("")
                self._backoff.reset()
                if self._open_blocks or self._pending:
                    await wait_until(self._changed, self._renew_at)
                else:
                    with contextlib.suppress(StoreUnavailable):
                        await self._store.end()
                continue
            self._set_problem(problem)
            # A change ends the backoff early, so that it does not delay new registrations.
            await wait_at_most(self._changed, self._backoff.next_s())

    async def _reconcile(self) -> None:
        """Renew the leases if they are due, then write new registrations to the store and delete withdrawn ones."""
        now = asyncio.get_running_loop().time()
        if self._renewal_requested:
            self._renewal_requested = False
            self._renew_at = now
        if now >= self._renew_at and self._open_blocks:
            desired = {key: stack[-1].registration for key, stack in self._open_blocks.items()}
            # Pending registrations need no renewal, because the loop below writes them.
            kept = [registration for key, registration in desired.items() if key not in self._pending]
            if kept:
                for key in await self._store.renew(kept):
                    self._pending.setdefault(key, desired[key])
            # The jitter spreads out the renewals of servers that started together. It never delays a renewal.
            self._renew_at = now + self._lease_s / RENEWALS_PER_LEASE * self._rng.uniform(0.8, 1.0)
        while self._pending:
            key, withdrawn = next(iter(self._pending.items()))
            block = self._desired(key)
            if block is not None:
                await self._store.put(block.registration)
            else:
                await self._store.remove(withdrawn)
            if self._desired(key) is not block:
                continue  # the registration changed during the request, so send it again
            self._pending.pop(key, None)
            # Also wake earlier blocks with this key. Their registration was superseded, so they would time out.
            for waiting in self._open_blocks.get(key, ()):
                if not waiting.stored.done():
                    waiting.stored.set_result(None)
            self._wake_exiting_blocks(key)

    def _set_problem(self, problem: str) -> None:
        if not problem:
            self._reasons.clear()
        elif problem not in self._reasons and len(self._reasons) < _MAX_LOGGED_REASONS:
            # `report` only logs the start of an outage. A store that comes back may then reject the credentials.
            if self._reasons and self._open_blocks:
                log.warning("registrations still cannot be stored or renewed: %s", problem)
            self._reasons.add(problem)
        self._problem = problem
        self._report(problem)
