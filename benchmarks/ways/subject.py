"""Subjects that repeat one call of a client, and the data that their libraries share.

`Task.case` is the name of the client's method, followed by its integer arguments. The method returns a number that it
has taken from the reply, such as the count of items or bytes, and that number must equal its first argument.
"""

import asyncio
import contextlib
import functools
import itertools
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import numpy as np
import pydantic
import trustme
import uvloop

from benchmarks.drive import keep_in_flight, keep_threads_busy
from benchmarks.peers.links import HOST
from benchmarks.subject import Sample, Subject, Task, Workload

Serve = Callable[[Callable[[str], None]], None]


class Row(pydantic.BaseModel):
    """An element of a large result."""

    id: int
    name: str
    price: float
    is_active: bool


@functools.cache
def make_rows(count: int) -> list[Row]:
    """Return the rows that a server keeps in memory."""
    return [Row(id=each, name=f"product {each}", price=each / 4, is_active=True) for each in range(count)]


@functools.cache
def make_bytes(size: int) -> bytes:
    """Return a body of this size."""
    return b"x" * size


@functools.cache
def make_array(size: int) -> np.ndarray:
    """Return an array of this size in bytes."""
    return np.arange(size // 4, dtype=np.float32)


def make_items(count: int, size: int) -> Iterator[bytes]:
    """Yield the items of a stream."""
    yield from itertools.repeat(make_bytes(size), count)


def count_items(items: Iterable[object]) -> int:
    """Read a stream to its end, and return its length."""
    return sum(1 for _ in items)


def make_certificates() -> tuple[Path, Path]:
    """Return the files of a new certificate authority, and of a server's key and certificate."""
    folder = Path(tempfile.mkdtemp())  # inside the folder that the benchmark removes
    authority = trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(folder / "server.pem")
    return folder / "ca.pem", folder / "server.pem"


def port_of(address: str) -> int:
    """Return the port in the address of a `BlockingPeer`."""
    return int(address.rpartition(":")[2].partition("/")[0])


class BlockingWays(Subject):
    """A server and its blocking client.

    Args:
        serve: serves forever, and calls its argument with the address.
        client_type: takes that address, and returns a client with a `close` method.
    """

    name = "ways to call"
    workloads = frozenset({Workload.GET_ORDER})

    def __init__(self, serve: Serve, client_type: Callable[[str], Any]) -> None:
        self._serve = serve
        self._client_type = client_type

    def serve(self, ready: Callable[[str], None]) -> None:
        self._serve(ready)

    def measure(self, address: str, task: Task) -> Sample:
        with contextlib.closing(self._client_type(address)) as client:
            call = _call_of(client, task)
            _check(call, call())
            return keep_threads_busy([call], task.seconds)


class AsyncWays(Subject):
    """A server and its async client, both on uvloop.

    Args:
        serving: runs the server, and yields its address.
        client_type: takes that address, and returns a client with an `aclose` method.
    """

    name = "ways to call"
    workloads = frozenset({Workload.GET_ORDER})

    def __init__(
        self, serving: Callable[[], AbstractAsyncContextManager[str]], client_type: Callable[[str], Any]
    ) -> None:
        self._serving = serving
        self._client_type = client_type

    def serve(self, ready: Callable[[str], None]) -> None:
        uvloop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        return uvloop.run(self._measure(address, task))

    async def _serve(self, ready: Callable[[str], None]) -> None:
        async with self._serving() as address:
            ready(address)
            await asyncio.Event().wait()

    async def _measure(self, address: str, task: Task) -> Sample:
        async with contextlib.aclosing(self._client_type(address)) as client:
            call = _call_of(client, task)
            _check(call, await call())
            return await keep_in_flight(call, 1, task.seconds)


def _call_of(client: object, task: Task) -> functools.partial[Any]:
    name, *arguments = task.case.split()
    return functools.partial(getattr(client, name), *map(int, arguments))


def _check(call: functools.partial[Any], answer: object) -> None:
    if answer != call.args[0]:
        raise RuntimeError(f"{call.func.__name__} returned {answer!r} instead of {call.args[0]}")
