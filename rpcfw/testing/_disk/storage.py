"""`SimStorage`, which performs the same steps as `rpcfw.storage.FileStorage` on a simulated disk.

Each step takes simulated time, so a crash can occur between any two steps, such as between a write and its sync.
"""

import asyncio
from collections import deque
from typing import Any

import rpcfw.storage  # noqa: F401  # before its submodules, or threads can deadlock
from rpcfw.storage.steps import SteppedStorage, Steps
from rpcfw.testing._disk.disk import Disk


class SimStorage(SteppedStorage):
    """An implementation of `rpcfw.storage.Storage` on a simulated disk.

    Set `Disk.conditions` to control the latency and failure rate of its operations.

    Example:
        ```python
        async def main(host):
            storage = SimStorage(host.disk)
            await storage.append("log", b"entry", sync=True)
        ```
    """

    def __init__(self, disk: Disk) -> None:
        super().__init__(_Files(disk), self._run_steps)
        self._disk = disk
        self._waiting: deque[tuple[Steps[Any], asyncio.Future[Any]]] = deque()

    async def _run_steps[T](self, steps: Steps[T]) -> T:
        """Queue a storage operation and return its result. Operations run one at a time, in order.

        Each operation runs to completion, even if its caller is cancelled.
        """
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.append((steps, done))
        # If another operation is running, `_run_next_step` starts this one afterwards.
        if len(self._waiting) == 1:
            self._run_next_step()
        return await done

    def _run_next_step(self) -> None:
        """Run the next step of the oldest queued storage operation, and schedule the following step."""
        while self._waiting:
            steps, done = self._waiting[0]
            try:
                step = next(steps)
            except StopIteration as end:
                if not done.done():
                    done.set_result(end.value)
            except asyncio.CancelledError:  # at a crash point
                done.cancel()
            except Exception as error:
                if not done.done():
                    done.set_exception(error)
            else:
                asyncio.get_running_loop().call_later(self._disk.draw_s(step), self._run_next_step)
                return
            self._waiting.popleft()


class _Files:
    """The file system calls that `SimStorage` needs, implemented on a simulated disk."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def names(self) -> list[str]:
        return self._disk.listdir()

    def read(self, name: str) -> bytes:
        with self._disk.open(name, create=False) as file:
            return file.read()

    def create(self, name: str, data: bytes) -> None:
        with self._disk.open(name) as file:
            file.truncate(0)
            file.write(data)

    def append(self, name: str, data: bytes) -> None:
        with self._disk.open(name) as file:
            file.append(data)

    def sync(self, name: str) -> None:
        with self._disk.open(name, create=False) as file:
            file.fsync()

    def rename(self, old: str, new: str) -> None:
        self._disk.rename(old, new)

    def remove(self, name: str) -> None:
        self._disk.remove(name)

    def sync_names(self) -> None:
        self._disk.fsync_dir()
