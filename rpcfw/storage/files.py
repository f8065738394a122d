"""`FileStorage`, which stores files in a directory. System calls run in a thread, so they never block the loop."""

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Any

from rpcfw._core.runtime.disk import BINARY, replace_file, sync_directory, try_lock
from rpcfw.storage.steps import SteppedStorage, Steps

_sync_data = getattr(os, "fdatasync", os.fsync)  # macOS has no fdatasync


class FileStorage(SteppedStorage):
    """A `Storage` backed by a directory on disk.

    Use it as an async context manager, or call `close` when you are done.

    Args:
        directory: The directory to use. It is created if it does not exist.

    Raises:
        BlockingIOError: The directory is locked by another `FileStorage`. The lock prevents data corruption.
        NotADirectoryError: The path exists and is not a directory.

    Example:
        ```python
        async with FileStorage("data") as storage:
            await storage.append("journal", b"entry", sync=True)
        ```
    """

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self._directory = _Directory(Path(directory))
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="rpcfw-storage")
        self._closed = False
        super().__init__(self._directory, self._in_thread)

    async def _in_thread[T](self, steps: Steps[T]) -> T:
        if self._closed:
            raise ValueError(f"the storage in {str(self._directory.path)!r} is closed; create a new one")
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        # run_in_executor would create a second future, which adds 20 us.
        self._thread.submit(_run_steps, steps, done)
        return await done

    async def close(self) -> None:
        """Wait for pending operations and stop the worker thread. This does not sync any files."""
        if not self._closed:
            self._closed = True
            await asyncio.get_running_loop().run_in_executor(self._thread, self._directory.close)
            # The only thread runs operations in order, so all of them have finished by now.
            self._thread.shutdown(wait=False)

    async def __aenter__(self) -> FileStorage:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()


def _run_steps[T](steps: Steps[T], done: asyncio.Future[T]) -> None:
    """Run an operation's system calls in the worker thread, and pass the result back to the event loop."""
    outcome: Any
    settle: Callable[[asyncio.Future[T], Any], None] = _succeed
    try:
        while True:
            next(steps)
    except StopIteration as end:
        outcome = end.value
    except BaseException as error:
        outcome, settle = error, _fail
    with contextlib.suppress(RuntimeError):  # the loop is closed
        done.get_loop().call_soon_threadsafe(settle, done, outcome)
    # An error's traceback refers to this frame, so keeping the error here would create a reference cycle.
    del outcome


def _succeed(done: asyncio.Future[Any], result: Any) -> None:
    if not done.done():
        done.set_result(result)


def _fail(done: asyncio.Future[Any], error: Any) -> None:
    if not done.done():
        done.set_exception(error)


class _Directory:
    """Performs the system calls for a `FileStorage`.

    A file stays open from the first append until it is synced, so that the sync reports every write error.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._unsynced: dict[str, int] = {}
        if path.exists() and not path.is_dir():
            raise NotADirectoryError(errno.ENOTDIR, "the storage path is a file, not a directory", str(path))
        if not path.is_dir():
            path.mkdir(parents=True)
            sync_directory(path.parent)
        self._lock = os.open(path / ".lock", os.O_RDWR | os.O_CREAT, 0o600)
        if not try_lock(self._lock):
            os.close(self._lock)
            raise BlockingIOError(
                errno.EWOULDBLOCK,
                "the directory is locked by another storage instance, possibly in another process",
                str(path),
            )

    def names(self) -> list[str]:
        return os.listdir(self.path)

    def read(self, name: str) -> bytes:
        return (self.path / name).read_bytes()

    def create(self, name: str, data: bytes) -> None:
        # `_write` would reuse an open descriptor, and so would not truncate the file.
        self._close_file(name)
        self._write(name, data, os.O_TRUNC)

    def append(self, name: str, data: bytes) -> None:
        self._write(name, data, os.O_APPEND)

    def _write(self, name: str, data: bytes, flags: int) -> None:
        file = self._unsynced.get(name)
        if file is None:
            file = os.open(f"{self.path}/{name}", os.O_WRONLY | os.O_CREAT | BINARY | flags, 0o600)
            self._unsynced[name] = file
        left = memoryview(data)
        while left:
            left = left[os.write(file, left) :]

    def sync(self, name: str) -> None:
        file = self._unsynced.pop(name, None)
        if file is None:
            # On Windows, opening a file for writing in text mode removes a final Ctrl-Z byte.
            file = os.open(self.path / name, os.O_RDWR | BINARY)
        try:
            _sync_data(file)
        finally:
            os.close(file)

    def rename(self, old: str, new: str) -> None:
        # An open descriptor would send later appends to the file that is being replaced.
        self._close_file(new)
        replace_file(self.path / old, self.path / new)

    def remove(self, name: str) -> None:
        self._close_file(name)
        os.unlink(self.path / name)

    def sync_names(self) -> None:
        sync_directory(self.path)

    def _close_file(self, name: str) -> None:
        file = self._unsynced.pop(name, None)
        if file is not None:
            os.close(file)

    def close(self) -> None:
        for name in [*self._unsynced]:
            self._close_file(name)
        os.close(self._lock)
