"""The `Source` protocol, and the document formats that all sources share.

This module does no I/O. Its errors never quote a value, because any value may be a secret.
"""

import contextlib
import functools
import io
import json
import os
import re
import tomllib
import uuid
from collections import ChainMap
from collections.abc import AsyncIterator, Callable, MutableMapping
from typing import Any, Protocol

from dotenv.parser import parse_stream
from dotenv.variables import parse_variables

from rpcfw._core.text.text_input import TextError, hint_at, json_of, text_of
from rpcfw.config.values import WrittenFloat, parse_float

MAX_DOCUMENT_BYTES = 4 * 1024 * 1024
_MAX_DEPTH = 64
_FORMATS = {"toml": "toml", "yaml": "yaml", "yml": "yaml", "json": "json", "env": "env"}


class ConfigError(ValueError):
    """Raised when configuration cannot be read or is invalid.

    Attributes:
        source: The name of the file, store or other origin of the value.
        key: The dotted key, or an empty string if the error concerns the whole source.
        reason: A description of the problem.
    """

    def __init__(self, source: str, key: str, reason: str) -> None:
        super().__init__(source, key, reason)
        self.source, self.key, self.reason = source, key, reason

    def __str__(self) -> str:
        return ": ".join(part for part in (self.source, self.key, self.reason) if part)


