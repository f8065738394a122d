"""Parses the metadata that a command sends: ``name=value``, ``name=@FILE`` and the bearer token.

Command lines are visible to other users on the host, so tokens can be read from a file or the environment. Values are
left out of errors and suggested commands.
"""

import dataclasses
import os
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import cast

from rpcfw._cli.output import CommandError, Exit, say
from rpcfw._core.metadata import repeated
from rpcfw._core.text.text_input import TextError, text_of

AUTHORIZATION = "authorization"
"""The metadata key that carries credentials, like the HTTP Authorization header."""
TOKEN_VARIABLE = "RPCFW_TOKEN"  # the name of a variable, not a secret
_BEARER = "Bearer "
_SHOWN = 8
"""Maximum number of characters of a metadata value to include in an error message, since it may be a secret."""


@dataclasses.dataclass(frozen=True, slots=True)
class TypedMetadata:
    """Call metadata parsed from the command line, together with the equivalent command line options.

    Attributes:
        values: The values by lowercase name.
        options: Options for suggested commands, with literal values replaced by ``...``.
    """

    values: Mapping[str, str] = dataclasses.field(repr=False)
    options: Sequence[str] = ()


class _CurrentValues(Mapping[str, str]):
    """Metadata that follows its files, so that a long-running command sends rotated tokens."""

    def __init__(self, values: dict[str, list[str | Callable[[], str]]]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> str:
        return cast(
            "str", repeated([each if isinstance(each, str) else each() for each in self._values[name]])
        )

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def read_metadata(pairs: Sequence[str], token_file: Path | None = None) -> TypedMetadata:
    """Parse ``--metadata`` and ``--token-file``.

    Args:
        pairs: ``name=value`` or ``name=@FILE`` items. A name can be repeated.
        token_file: A file with a bearer token, or None to read the token from the environment.

    Raises:
        CommandError: If a value cannot be read. The message does not reveal the value.
    """
    token, options = _token(token_file)
    values = {name: [value] for name, value in token.items()}
    for pair in pairs:
        name, equals, text = pair.partition("=")
        name = name.strip().lower()
        if not equals or not name:
            shown = pair if len(pair) <= _SHOWN else f"{pair[:_SHOWN]}..."
            raise CommandError(
                f"invalid --metadata {shown!r}: expected key=value, such as trace=7", Exit.USAGE
            )
        try:
            pair.encode()
        except UnicodeEncodeError:  # Python represents invalid UTF-8 bytes as surrogates
            message = (
                f"the value of --metadata {name} is not valid UTF-8; set your terminal and locale to UTF-8"
            )
            raise CommandError(message, Exit.USAGE) from None
        content = _content(name, text)
        # Credentials and pseudo-headers, such as :authority, cannot be repeated, so the last value wins.
        earlier = [] if name == AUTHORIZATION or name[0] == ":" else values.get(name, [])
        values[name] = [*earlier, text if content is None else content]
        options += ["-m", f"{name}=..." if content is None else shlex.quote(f"{name}={text}")]
    return TypedMetadata(_CurrentValues(values), options)


def read_secret_token(file: Path | None, option: str) -> Callable[[], str]:
    """Return a function that returns the current token, or "" if there is no file. Raises CommandError."""
    from rpcfw.telemetry.statistics import follow_token

    try:
        return (lambda: "") if file is None else follow_token(file)
    except ValueError as error:
        raise CommandError(f"{option}: {error}", Exit.USAGE) from None


def _token(file: Path | None) -> tuple[dict[str, str | Callable[[], str]], list[str]]:
    """Read the bearer token from a file or the environment, and return ``(metadata, command line options)``."""
    where = TOKEN_VARIABLE if file is None else f"--token-file {file}"
    try:
        if file is not None:
            return {AUTHORIZATION: _followed(file, where, _bearer)}, ["--token-file", shlex.quote(str(file))]
        token = os.environ.get(TOKEN_VARIABLE, "").strip()
        return {AUTHORIZATION: _bearer(os.fsencode(token))} if token else {}, []
    except ValueError as error:
        raise CommandError(f"{where} {error}", Exit.USAGE) from None


def _bearer(data: bytes) -> str:
    token = text_of(data).strip().removeprefix(_BEARER).strip()
    if not token or len(token.split()) > 1:
        raise ValueError(f"{'contains whitespace' if token else 'is empty'}; expected a single token")
    return f"{_BEARER}{token}"


def _line(data: bytes) -> str:
    return text_of(data).removesuffix("\n")


def _content(name: str, text: str) -> str | Callable[[], str] | None:
    """Return the content of ``@FILE`` without its trailing newline, or None if the text is a literal value."""
    if not text.startswith("@"):
        return None
    file = Path(text[1:]).expanduser()
    if file.exists():
        return _followed(file, f"--metadata {name}={text}", _line)
    if name == AUTHORIZATION:
        message = (
            f"--metadata {name}={text}: no such file; '@' must be followed by the path of the token file"
        )
        raise CommandError(message, Exit.USAGE)
    say(f"--metadata {name}={text}: no such file; sending the literal value {text!r} instead")
    return None


def _followed(file: Path, where: str, parse: Callable[[bytes], str]) -> str | Callable[[], str]:
    """Return a function that returns a file's current value. A pipe can be read only once, so return its value."""
    from rpcfw.auth.followed_file import FollowedText

    try:
        value = parse(file.read_bytes())
        return FollowedText(file, parse) if file.is_file() else value
    except OSError as error:
        raise CommandError(f"{where}: {(error.strerror or str(error)).lower()}", Exit.USAGE) from None
    except TextError as error:
        raise CommandError(f"{where}: {error}", Exit.USAGE) from None
