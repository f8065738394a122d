"""Reads the items of a request stream from stdin or a file.

Text streams take plain lines, and all other streams take one JSON value per line. If the first line of a text stream is
a JSON string, every line is parsed as JSON, so that the output of another command can be piped in.
"""

import asyncio
import contextlib
import io
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

from rpcfw._cli.output import CommandError, Exit, say
from rpcfw._cli.values import ValueProblem, ValueReader, parse_json
from rpcfw._core.interface import Schema
from rpcfw._core.text.text_input import TextError, lines_of

_AHEAD = 64
"""Maximum number of lines to read ahead."""
_PIECE_BYTES = 64 * 1024


class ItemInput:
    """Reads the items that `rpcfw call` streams to the server, from stdin or a file.

    Args:
        name: ``stdin`` or the file's path, for error messages.
        opened: Opens the file. It is called in a thread.
        raw: Send lines of text unchanged, including quotes, and bytes in chunks of any size.
    """

    def __init__(self, name: str, opened: Callable[[], io.RawIOBase], *, raw: bool) -> None:
        self._name = name
        self._opened = opened
        self._raw = raw

    @classmethod
    def of_stdin(cls, *, raw: bool) -> ItemInput:
        """Create a reader that takes the items of a streaming request from stdin."""
        # Bypass the buffer. Otherwise the interpreter would block on its lock at exit until the terminal sends input.
        source: Any = getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)
        return cls("stdin", lambda: source, raw=raw)

    @classmethod
    def of_file(cls, path: str, *, raw: bool) -> ItemInput:
        """Create a reader that takes the items of a streaming request from a file or named pipe.

        Raises ValueProblem if the path does not exist.
        """
        file = Path(path).expanduser()
        if not file.exists() or file.is_dir():
            raise ValueProblem(f"@{path}: no such file; '@' must be followed by a file path")
        return cls(path, lambda: io.FileIO(file), raw=raw)

    def items(self, reader: ValueReader, schema: Schema) -> AsyncIterator[Any]:
        """Iterate over the parsed items to send. An invalid line raises CommandError with its line number."""
        if self._name == "stdin" and sys.stdin.isatty():
            form = "line of text" if _is_text(schema) else "JSON value per line"
            say(f"reading items from this terminal, one {form}; end with Ctrl-D")
        if schema["kind"] == "bytes" and self._raw:
            return self._read(_chunks_of)
        if _is_text(schema):
            return self._texts(reader, schema)
        if self._raw:
            raise CommandError("--raw-input can only be used with streams of text or bytes", Exit.USAGE)
        return self._values(reader, schema, self._lines())

    async def _texts(self, reader: ValueReader, schema: Schema) -> AsyncIterator[Any]:
        """Read lines of text. If the first line is a JSON string, parse every line as JSON."""
        is_first = True
        # Empty lines are items of plain text but not of JSON, so they wait until the next line has been read.
        empty = 0
        async with contextlib.aclosing(self._lines()) as lines:  # type: ignore[type-var]  # a generator
            async for number, line in lines:
                if not line:
                    empty += 1
                    continue
                if is_first and not self._raw and _is_json_text(line, schema):
                    yield self._value(reader, schema, number, line)
                    async for item in self._values(reader, schema, lines):
                        yield item
                    return
                for _ in range(empty):
                    yield ""
                is_first, empty = False, 0
                yield line
        for _ in range(empty):
            yield ""

    async def _values(
        self, reader: ValueReader, schema: Schema, lines: AsyncIterator[tuple[int, str]]
    ) -> AsyncIterator[Any]:
        """Read one JSON value per line. Empty lines are skipped."""
        async for number, line in lines:
            if line.strip():
                yield self._value(reader, schema, number, line)

    def _value(self, reader: ValueReader, schema: Schema, number: int, line: str) -> Any:
        try:
            return reader.from_json(parse_json(line), schema, "item")
        except TextError as error:
            fix = "use one JSON value per line, with strings in double quotes"
            if _is_text(schema):
                fix = (
                    "if the first line is JSON, every line must be JSON; --raw-input sends each line as text"
                )
            message = f"invalid JSON on line {number} of {self._name} ({error.reason}); {fix}"
            raise CommandError(message, Exit.USAGE) from None
        except ValueProblem as problem:
            raise CommandError(f"line {number} of {self._name}: {problem}", Exit.USAGE) from None

    async def _lines(self) -> AsyncIterator[tuple[int, str]]:
        number = 0
        async for line in self._read(lines_of):
            number += 1
            yield number, line

    async def _read(self, parts_of: Callable[[io.RawIOBase], Iterator[Any]]) -> AsyncIterator[Any]:
        """Yield chunks of data from the file or stdin as they become available.

        Reading happens in a thread, which is the only approach that works for files, pipes and terminals.
        """
        loop = asyncio.get_running_loop()
        # The queue holds chunks, followed by None at the end of the input, or by an error.
        parts: asyncio.Queue[str | bytes | CommandError | None] = asyncio.Queue()
        room = threading.Semaphore(_AHEAD)

        def read() -> None:
            # Once the command has ended, the remaining input is not needed. A closed event loop raises RuntimeError,
            # and a closed file raises ValueError.
            with contextlib.suppress(RuntimeError, ValueError):
                end: CommandError | None = None
                try:
                    with self._opened() as file:
                        for part in parts_of(file):
                            room.acquire()
                            loop.call_soon_threadsafe(parts.put_nowait, part)
                except (TextError, OSError) as error:
                    end = CommandError(f"failed to read {self._name}: {error}", Exit.USAGE)
                loop.call_soon_threadsafe(parts.put_nowait, end)

        threading.Thread(target=read, name="rpcfw-input", daemon=True).start()
        while (part := await parts.get()) is not None:
            if isinstance(part, CommandError):
                raise part
            room.release()
            yield part


def _chunks_of(file: io.RawIOBase) -> Iterator[bytes]:
    return iter(lambda: file.read(_PIECE_BYTES), b"")


def _is_text(schema: Schema) -> bool:
    if schema["kind"] == "union":
        return {member["kind"] for member in schema["members"]} == {"str", "null"}
    return bool(schema["kind"] == "str")


def _is_json_text(line: str, schema: Schema) -> bool:
    try:
        value = parse_json(line)
    except TextError:
        return False
    # The only union that `_is_text` accepts is `str | None`, for which `null` is a valid item.
    return isinstance(value, str) or (value is None and schema["kind"] == "union")
