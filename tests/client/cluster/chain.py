"""A chain of services, front -> middle -> backend, with one process for each.

Usage: python -m tests.client.cluster.chain (asyncio | uvloop) (backend NAME | middle | front MIDDLE_URL)

`rpcfw run` can serve `Backend`, `Middle` and `DefaultFront`, which need no arguments.
"""

import asyncio
import sys

import rpcfw
import rpcfw.blocking
from rpcfw.breaker import ConsecutiveFailures, FailureRatio, Recovery
from rpcfw.router import PreferZone
from tests.platforms import LOOPS

FAILURES_TO_OPEN = 3
FOREVER_S = 600.0
READY = "ready at "


@rpcfw.service("tests.chain.Backend")
class Backend:
    """Replies with its name. While its calls hang, its event loop still answers heartbeats."""

    def __init__(self, name="backend"):
        self._name = name
        self._is_hanging = False
        self._hung_calls = 0

    async def get(self) -> str:
        if self._is_hanging:
            self._hung_calls += 1
            await asyncio.Event().wait()
        return self._name

    async def set_hanging(self, is_hanging: bool) -> None:
        self._is_hanging = is_hanging

    async def hung_calls(self) -> int:
        return self._hung_calls


@rpcfw.service("tests.chain.Middle")
class Middle:
    """Calls the backends through circuit breakers, from an async or a sync handler."""

    def __init__(self):
        self._events = []

    async def connect(self, urls: list[str], timeout_s: float) -> None:
        """Create new clients, which prefer the backend in the zone `near`."""
        self._events = []
        recovery = Recovery(open_s=0.5, max_open_s=4)
        cluster = rpcfw.ClusterOptions(
            routers=[PreferZone("near")],
            breaker=lambda: ConsecutiveFailures(FAILURES_TO_OPEN, recovery=recovery),
            outlier=None,  # ejection could divert the calls before the breaker opens
            wait_s=FOREVER_S,  # a call that waits for a node, instead of failing at once, times out
            on_event=self._events.append,
        )
        options = {"timeout_s": timeout_s, "cluster": cluster}
        self._backend = rpcfw.connect(*urls, **options).stub(Backend)
        self._blocking_backend = (await asyncio.to_thread(rpcfw.blocking.connect, *urls, **options)).stub(
            Backend
        )

    async def connect_with_defaults(self, url: str) -> None:
        """Create a client for `get_async` whose only option is a breaker, which stays open once it has opened."""
        recovery = Recovery(open_s=FOREVER_S, max_open_s=FOREVER_S)
        cluster = rpcfw.ClusterOptions(
            breaker=lambda: FailureRatio(recovery=recovery), on_event=self._events.append
        )
        self._backend = rpcfw.connect(url, cluster=cluster).stub(Backend)

    async def get_async(self) -> str:
        return await self._backend.get()

    def get_sync(self) -> str:
        return self._blocking_backend.get()

    async def breaker_changes(self, url: str) -> list[str]:
        changes = [event for event in self._events if event.kind is rpcfw.EventKind.BREAKER]
        return [event.reason for event in changes if event.endpoint == url]


@rpcfw.service("tests.chain.Front")
class Front:
    def __init__(self, url):
        options = {"timeout_s": FOREVER_S, "retry": None}
        self._middle = rpcfw.connect(url, **options).stub(Middle)
        self._blocking_middle = rpcfw.blocking.connect(url, **options).stub(Middle)

    async def get_async(self) -> str:
        return await self._middle.get_async()

    def get_sync(self) -> str:
        return self._blocking_middle.get_sync()


@rpcfw.service("tests.chain.DefaultFront")
class DefaultFront:
    """Calls the middle through a client without options."""

    async def connect(self, url: str) -> None:
        self._middle = rpcfw.connect(url).stub(Middle)

    async def get(self) -> str:
        return await self._middle.get_async()


async def serve(service):
    async with rpcfw.serve(service, listen="tcp://127.0.0.1:0") as server:
        print(f"{READY}{server.endpoint}", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    loop_name, role, *arguments = sys.argv[1:]
    service = {"backend": Backend, "middle": Middle, "front": Front}[role](*arguments)
    with asyncio.Runner(loop_factory=LOOPS[loop_name]) as runner:
        runner.run(serve(service))
