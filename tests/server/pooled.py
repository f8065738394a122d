"""Services that record when their work starts and ends. Pool processes import them from here."""

import asyncio
import atexit
import os
import random
import signal
import threading
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import rpcfw


def work(folder: str) -> None:
    """Create `started` in a folder, wait until `gate` exists, and create `ended`."""
    Path(folder, "started").touch()
    while not Path(folder, "gate").exists():
        time.sleep(0.002)  # noqa: TID251  # blocks on purpose
    Path(folder, "ended").touch()


@rpcfw.service
class Handle:
    def __init__(self, folder: str) -> None:
        self.folder = folder

    async def ping(self) -> None: ...

    @rpcfw.on_release
    def close(self) -> None:
        work(self.folder)


@rpcfw.service
class Work:
    @rpcfw.in_thread
    def thread(self, folder: str) -> None:
        work(folder)

    @rpcfw.in_process
    def process(self, folder: str) -> None:
        work(folder)

    @rpcfw.in_thread
    def thread_items(self, folder: str) -> Iterator[int]:
        work(folder)
        yield 1

    @rpcfw.in_process
    def process_items(self, folder: str) -> Iterator[int]:
        work(folder)
        yield 1

    async def helper(self, folder: str) -> None:
        await self.thread(folder)

    async def gathered(self, folder: str) -> None:
        await asyncio.gather(self.thread(folder), asyncio.Event().wait())

    async def background(self, folder: str) -> None:
        rpcfw.after_reply(work, folder)

    async def batch(self, folder: str) -> None:
        await self._batch(folder)

    @rpcfw.batched(max_size=1, max_wait_s=0, copy=False)
    def _batch(self, folders: list[str]) -> list[None]:
        work(folders[0])
        return [None]

    @rpcfw.in_process
    def touch(self, path: str) -> None:
        Path(path).touch()

    @rpcfw.in_process
    def tool(self, folder: str) -> None:
        wait = f"while kill -0 {os.getppid()}; do sleep 0.1; done"
        os.system(f"exec >/dev/null 2>&1; touch '{folder}/started'; {wait}")

    @rpcfw.in_process
    def fork(self, folder: str, padding: bytes) -> None:
        if not os.fork():
            work(folder)
            os._exit(0)
        os.wait()

    @rpcfw.in_process
    def terminate_child(self, folder: str) -> int:
        if not (child := os.fork()):
            work(folder)
            os._exit(0)
        os.kill(child, signal.SIGTERM)
        Path(folder, "gate").touch()
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    @rpcfw.in_process
    def die_while_replying(self) -> None:
        def send_part(connection: Connection, message: object) -> None:
            os.write(connection.fileno(), (100).to_bytes(4) + b"less than 100 bytes")
            os.kill(os.getpid(), signal.SIGKILL)

        Connection.send = send_part  # type: ignore[method-assign]

    @rpcfw.in_process
    def leave_thread(self, folder: str) -> None:
        threading.Thread(target=work, args=[folder]).start()

    @rpcfw.in_process
    def touch_at_exit(self, path: str) -> None:
        atexit.register(Path(path).touch)
        atexit.register(time.sleep, 0.3)  # noqa: TID251  # a slow hook, which runs first


@rpcfw.service
class Handles:
    async def hook(self, folder: str) -> rpcfw.Ref[Handle]:
        return Handle(folder)


class SlowToCopy(Work):
    def __init__(self, folder: str) -> None:
        self.folder = folder

    def __getstate__(self) -> str:
        return self.folder

    def __setstate__(self, folder: str) -> None:
        work(folder)


@rpcfw.service
class Weights:
    weights: Final[bytearray]

    def __init__(self) -> None:
        self.weights = bytearray(2 << 20)

    @rpcfw.in_process
    def first(self) -> int:
        return self.weights[0]


class EagerWeights(Weights):
    @rpcfw.on_process_start
    def prepare(self) -> None: ...


_constructed: list[None] = []


class CountedWeights(Weights):
    def __init__(self) -> None:
        super().__init__()
        _constructed.append(None)

    @rpcfw.in_process
    def first(self) -> int:
        return len(_constructed)


class Dice(random.Random):
    @classmethod
    def from_state(cls, state: list[int]) -> "Dice":
        dice = cls()
        dice.setstate((cls.VERSION, tuple(state), None))
        return dice


rpcfw.register_type(Dice, list[int], encode=lambda dice: [*dice.getstate()[1]], decode=Dice.from_state)


@rpcfw.service
class Lottery:
    def __init__(self) -> None:
        self.samplers = {"main": random.Random()}

    @rpcfw.in_process
    def draw(self) -> float:
        return self.samplers["main"].random()

    @rpcfw.in_process
    def draw_with(self, seed: int) -> float:
        return random.Random(seed).random()

    @rpcfw.in_process
    def advance(self, generator: Dice) -> Dice:
        generator.random()
        return generator


class PreparedLottery(Lottery):
    @rpcfw.on_process_start
    def create_samplers(self) -> None:
        self.samplers["main"] = random.Random()
