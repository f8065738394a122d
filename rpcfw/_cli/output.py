"""Output shared by all commands: exit codes, errors, tables and JSON.

Results go to stdout and everything else to stderr. Exit codes are a public interface, because scripts depend on them.
Untrusted text is sanitized for the terminal, but JSON values are preserved exactly.
"""

import contextlib
import dataclasses
import enum
import json
import os
import signal
import sys
import textwrap
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from rpcfw._cli.values import jsonable
from rpcfw._core.text.printable import as_json, as_line, as_text
from rpcfw._protocols.calls.attempts import TIMEOUT_ADVICE
from rpcfw.errors import Code, InterfaceError, RpcError, ServiceError
from rpcfw.generic import GenericError

if TYPE_CHECKING:
    from rich.table import Table


class Exit(enum.IntEnum):
    """The process exit codes of the `rpcfw` command. `help_page.EXIT_CODES` holds their descriptions."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    REFUSED = 4
    DIFFERS = 5


_UNREACHABLE = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
_REFUSED = (
    Code.INVALID_ARGUMENT,
    Code.PERMISSION_DENIED,
    Code.RESOURCE_EXHAUSTED,
    Code.UNAUTHENTICATED,
    Code.UNIMPLEMENTED,
)


_NULL_BYTES = "source code string cannot contain null bytes"
"""The error message that Python produces when it imports a UTF-16 encoded file."""


class CommandError(Exception):
    """An error that is printed to the user and makes the command exit with `code`."""

    def __init__(self, message: str, code: Exit = Exit.FAILED) -> None:
        super().__init__(message)
        self.code = code


@contextlib.contextmanager
def as_usage_error(kind: type[Exception]) -> Iterator[None]:
    """Convert an exception of this class in the block to a CommandError with `Exit.USAGE` and the same message."""
    try:
        yield
    except kind as error:
        raise CommandError(str(error), Exit.USAGE) from error


@contextlib.contextmanager
def reporting(*, as_json: bool = False, debug: bool = False) -> Iterator[None]:
    """Print any exception raised in the block on stderr, as text or JSON, and exit with the matching code."""
    try:
        yield
        sys.stdout.flush()  # raises here if the pipe is closed
    except KeyboardInterrupt:
        raise SystemExit(128 + signal.SIGINT) from None
    except BrokenPipeError:
        # The reader has closed the pipe, as `head` does. At exit, Python would try to flush once more.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise SystemExit(141) from None  # 128 + SIGPIPE, which Windows does not define
    except Exception as error:
        if debug:
            say_text(textwrap.indent("".join(traceback.format_exception(error)).rstrip(), "  "))
        code, data = _classify(error)
        if as_json:
            say(to_json(data))
        else:
            # a CodegenError may include multi-line output from the user's modules
            (say_text if _is_codegen_error(error) else say)(f"error: {_in_words(error, data)}")
            for line in _detail_lines(data):
                say(line)
            if data.get("remote_traceback"):
                say_text(f"\nremote traceback:\n{textwrap.indent(data['remote_traceback'].rstrip(), '  ')}")
        raise SystemExit(code) from None


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return a hint such as ``; did you mean shop.Users?``, or an empty string if no known name is similar."""
    import difflib

    names = [*known]
    near = [one for one in names if one.lower().endswith(f".{name.lower()}") or one.lower() == name.lower()]
    near = near or difflib.get_close_matches(name, names, n=3, cutoff=0.7)
    return f"; did you mean {' or '.join(near[:3])}?" if near else ""


# The converters passed to `format_messages`. Only the last one applies.
_message_formats: list[Callable[[str], str]] = []


def say(*lines: str) -> None:
    """Print lines on stderr, escaping control characters and line breaks."""
    say_text("\n".join(map(as_line, lines)))


def say_text(text: str) -> None:
    """Print multi-line text on stderr. Does nothing if stderr is closed."""
    with contextlib.suppress(OSError):
        text = _message_formats[-1](text) if _message_formats else as_text(text)
        print(f"{text}\n", end="", file=sys.stderr, flush=True)  # in one write, like a log record


def format_messages(convert: Callable[[str], str]) -> None:
    """Convert all further messages on stderr, so that they have the format of a server's log."""
    _message_formats.append(convert)


def put(*lines: str) -> None:
    """Print result lines on stdout, escaping control characters and line breaks."""
    put_text("\n".join(map(as_line, lines)))


def put_text(text: str) -> None:
    """Print multi-line text on stdout."""
    put_rendered(as_text(text))


def put_content(text: str) -> None:
    """Print a text result. The text is sanitized if stdout is a terminal, and written unchanged otherwise."""
    put_rendered(as_text(text) if sys.stdout.isatty() else text)


def put_rendered(text: str) -> None:
    """Print preformatted text on stdout without escaping terminal control sequences."""
    sys.stdout.write(f"{text}\n")  # in one write, so that lines of several processes do not mix
    sys.stdout.flush()


