"""Serves the health probes of `rpcfw run --probes` when the server runs in a single process.

The probes have their own thread, so that ``/livez`` answers even while an import or a lifespan blocks the main thread.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future

from rpcfw._cli.output import say
from rpcfw._cli.serve.registrations import probe_errors
from rpcfw.probes import Check, ServerChecks, probe_pages


class ProbeThread:
    """A context manager that answers HTTP liveness and readiness requests from a background thread.

    Before the server starts and after it stops, the process is reported as alive but not ready.

    Args:
        listen: The host and port.

    Raises:
        CommandError: If the address cannot be used.
    """

    def __init__(self, listen: str) -> None:
        self._listen = listen
        self._serving: tuple[ServerChecks, asyncio.AbstractEventLoop] | None = None
        self._not_ready = Check("listening", "the server is not listening yet")
        self._address: Future[str] = Future()
        self._stop: Future[None] = Future()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run()), name="rpcfw-probes", daemon=True
        )

    def __enter__(self) -> ProbeThread:
        self._thread.start()
        try:
            with probe_errors(self._listen):
                say(f"probes: http://{self._address.result()}/livez and /readyz")
        except BaseException:
            # Wait for the thread now. Closing its event loop starts another thread, which can crash the interpreter if
            # that is already exiting.
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop.set_result(None)
        self._thread.join()

    @contextlib.contextmanager
    def checking(self, checks: ServerChecks) -> Iterator[None]:
        """Answer HTTP health requests by running `checks` on the current event loop.

        The requests time out while the loop is blocked.
        """
        with checks.measuring_lag():
            self._serving = checks, asyncio.get_running_loop()
            try:
                yield
            finally:
                self._not_ready = Check("draining", "the server is shutting down")
                self._serving = None

    async def _run(self) -> None:
        try:
            # The second argument of `_check` is the result while no server runs. A `Check` with only a name passes.
            async with probe_pages(
                self._listen,
                lambda: self._check(ServerChecks.alive, Check("loop")),
                lambda: self._check(ServerChecks.ready, self._not_ready),
            ) as pages:
                self._address.set_result(pages.address)
                await asyncio.wrap_future(self._stop)
        except Exception as error:
            if self._address.done():
                raise
            self._address.set_exception(error)

    async def _check(self, check: Callable[[ServerChecks], list[Check]], default: Check) -> list[Check]:
        if (serving := self._serving) is None:
            return [default]
        checks, loop = serving

        async def run() -> list[Check]:
            return check(checks)

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), loop))
