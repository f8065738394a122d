"""rpcfw's client for synchronous code."""

import asyncio
import functools
from collections.abc import Callable

import rpcfw.blocking
from benchmarks.drive import keep_threads_busy
from benchmarks.orders import Orders
from benchmarks.ours.orders import Variant
from benchmarks.peers.contents import ORDER_NUMBER
from benchmarks.subject import Sample, Task


class Blocking(Variant):
    """Calls the usual server through one blocking stub, with a thread for each call in flight."""

    name = "rpcfw, blocking stub"
    setting = "`rpcfw.blocking.connect` in place of the async client"
    depths = (1,)
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None

    def measure(self, address: str, task: Task) -> Sample:
        with rpcfw.blocking.connect(address, loop_factory=self.loop_factory) as client:
            call = functools.partial(client.stub(Orders).get_order, ORDER_NUMBER)
            assert call().id == ORDER_NUMBER
            return keep_threads_busy([call] * task.in_flight, task.seconds)


SUBJECT = Blocking()
