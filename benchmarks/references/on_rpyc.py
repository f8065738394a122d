"""References in RPyC, with one connection and `rpyc.async_`, as in `benchmarks.peers.on_rpyc`.

The method is looked up only once. The client serves callbacks while it waits for its own call.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import rpyc

from benchmarks.peers.on_rpyc import connect, keep_started, listen
from benchmarks.references import BODY, check_echo
from benchmarks.subject import Sample, Subject, Task, Workload


class Echo:
    """The object that is passed by reference."""

    def exposed_echo(self, body: bytes) -> bytes:
        return body


class Root(rpyc.Service):
    """Returns a reference, or calls the client's."""

    def exposed_open(self) -> Echo:
        return Echo()

    def exposed_call_back(self, target: Any, in_flight: int, seconds: float) -> tuple[int, float]:
        return _call(target, in_flight, seconds)


def _call(target: Any, in_flight: int, seconds: float) -> tuple[int, float]:
    echo = target.echo
    check_echo(echo(BODY))
    sample = keep_started([functools.partial(rpyc.async_(echo), BODY)] * in_flight, seconds)
    return sample.count, sample.elapsed_s


class RpycReferences(Subject):
    """Measures calls on a reference, or callbacks."""

    name = "RPyC"
    workloads = frozenset({Workload.ECHO})

    def __init__(self, *, callbacks: bool) -> None:
        self._callbacks = callbacks

    def serve(self, ready: Callable[[str], None]) -> None:
        listen(Root(), lambda port: ready(str(port)))

    def measure(self, address: str, task: Task) -> Sample:
        with contextlib.closing(connect(int(address))) as connection:
            if self._callbacks:
                return Sample(*connection.root.call_back(Echo(), task.in_flight, task.seconds))
            return Sample(*_call(connection.root.open(), task.in_flight, task.seconds))


SUBJECTS = {"calls": RpycReferences(callbacks=False), "callbacks": RpycReferences(callbacks=True)}
