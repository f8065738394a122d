"""Services with blocking generators and start hooks, in a module that pool processes can import quickly."""

from __future__ import annotations

import contextvars
import itertools
import os
import pathlib
import threading
from collections.abc import Generator, Iterator

import rpcfw

variable = contextvars.ContextVar("variable")


class Exhausted(rpcfw.ServiceError):
    after: int


def note(path, text):
    with open(path, "a", encoding="utf-8") as file:
        file.write(text)


def count(stop, then):
    token, thread = variable.set(1), threading.get_ident()
    for number in range(stop):
        yield number
        assert threading.get_ident() == thread
    variable.reset(token)
    if then == "declared":
        raise Exhausted(stop)
    if then == "reset":
        raise ConnectionResetError("from the generator")
    if then == "exit":
        raise SystemExit(1)
    if then == "misfit":
        yield object()
    if then == "die":
        os._exit(1)


def endless(log, gate):
    """Log "." for each item and "x" at the end. If `gate` is set, block after one item until that file exists."""
    try:
        for _ in itertools.count():
            note(log, ".")
            yield bytes(300_000)
            if gate:
                note(log, "w")
                while not os.path.exists(gate):
                    threading.Event().wait(0.005)
    finally:
        note(log, "x")


@rpcfw.service
class Threaded:
    @rpcfw.method(raises=[Exhausted])
    @rpcfw.in_thread
    def count(self, stop: int, *, then: str = "") -> Iterator[int]:
        yield from count(stop, then)

    @rpcfw.in_thread
    def endless(self, log: str, gate: str = "") -> Generator[bytes, None, None]:
        yield from endless(log, gate)


@rpcfw.service
class Pooled:
    @rpcfw.in_process
    @rpcfw.method(raises=[Exhausted])
    def count(self, stop: int, *, then: str = "") -> Iterator[int]:
        yield from count(stop, then)

    @rpcfw.in_process
    def endless(self, log: str, gate: str = "") -> Generator[bytes, None, None]:
        yield from endless(log, gate)

    @rpcfw.in_process
    def length(self, rows: list[list[int]]) -> int:
        return len(rows)

    @rpcfw.in_process
    def marked(self) -> Iterator[int]:
        rpcfw.mark_started()
        yield 1


@rpcfw.service
class Model:
    def __init__(self, path):
        self.path, self.loads = path, []

    @rpcfw.on_process_start
    def load(self):
        self.loads.append("load")
        self.weights = pathlib.Path(self.path).read_text(encoding="utf-8")

    @rpcfw.in_process
    def predict(self) -> list[str]:
        return [self.weights, *self.loads]

    @rpcfw.in_process
    def tokens(self) -> Iterator[str]:
        yield from self.weights

    @rpcfw.in_process
    def die(self) -> None:
        os._exit(1)


class Tuned(Model):
    @rpcfw.on_process_start
    def tune(self):
        self.loads.append("tune")


class Stuck(Model):
    def load(self):
        note(self.path / str(os.getpid()), "")
        threading.Event().wait()
