"""The services that the tests of remote references share."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from typing import Protocol

import pydantic

import rpcfw
from rpcfw import Ref


@dataclasses.dataclass
class Locked(Exception):
    by: str


@dataclasses.dataclass
class Padded:
    file: Ref["File"] | None
    padding: bytes = b""


@rpcfw.service
class File(rpcfw.Remote, Protocol):
    async def read(self) -> str: ...

    async def echo(self, data: bytes) -> bytes: ...

    def count(self, stop: int) -> AsyncIterator[int]: ...

    async def total(self, numbers: AsyncIterator[int]) -> int: ...

    def double(self, numbers: AsyncIterator[int]) -> AsyncIterator[int]: ...

    @rpcfw.method(oneway=True)
    async def append(self, line: str) -> None: ...

    @rpcfw.method(raises=[Locked])
    async def lock(self) -> None: ...

    async def wait(self) -> str: ...

    async def same(self) -> Ref["File"]: ...

    async def give_back(self, file: Ref["File"], padding: bytes) -> Padded: ...


class Folder(pydantic.BaseModel):
    files: dict[str, Ref[File]]


class LocalFile:
    """Records its calls and its cleanup in `log`."""

    def __init__(self, name="local"):
        self.name, self.log, self.proceed = name, [], asyncio.Event()

    async def read(self):
        return self.name

    async def echo(self, data):
        return data

    async def count(self, stop):
        for number in range(stop):
            yield number

    async def total(self, numbers):
        return sum([number async for number in numbers])

    async def double(self, numbers):
        async for number in numbers:
            yield 2 * number

    async def append(self, line):
        self.log.append(line)

    async def lock(self):
        raise Locked(self.name)

    async def wait(self):
        self.log.append("waiting")
        try:
            await self.proceed.wait()
        except asyncio.CancelledError:
            self.log.append("cancelled")
            raise
        return self.name

    async def same(self):
        return self

    async def give_back(self, file, padding):
        return Padded(file, padding)

    @rpcfw.on_release
    async def close(self):
        self.log.append("closed")


@rpcfw.service
class Files:
    """Keeps the files that it has opened in `opened`, and the references that it has received in `kept`."""

    def __init__(self, name="", make=LocalFile):
        self.name, self.make, self.opened, self.kept = name, make, [], []
        self.proceed = asyncio.Event()

    def _new(self, name):
        self.opened.append(self.make(self.name + name))
        return self.opened[-1]

    async def open(self, name: str = "a") -> Ref[File]:
        return self._new(name)

    @rpcfw.idempotent
    async def open_late(self, delay_s: float) -> Ref[File]:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(delay_s)
        return self._new("late")

    async def open_list(self, count: int) -> list[Ref[File]]:
        return [self._new(str(number)) for number in range(count)]

    async def open_folder(self, count: int) -> Folder:
        return Folder(files={str(number): self._new(str(number)) for number in range(count)})

    async def open_padded(self, size: int) -> Padded:
        return Padded(self._new("padded"), bytes(size))

    async def open_stream(self, count: int, size: int = 0) -> AsyncIterator[Padded]:
        for number in range(count):
            yield Padded(self._new(str(number)), bytes(size))

    @rpcfw.idempotent
    async def keep(self, file: Ref[File], note: int = 0, padding: bytes = b"") -> None:
        self.kept.append(file)

    async def keep_folder(self, folder: Folder) -> None:
        self.kept += folder.files.values()

    async def keep_stream(self, files: AsyncIterator[Ref[File]]) -> None:
        self.kept += [file async for file in files]

    async def take(self) -> Ref[File]:
        return self.kept.pop()

    async def take_stream(self, size: int) -> AsyncIterator[Padded]:
        while self.kept:
            yield Padded(self.kept.pop(), bytes(size))

    async def read_later(self, file: Ref[File]) -> str:
        await self.proceed.wait()
        return await file.read()


@contextlib.asynccontextmanager
async def connected(files=None, *, client=None, **options):
    """Serve a `Files` object, and yield it with a stub and the server. `client` holds the options of the client."""
    files = files or Files()
    async with (
        rpcfw.serve(files, **options) as server,
        rpcfw.connect(server.endpoint, **(client or {})) as connection,
    ):
        yield files, connection.stub(Files), server


async def until(condition, timeout_s=30.0):
    """Wait until a function returns a true value."""
    async with asyncio.timeout(timeout_s):
        while not condition():  # the conditions have no event
            await asyncio.sleep(0.001)


async def closed_once(*files):
    """Wait until the files have been cleaned up, and check that each one was cleaned up once."""
    await until(lambda: all("closed" in file.log for file in files))
    await asyncio.sleep(0.005)
    assert files
    assert [file.log.count("closed") for file in files] == [1] * len(files)


async def stream_of(items):
    for item in items:
        yield item
