"""Records conversations between a client and a server, and replays one side against another version.

Frames are parsed according to the release's wire specification, not with the current code: a release reads the names
that it knows and ignores new ones. `python -m tests.released.conversation FOLDER` records a release's scenes with
the imported rpcfw.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import dataclasses
import json
import struct
import sys
import zlib
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from importlib import util
from pathlib import Path
from types import ModuleType
from typing import Any

import msgpack

HEADER = struct.Struct("<IBBHII")
HELLO, REQUEST, REPLY, ITEMS, CREDIT, RESET, PING, PONG, GOAWAY, CHUNK, REFERENCE, COMPRESSED = range(12)
END, METADATA, ERROR = 1, 2, 4
CLIENT, SERVER = "client", "server"
PATIENCE_S = 20.0
_PACKED_BYTES = 2000
"""Longer frames are kept compressed."""


@dataclasses.dataclass(frozen=True)
class Frame:
    """One frame, as it crossed."""

    kind: int
    flags: int
    method: int
    stream: int
    extra: int
    body: bytes

    def pack(self) -> bytes:
        head = HEADER.pack(len(self.body), self.kind, self.flags, self.method, self.stream, self.extra)
        return head + self.body


Said = tuple[str, Frame]


class Reader:
    """Bytes to frames."""

    def __init__(self) -> None:
        self._data = b""

    def feed(self, data: bytes) -> list[Frame]:
        self._data += data
        frames = []
        while len(self._data) >= HEADER.size:
            length, *fields = HEADER.unpack_from(self._data)
            end = HEADER.size + length
            if len(self._data) < end:
                break
            frames.append(Frame(*fields, self._data[HEADER.size : end]))
            self._data = self._data[end:]
        return frames


def save(path: Path, said: Iterable[Said]) -> None:
    """Write the recording, one line per frame."""
    lines = []
    for who, frame in said:
        data = frame.pack()
        packed = len(data) > _PACKED_BYTES
        text = base64.b85encode(zlib.compress(data, 9)).decode() if packed else data.hex()
        lines.append(json.dumps([who, "zlib" if packed else "hex", text]))
    path.write_text("[\n" + ",\n".join(lines) + "\n]\n")


def load(path: Path) -> list[Said]:
    """Read a recording written by `save`."""
    said = []
    for who, form, text in json.loads(path.read_text()):
        data = bytes.fromhex(text) if form == "hex" else zlib.decompress(base64.b85decode(text))
        (frame,) = Reader().feed(data)
        said.append((who, frame))
    return said


# --------------------------------------------------------------------------------------------- recorded traffic


def unpack(body: bytes) -> Any:
    """Decode a message. The name of an unset pydantic field, which is sent as `str 32`, gets the suffix " (unset)"."""
    unpacker = msgpack.Unpacker(strict_map_key=False)
    unpacker.feed(body)

    def read_key() -> Any:
        is_unset = body[unpacker.tell()] == 0xDB
        key = unpacker.unpack()
        return f"{key} (unset)" if is_unset else key

    def read() -> Any:
        first = body[unpacker.tell()]
        if first >> 4 == 0x8 or first in (0xDE, 0xDF):
            return {read_key(): read() for _ in range(unpacker.read_map_header())}
        if first >> 4 == 0x9 or first in (0xDC, 0xDD):
            return [read() for _ in range(unpacker.read_array_header())]
        return unpacker.unpack()

    return read()


class Heard:
    """What one side has said in one stream, as the release reads it.

    Attributes:
        steps: how far it is: items, and messages that begin or end the call.
        arguments: the arguments of the request.
        repeated: the values of each key that the request's metadata repeats.
        key: the request's idempotency key and its entry `:chosen`, if the key has one.
        is_compressed: whether any part of a message was compressed.
        items: all of them.
        ends: replies and resets, each with its flags, metadata and value; errors without their text, for that is for
            people.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.arguments: Any = None
        self.repeated: dict[str, list[Any]] = {}
        self.key: tuple[bytes | str, str] | None = None
        self.is_compressed = False
        self.items: list[Any] = []
        self.ends: list[Any] = []
        self._parts = b""

    def add(self, frame: Frame) -> None:
        if frame.kind == CHUNK:
            self._parts += frame.body
            return
        if frame.kind == COMPRESSED:
            part = zlib.decompress(frame.body[4:])
            assert len(part) == int.from_bytes(frame.body[:4], "little")
            self._parts += part
            self.is_compressed = True
            return
        body, self._parts = self._parts + frame.body, b""
        if frame.kind == ITEMS:
            self.items += unpack(body) if body else []
            self.steps += frame.extra + (frame.flags & END)
        elif frame.kind == REPLY:
            self.ends.append((frame.flags, *_message(frame.flags, body)))
            self.steps += 1
        elif frame.kind == RESET:
            self.ends.append(("reset", frame.extra))
            self.steps += 1
        elif frame.kind == REQUEST:
            metadata, self.arguments = _message(frame.flags, body)
            self.repeated = {key: values for key, values in metadata.items() if isinstance(values, list)}
            if ":chosen" in metadata:
                self.key = metadata[":key"], metadata[":chosen"]
            self.steps += 1


