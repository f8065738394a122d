"""References in rpcfw, with its default settings, one connection, and a task for each call in flight."""

import functools
from collections.abc import Callable

import uvloop

import rpcfw
from benchmarks.drive import keep_in_flight
from benchmarks.references import BODY, check_echo
from benchmarks.subject import Sample, Subject, Task, Workload


@rpcfw.service
class Echo:
    """The object that is passed by reference."""

    async def echo(self, body: bytes) -> bytes:
        return body


@rpcfw.service
class Root:
    """Returns a reference, or calls the client's."""

    async def open(self) -> rpcfw.Ref[Echo]:
        return Echo()

    async def call_back(self, target: rpcfw.Ref[Echo], in_flight: int, seconds: float) -> tuple[int, float]:
        return await _call(target, in_flight, seconds)


async def _call(target: Echo, in_flight: int, seconds: float) -> tuple[int, float]:
    check_echo(await target.echo(BODY))
    sample = await keep_in_flight(functools.partial(target.echo, BODY), in_flight, seconds)
    return sample.count, sample.elapsed_s


class RpcfwReferences(Subject):
    """Measures calls on a reference, or callbacks."""

    name = "rpcfw"
    workloads = frozenset({Workload.ECHO})

    def __init__(self, *, callbacks: bool) -> None:
        self._callbacks = callbacks

    def serve(self, ready: Callable[[str], None]) -> None:
        uvloop.run(self._serve(ready))

    def measure(self, address: str, task: Task) -> Sample:
        return Sample(*uvloop.run(self._measure(address, task)))

    async def _serve(self, ready: Callable[[str], None]) -> None:
        async with rpcfw.serve(Root(), listen="tcp://127.0.0.1:0") as server:
            ready(str(server.endpoint))
            await server.wait_closed()

    async def _measure(self, address: str, task: Task) -> tuple[int, float]:
        async with rpcfw.connect(address) as client:
            root = client.stub(Root)
            if self._callbacks:
                root = rpcfw.with_options(root, timeout_s=2 * task.seconds + 60)
                return await root.call_back(Echo(), task.in_flight, task.seconds)
            return await _call(await root.open(), task.in_flight, task.seconds)


SUBJECTS = {"calls": RpcfwReferences(callbacks=False), "callbacks": RpcfwReferences(callbacks=True)}
