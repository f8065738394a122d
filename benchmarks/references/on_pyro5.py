"""References in Pyro5, configured as in `benchmarks.peers.on_pyro5`.

A proxy makes one call at a time, so each call in flight has its own thread and connection. To receive callbacks, the
client runs a daemon.
"""

import contextlib
import functools
import threading
from collections.abc import Callable
from typing import Any

import Pyro5.api

from benchmarks.drive import keep_threads_busy
from benchmarks.peers.links import HOST
from benchmarks.peers.on_pyro5 import configure
from benchmarks.references import BODY, check_echo
from benchmarks.subject import Sample, Subject, Task, Workload


@Pyro5.api.expose
class Echo:
    """The object that is passed by reference."""

    def echo(self, body: bytes) -> bytes:
        return body


@Pyro5.api.expose
class Root:
    """Returns a reference, or calls the client's."""

    def __init__(self, daemon: Any) -> None:
        self._daemon = daemon

    def open(self) -> Any:
        return self._daemon.register(Echo())

    def call_back(self, target: Any, in_flight: int, seconds: float) -> tuple[int, float]:
        return _call(target, in_flight, seconds)


def _call(uri: Any, in_flight: int, seconds: float) -> tuple[int, float]:
    def echo(proxy: Any) -> Any:
        proxy._pyroClaimOwnership()  # the warm-up runs in other threads
        return proxy.echo(BODY)

    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Pyro5.api.Proxy(uri)) for _ in range(in_flight)]
        for proxy in proxies:
            stack.callback(proxy._pyroClaimOwnership)
            check_echo(echo(proxy))
        sample = keep_threads_busy([functools.partial(echo, proxy) for proxy in proxies], seconds)
    return sample.count, sample.elapsed_s


class PyroReferences(Subject):
    """Measures calls on a reference, or callbacks."""

    name = "Pyro5"
    workloads = frozenset({Workload.ECHO})

    def __init__(self, *, callbacks: bool) -> None:
        self._callbacks = callbacks
        configure()

    def serve(self, ready: Callable[[str], None]) -> None:
        daemon = Pyro5.api.Daemon(host=HOST, port=0)
        ready(str(daemon.register(Root(daemon))))
        daemon.requestLoop()

    def measure(self, address: str, task: Task) -> Sample:
        with Pyro5.api.Proxy(address) as root:
            if self._callbacks:
                return Sample(*root.call_back(self._listener, task.in_flight, task.seconds))
            return Sample(*_call(root.open(), task.in_flight, task.seconds))

    @functools.cached_property
    def _listener(self) -> Any:
        daemon = Pyro5.api.Daemon(host=HOST, port=0)
        threading.Thread(target=daemon.requestLoop, daemon=True).start()
        return daemon.register(Echo())


SUBJECTS = {"calls": PyroReferences(callbacks=False), "callbacks": PyroReferences(callbacks=True)}