class Source(Protocol):
    """A place that holds one configuration document, which is a nested mapping.

    Attributes:
        name: The path or URL to show in messages, without a password.
    """

    name: str

    async def read(self) -> dict[str, Any]:
        """Return the document. Raises ConfigError if it is unavailable or cannot be parsed."""
        ...

    def changes(self) -> AsyncIterator[None]:
        """Yield once when watching has begun, then whenever the document may have changed. Survives outages."""
        ...

    async def update(self, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        """Atomically replace the document with `change(document)`. After a conflict, `change` is called again."""
        ...

    async def close(self) -> None:
        """Release the source's connections."""
        ...


class Variable(str):
    """A value from a .env file. Its key is interpreted as the name of an environment variable."""

    is_incomplete = False  # it refers to a variable that is not set
    is_ambiguous = False  # it is in single quotes, and a shell would read it differently


class FileValue(Variable):
    """The contents of a file in a folder of secrets. Its key is a variable's name or a dotted key."""


class BinaryValue(FileValue):
    """The contents of a file that is not text, in hexadecimal."""


class Folder(dict[str, Any]):
    """The merged document of a folder, with the document and the checkpoint of each file."""

    def __init__(self, files: dict[str, dict[str, Any]], checkpoint: dict[str, tuple[bytes, int]]) -> None:
        super().__init__(functools.reduce(merged, files.values(), dict[str, Any]()))
        self.files, self.checkpoint = files, checkpoint

    def reverted(self, name: str, previous: Folder) -> Folder:
        """Return a copy in which the file `name` is as in `previous`.

        If that file was added or deleted, it may be half of a rename, so all deleted files are restored too.
        """
        # `versions` maps each file name to the `Folder` from which to take that file: `self` or `previous`.
        versions = {each: previous if each == name else self for each in self.files}
        is_added_or_deleted = name not in previous.files or name not in self.files
        if is_added_or_deleted:
            versions = {each: versions.get(each, previous) for each in sorted({*versions, *previous.files})}
        # If `name` was added, `previous` does not have it, so it is dropped here.
        files = {each: version.files[each] for each, version in versions.items() if each in version.files}
        return Folder(files, {each: versions[each].checkpoint[each] for each in files})


def format_of(name: str) -> str | None:
    """Return "toml", "yaml", "json" or "env" for a file name or key, or None if it has no known extension."""
    last = name.rpartition("/")[2].lower()
    known = _FORMATS.get(last.rpartition(".")[2]) if "." in last else None
    return known or ("env" if last.startswith(".env.") else None)


def parse_document(data: bytes, name: str, format: str) -> dict[str, Any]:
    """Parse a document from the source `name`. Empty data is an empty document. Raises ConfigError."""
    if len(data) > MAX_DOCUMENT_BYTES:
        raise ConfigError(name, "", f"larger than the limit of {MAX_DOCUMENT_BYTES} bytes")
    try:
        text = text_of(data)
        document = _PARSERS[format](text) if text.strip() else {}
        _check_depth(document, _MAX_DEPTH)
    except TextError as error:
        reason = str(error)
    except RecursionError:
        reason = "values are nested too deeply"
    except ValueError:
        reason = "a number or date is out of range"
    else:
        if isinstance(document, dict):
            return document
        reason = f"expected keys and values at the top level, got {type(document).__name__}"
    # Raised outside the handlers, because a parser's exception holds the text, which may contain secrets.
    raise ConfigError(name, "", f"invalid {format.upper()}: {reason}")


def dump_document(document: dict[str, Any], name: str, format: str, previous: bytes = b"") -> bytes:
    """Serialize a document as UTF-8, keeping the comments and line endings of the `previous` data.

    Raises:
        ConfigError: Comments would be lost, or the format cannot represent the document.
    """
    old, text = parse_document(previous, name, format), text_of(previous)
    if format == "env":
        raise ConfigError(name, "", ".env files cannot be updated; use TOML, YAML or JSON")
    # Numbers pass through the writer as strings with this prefix (see `_marked`), and are unquoted afterwards.
    mark = f"n{uuid.uuid4().hex}"
    try:
        if format == "json":
            text = json.dumps(_marked(document, mark), indent=2, ensure_ascii=False) + "\n"
        elif format == "yaml":
            text = _yaml().dump(_marked(document, mark), text)
        else:
            text = _edited_toml(text, old, document)
        text = re.sub(rf'"?{mark}([-+.\w]+)"?', r"\1", text)
        data = (text.replace("\n", "\r\n") if b"\r\n" in previous else text).encode()
    except TextError as error:
        raise ConfigError(name, "", str(error)) from None
    except TypeError, ValueError:
        raise ConfigError(name, "", f"a value cannot be written as {format.upper()}") from None
    if parse_document(data, name, format) != document:
        raise ConfigError(name, "", f"the change cannot be written as {format.upper()}; edit it by hand")
    return data


def merged(lower: dict[str, Any], higher: dict[str, Any]) -> dict[str, Any]:
    """Merge two documents without modifying them. Tables are merged, and all other values are replaced."""
    result = dict(lower)
    for key, value in higher.items():
        below = result.get(key)
        result[key] = merged(below, value) if isinstance(below, dict) and isinstance(value, dict) else value
    return result


def _marked(value: Any, mark: str) -> Any:
    """Replace numbers with marked strings, because the JSON and YAML writers would round them."""
    if isinstance(value, dict):
        return {key: _marked(item, mark) for key, item in value.items()}
    if isinstance(value, list):
        return [_marked(item, mark) for item in value]
    return mark + value.text if isinstance(value, WrittenFloat) else value


def _edited_toml(text: str, old: dict[str, Any], new: dict[str, Any]) -> str:
    import tomlkit

    def inline(value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        table = tomlkit.inline_table()
        table.update({key: inline(item) for key, item in value.items()})
        return table

    with contextlib.suppress(ValueError):
        table = tomlkit.parse(text)
        _edit(table, old, new, lambda value: value)
        edited = tomlkit.dumps(table)
        if _parse_toml(edited) == new:
            return edited
    # A dotted key cannot hold an ordinary table, so try again with inline tables.
    table = tomlkit.parse(text)
    _edit(table, old, new, inline)
    return tomlkit.dumps(table)


def _edit(
    table: MutableMapping[str, Any], old: dict[str, Any], new: dict[str, Any], item: Callable[[Any], Any]
) -> None:
    """Apply the differences between `old` and `new` to a tomlkit table. `item` converts each new value."""
    for key in old.keys() - new.keys():
        del table[key]
    for key, value in new.items():
        # An empty table is assigned as a whole, because deleting `b` from `a.b = 1` would also remove the table `a`.
        if value and isinstance(value, dict) and isinstance(old.get(key), dict):
            _edit(table[key], old[key], value, item)
        elif key not in old or old[key] != value:
            table[key] = item(value)


def _check_depth(value: Any, left: int) -> None:
    if not left:
        raise RecursionError
    if isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            _check_depth(item, left - 1)


def _parse_toml(text: str) -> Any:
    try:
        return tomllib.loads(text, parse_float=parse_float)
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"line (\d+), column (\d+)", str(error))
        hint = hint_at(text.split("\n")[int(place[1]) - 1], int(place[2]) - 1) if place else ""
        if re.search("hex value|Unescaped", str(error)):
            raise TextError(f"{error}; put a value with backslashes in single quotes") from None
        # Keep only the hints about wrong characters and Markdown fences. The others are specific to JSON.
        raise TextError(f"{error}{hint if 'replace' in hint or 'fences' in hint else ''}") from None


def _parse_env(text: str) -> Any:
    variables: dict[str, str] = {}
    # If files were joined, a byte order mark starts the next one, even if the previous one has no final line break.
    file_break = "\n\x1c"  # the file separator is whitespace, so it only survives in a quoted value
    text = text.replace("\N{BYTE ORDER MARK}", file_break)
    for binding in parse_stream(io.StringIO(text)):
        original = binding.original.string
        # python-dotenv counts the blank lines before a binding as part of it.
        leading_space = original[: -len(original.lstrip())]
        line = binding.original.line + leading_space.count("\n")
        if binding.error or (binding.key is not None and binding.value is None):
            raise TextError("expected NAME=value, with matching quotes", line)
        if file_break in (binding.value or ""):
            raise TextError("remove the byte order mark from the value", line)
        if binding.key is not None and binding.value is not None:
            value = ""
            known = ChainMap[str, Any](variables, os.environ)
            parts: list[Any] = list(parse_variables(binding.value))
            # A part is literal text, which has no `default` attribute, or a ${NAME} with an optional default.
            required = [part.name for part in parts if getattr(part, "default", "") is None]
            is_unset = any(name not in known for name in required)
            written = original.partition("=")[2].lstrip()
            # In single quotes, as in A='${B}', an unset variable stays as it is written and does not count as missing.
            if written.startswith("'") and is_unset:
                known.maps.append({name: f"${{{name}}}" for name in required})
                is_unset = False
            for part in parts:
                value += part.resolve(known)
                # Without a limit, each line such as A=${A}${A} would double the size.
                if len(value) > 64 * 1024:
                    raise TextError("the value is longer than 64 KiB", line)
            variables[binding.key] = variable = Variable(value)
            variable.is_incomplete = is_unset
            # A shell takes text in single quotes literally, so it would disagree if anything was expanded or unescaped.
            variable.is_ambiguous = written.startswith("'") and not written.startswith(f"'{value}'")
    return variables


def _yaml() -> Any:
    try:
        from rpcfw.config import yaml_format
    except ImportError:
        raise TextError("YAML requires PyYAML; run pip install 'rpcfw[yaml]'") from None
    return yaml_format


_PARSERS: dict[str, Callable[[str], Any]] = {
    "toml": _parse_toml,
    "yaml": lambda text: _yaml().parse(text),
    "json": lambda text: json_of(text, parse_float=parse_float),
    "env": _parse_env,
}