def _grouped(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return metadata as a dict, with a list for each repeated key."""
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return {key: values if values[1:] else values[0] for key, values in groups.items()}


def _message(flags: int, body: bytes) -> tuple[Any, Any]:
    metadata = {}
    if flags & METADATA:
        length = int.from_bytes(body[:4], "little")
        metadata = _grouped(msgpack.unpackb(body[4 : 4 + length], object_pairs_hook=list))
        body = body[4 + length :]
    value = unpack(body) if body else None
    if flags & ERROR:
        value = {name: told for name, told in value.items() if name != "message"}
    return metadata, value


def heard_from(said: Iterable[Said], who: str) -> dict[int, Heard]:
    """Return one side's messages, grouped by stream."""
    heard: dict[int, Heard] = defaultdict(Heard)
    for speaker, frame in said:
        if speaker == who and frame.stream:
            heard[frame.stream].add(frame)
    return heard


def methods_of(said: Sequence[Said]) -> dict[str, int]:
    """The numbers that the server gives its methods."""
    hello = next(frame for who, frame in said if who == SERVER and frame.kind == HELLO)
    return _methods(hello)


def _methods(hello: Frame) -> dict[str, int]:
    services: Mapping[str, Any] = msgpack.unpackb(hello.body)["services"]
    return {
        f"{service}/{name}": told[0]
        for service, (_, methods) in services.items()
        for name, told in methods.items()
    }


# ------------------------------------------------------------------------------------------------ playing


class Progress:
    """What the other side has said so far, to wait for."""

    def __init__(self) -> None:
        self.heard: dict[int, Heard] = defaultdict(Heard)
        self._changed = asyncio.Event()

    def add(self, frame: Frame) -> None:
        if frame.stream:
            self.heard[frame.stream].add(frame)
        self.notify()

    def notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def reach(self, steps: Mapping[int, int]) -> None:
        """Wait until it is as far in each stream."""
        while any(self.heard[stream].steps < count for stream, count in steps.items()):
            await self._changed.wait()


async def play_client(said: Sequence[Said], host: str, port: int) -> dict[int, Heard]:
    """Replay the client's frames and return the server's replies.

    Each frame waits for the replies that preceded it in the recording.
    """
    reader, writer = await asyncio.open_connection(host, port)
    progress, frames = Progress(), Reader()
    numbers: dict[str, int] = {}

    async def listen() -> None:
        while data := await reader.read(65536):
            for frame in frames.feed(data):
                if frame.kind == HELLO:
                    numbers.update(_methods(frame))
                progress.add(frame)

    def expected() -> dict[int, int]:
        """Return the expected progress per stream. That of a cancelled call depends on timing."""
        return {
            stream: min(heard.steps, 1) if stream in given_up else heard.steps
            for stream, heard in so_far.items()
        }

    named = {number: name for name, number in methods_of(said).items()}
    given_up = {frame.stream for who, frame in said if who == CLIENT and frame.kind == RESET}
    listening = asyncio.create_task(listen())
    so_far: dict[int, Heard] = defaultdict(Heard)
    try:
        async with asyncio.timeout(PATIENCE_S):
            for who, frame in said:
                if who == SERVER:
                    so_far[frame.stream].add(frame)
                    continue
                await progress.reach(expected())
                while frame.kind != HELLO and not numbers:
                    await asyncio.sleep(0)
                if frame.kind == REQUEST and frame.method:
                    frame = dataclasses.replace(frame, method=numbers[named[frame.method]])
                writer.write(frame.pack())
            await progress.reach(expected())
    finally:
        listening.cancel()
        writer.transport.abort()
        await asyncio.wait([listening])
    return progress.heard


class RecordedServer:
    """Answers each call as the server did; calls that it was not asked have no answer.

    Attributes:
        received: the client's messages, by the ID of the recorded stream that answered them.
    """

    def __init__(self, said: Sequence[Said]) -> None:
        self._hello = next(frame for who, frame in said if who == SERVER and frame.kind == HELLO)
        self._streams: dict[int, list[Said]] = defaultdict(list)
        for who, frame in said:
            self._streams[frame.stream].append((who, frame))
        self._tasks: set[asyncio.Task[None]] = set()
        self.received: dict[int, Heard] = {}

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        """Listen and yield the address."""
        server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()
        try:
            yield f"tcp://{host}:{port}"
        finally:
            server.close()
            for task in self._tasks:
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        progress, frames = Progress(), Reader()
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                for frame in frames.feed(data):
                    progress.add(frame)
                    if frame.kind == HELLO:
                        writer.write(self._hello.pack())
                    elif frame.kind == PING:
                        writer.write(Frame(PONG, 0, 0, 0, frame.extra, b"").pack())
                    elif frame.kind == REQUEST:
                        task = asyncio.create_task(self._answer(frame, progress, writer))
                        self._tasks.add(task)
        writer.close()

    async def _answer(self, request: Frame, progress: Progress, writer: asyncio.StreamWriter) -> None:
        recorded = self._take(request)
        self.received[recorded[0][1].stream] = progress.heard[request.stream]
        asked = Heard()
        for who, frame in recorded:
            if who == CLIENT:
                asked.add(frame)
                continue
            await progress.reach({request.stream: asked.steps})
            writer.write(dataclasses.replace(frame, stream=request.stream).pack())

    def _take(self, request: Frame) -> list[Said]:
        """Take the first unused recorded call of the method."""
        for stream, said in self._streams.items():
            opened = next((frame for who, frame in said if who == CLIENT and frame.kind == REQUEST), None)
            if opened is not None and opened.method == request.method:
                return self._streams.pop(stream)
        raise AssertionError(f"method {request.method} was not called so often")


# ------------------------------------------------------------------------------------------------ recording


def scenes_of(release: Path) -> ModuleType:
    """The module that has a release's scenes."""
    return import_file(f"scenes_of_{release.name}", release / "wire" / "scenes.py")


def import_file(name: str, path: Path) -> ModuleType:
    """Run a file of a release as a module with the given name, and return the module."""
    spec = util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[name] = util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


async def record(scenes: ModuleType, name: str) -> list[Said]:
    """Play a scene between a real client and a real server, with a listener between them."""
    import rpcfw

    said: list[Said] = []
    passing: set[asyncio.Task[None]] = set()

    async def carry(who: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        frames = Reader()
        while data := await reader.read(65536):
            said.extend((who, frame) for frame in frames.feed(data))
            writer.write(data)
        writer.close()

    async with scenes.serve(scenes.Shop()) as server:

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            back, there = await asyncio.open_connection(server.endpoint.host, server.endpoint.port)
            passing.add(asyncio.create_task(carry(CLIENT, reader, there)))
            passing.add(asyncio.create_task(carry(SERVER, back, writer)))

        between = await asyncio.start_server(accept, "127.0.0.1", 0)
        host, port = between.sockets[0].getsockname()
        async with rpcfw.connect(f"tcp://{host}:{port}", **scenes.CLIENT_OPTIONS.get(name, {})) as client:
            await scenes.SCENES[name](client)
            for _ in range(20):
                await asyncio.sleep(0.01)  # let in-flight data arrive
            whole = list(said)
        between.close()
        await asyncio.wait(passing)
    return whole


if __name__ == "__main__":
    release = Path(sys.argv[1])
    for scene in scenes_of(release).SCENES:
        save(release / "wire" / f"{scene}.json", asyncio.run(record(scenes_of(release), scene)))