def to_json(value: Any, *, indent: Literal[2] | None = None) -> str:
    """Encode a value as JSON, writing bytes as ``base64:...`` and dates and times as ISO 8601 strings."""
    in_ascii = not (sys.stdout.encoding or "").lower().startswith("utf")
    return as_json(json.dumps(jsonable(value), ensure_ascii=in_ascii, indent=indent))


def put_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print rows in aligned columns. In a narrow terminal, the last column wraps."""
    put_rendered(table_lines(headers, rows))


def table_lines(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a text table with aligned columns."""
    from rich.console import Console

    # For a pipe or file, use a width that rows are unlikely to reach, so that each stays on one line.
    console = Console(width=None if sys.stdout.isatty() else 1_000, highlight=False)
    with console.capture() as captured:
        console.print(table_of(headers, rows))
    return "\n".join(line.rstrip() for line in captured.get().splitlines())


def table_of(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> Table:
    """Build the Rich table that `put_table` prints."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="bold")
    for header in headers[:-1]:
        table.add_column(header, no_wrap=True)
    table.add_column(headers[-1], overflow="fold")
    for row in rows:
        table.add_row(*(Text(as_line(cell)) for cell in row))
    return table


def describe_error(error: Exception) -> str:
    """Return the description of an error, including its details, as a command would print it."""
    data = _classify(error)[1]
    return "\n".join([_in_words(error, data), *_detail_lines(data)])


def message_of(error: RpcError) -> str:
    """Return the message of an error, with the advice for a timeout in the terms of the command line."""
    return error.message.replace(TIMEOUT_ADVICE, "to wait longer, use --timeout")


def _classify(error: Exception) -> tuple[Exit, dict[str, Any]]:
    """Return the exit code for an error, and the error as JSON-compatible data."""
    if isinstance(error, RpcError):
        data: dict[str, Any] = {
            "error": error.code.name,
            "message": message_of(error),
            "origin": error.origin.value,
        }
        if error.details:
            data["details"] = _readable(error.details)
        if error.remote_traceback:
            data["remote_traceback"] = error.remote_traceback
        if error.code in _UNREACHABLE:
            return Exit.UNREACHABLE, data
        return Exit.REFUSED if error.code in _REFUSED else Exit.FAILED, data
    if isinstance(error, GenericError | ServiceError):
        return Exit.FAILED, {"error": type(error).__name__, **_fields(error)}
    code = error.code if isinstance(error, CommandError) else Exit.FAILED
    message = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    message = message.replace(_NULL_BYTES, f"{_NULL_BYTES}; the file appears to be UTF-16, save it as UTF-8")
    return code, {"error": type(error).__name__, "message": message}


def _readable(details: dict[str, Any]) -> dict[str, Any]:
    """Return an error's details with the standard google.rpc messages decoded. Other messages are unchanged."""
    packed = details.get("grpc_details")
    return {**details, "grpc_details": list(map(_decoded, packed))} if isinstance(packed, list) else details


def _decoded(detail: Any) -> Any:
    with contextlib.suppress(Exception):  # an unknown or invalid message, or protobuf is not installed
        from google.protobuf import json_format
        from google.rpc import error_details_pb2

        name, data = detail
        message = getattr(error_details_pb2, name.removeprefix("google.rpc.")).FromString(data)
        # A user's message without a package, such as "BadRequest", must not be mistaken for the standard one.
        if message.DESCRIPTOR.full_name == name:
            return [name, json_format.MessageToDict(message, preserving_proto_field_name=True)]
    return detail


def _is_codegen_error(error: Exception) -> bool:
    """Return whether an error is a CodegenError, without importing the code generator."""
    return isinstance(error, getattr(sys.modules.get("rpcfw_codegen.errors"), "CodegenError", ()))


def _fields(error: Exception) -> Mapping[str, Any]:
    if dataclasses.is_dataclass(error):
        return {"fields": {field.name: getattr(error, field.name) for field in dataclasses.fields(error)}}
    return {"arguments": list(error.args)}


def _detail_lines(data: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each protobuf message in the details of a gRPC error."""
    match data:
        case {"details": {"grpc_details": [*details]}}:
            for detail in details:
                match detail:
                    case [name, value]:
                        yield f"  {name}: {to_json(value)}"


def _in_words(error: Exception, data: Mapping[str, Any]) -> str:
    if isinstance(error, RpcError):
        return f"{error.code.name}: {data['message']}"
    if "fields" in data:
        fields = [f"{name}={to_json(value)}" for name, value in data["fields"].items()]
        return f"{data['error']}: {', '.join(fields)}" if fields else data["error"]
    if "arguments" in data:
        return ": ".join([data["error"], *map(str, data["arguments"])])
    if isinstance(error, CommandError | InterfaceError) or _is_codegen_error(error):
        return data["message"]  # type: ignore[no-any-return]  # _classify always stores a str here
    if isinstance(error, OSError):
        name = f": {error.filename}" if error.filename else ""
        return f"{data['message']}{name}"
    return f"{type(error).__name__}: {error} (use --debug for the traceback)"
