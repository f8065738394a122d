"""Options for connecting to a server: its URL, TLS files, credentials and metadata.

Commands get these options from the `asks_server` decorator. The connection is made in `rpcfw._cli.targets`.
"""

import dataclasses
import functools
import inspect
import logging
import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from rpcfw._cli.metadata import TOKEN_VARIABLE, TypedMetadata, read_metadata
from rpcfw._cli.notation import DEFAULT_ENDPOINT, DEFAULT_REGISTRY
from rpcfw._cli.output import CommandError, Exit
from rpcfw._core.endpoint import plain_url, without_password
from rpcfw._core.text.addresses import HOST_AND_PORT, as_url

ENDPOINT_VARIABLE = "RPCFW_ENDPOINT"
REGISTRY_VARIABLE = "RPCFW_REGISTRY"
_URL = re.compile(r"""\s*["']?[A-Za-z][A-Za-z0-9+.-]*://""")

SERVER_PANEL: dict[str, Any] = {"rich_help_panel": "Server and authentication"}
_TLS_FILE: dict[str, Any] = {**SERVER_PANEL, "exists": True, "dir_okay": False, "metavar": "FILE"}


@dataclasses.dataclass(frozen=True, slots=True)
class Access:
    """The address, credentials and metadata for connecting to a server.

    Attributes:
        url: The URL of a server or registry.
        tls: The CA, certificate and key files. None means that the setting in the URL applies.
        metadata: Sent with every call, including schema requests.
        options: The equivalent command line options, without secrets, for use in suggested commands.
        is_named: False if the user did not specify a server and `url` is the default.
    """

    url: str
    tls: tuple[Path | None, Path | None, Path | None] = (None, None, None)
    metadata: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    options: str = ""
    is_named: bool = True


@dataclasses.dataclass(frozen=True, slots=True)
class ServerOptions:
    """The connection options from the command line, before validation."""

    endpoint: str | None = None
    registry: str | None = None
    metadata: Sequence[str] = dataclasses.field(default=(), repr=False)
    token_file: Path | None = None
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    def access(self, place: str = "", *, prefers_registry: bool = False) -> Access:
        """Return the connection settings, using command line options first, then environment variables, then defaults.

        Args:
            place: The URL given as the first positional argument; see `split_url`.
            prefers_registry: Prefer the registry's environment variable and default URL.

        Raises:
            CommandError: If two servers were specified, or the metadata or token cannot be read.
        """
        # A bare host:port means tcp://, except after --registry, where it means the built-in registry (rpcfw://).
        urls = (as_url(place), as_url(self.endpoint or ""), as_url(self.registry or "", "rpcfw"))
        named = [url for url in urls if url]
        if len(named) > 1:
            both = " and ".join(repr(without_password(url)) for url in named)
            raise CommandError(f"multiple servers specified ({both}); specify only one", Exit.USAGE)
        specified = plain_url(named[0]) if named else _url_from_environment(prefers_registry=prefers_registry)
        url = specified or (DEFAULT_REGISTRY if prefers_registry else DEFAULT_ENDPOINT)
        sent = read_metadata(self.metadata, self.token_file)
        return Access(
            url,
            (self.ca, self.cert, self.key),
            sent.values,
            self._options_to_copy(url, sent),
            bool(specified),
        )

    def _options_to_copy(self, url: str, sent: TypedMetadata) -> str:
        """Return the options that reach the same server, without secrets, for use in suggested commands."""
        options = [] if url == DEFAULT_ENDPOINT else ["--endpoint", shlex.quote(without_password(url))]
        for name, file in (("--ca", self.ca), ("--cert", self.cert), ("--key", self.key)):
            if file is not None:
                options += [name, shlex.quote(str(file))]
        return " ".join([*options, *sent.options])


def split_url(words: Sequence[str | None]) -> tuple[str, list[str]]:
    """Split command line arguments into the leading server URL (empty if absent) and the remaining arguments."""
    given = [word for word in words if word is not None]
    if given and (_URL.match(given[0]) or HOST_AND_PORT.fullmatch(given[0])):
        return given[0], given[1:]
    return "", given


def _url_from_environment(*, prefers_registry: bool) -> str:
    registry = plain_url(os.environ.get(REGISTRY_VARIABLE, "")) if prefers_registry else ""
    return as_url(registry, "rpcfw") or as_url(plain_url(os.environ.get(ENDPOINT_VARIABLE, "")))


_OPTIONS: dict[str, Any] = {
    "endpoint": Annotated[
        str | None,
        typer.Option(
            "--endpoint",
            "-e",
            **SERVER_PANEL,
            metavar="URL",
            help="The server to call, or a registry such as zeroconf://. It may also be the first argument. "
            f"Default: ${ENDPOINT_VARIABLE} if set, otherwise {DEFAULT_ENDPOINT}",
        ),
    ],
    "registry": Annotated[
        str | None,
        typer.Option("--registry", **SERVER_PANEL, metavar="URL", help="Like --endpoint, for a registry."),
    ],
    "metadata": Annotated[
        list[str] | None,
        typer.Option(
            "--metadata",
            "-m",
            **SERVER_PANEL,
            metavar="KEY=VALUE",
            help="Metadata to send, such as trace=7. KEY=@FILE sends the content of a file.",
        ),
    ],
    "token_file": Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            **SERVER_PANEL,
            metavar="FILE",
            help=f"Authenticate with the bearer token in this file. Default: the token in ${TOKEN_VARIABLE}",
        ),
    ],
    "ca": Annotated[
        Path | None,
        typer.Option(
            "--ca",
            **_TLS_FILE,
            help="PEM file with the root certificates to trust for TLS servers. Overrides ca= in the URL.",
        ),
    ],
    "cert": Annotated[
        Path | None, typer.Option("--cert", **_TLS_FILE, help="PEM file with the client's certificate.")
    ],
    "key": Annotated[
        Path | None,
        typer.Option("--key", **_TLS_FILE, help="The certificate's private key, if it is in another file."),
    ],
}


def asks_server(**own: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that adds the connection options to a command and passes them as `server`.

    Args:
        own: Replacements for the default option definitions, by name.
    """

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        typed = inspect.signature(command, eval_str=True)
        parameters = list[inspect.Parameter]()
        for parameter in typed.parameters.values():
            parameters += _parameters({**_OPTIONS, **own}) if parameter.name == "server" else [parameter]

        @functools.wraps(command)
        def run(**given: Any) -> None:
            values = {name: given.pop(name) for name in _OPTIONS}
            log = logging.getLogger("rpcfw")
            if not (log.handlers or given.get("debug")):
                log.addHandler(logging.NullHandler())  # the command prints the error itself
            command(**given, server=ServerOptions(**{**values, "metadata": values["metadata"] or ()}))

        run.__signature__ = typed.replace(parameters=parameters)  # type: ignore[attr-defined]  # Typer reads this signature
        # Typer prefers annotations to the signature, so remove those that `functools.wraps` has copied.
        run.__annotations__ = {}
        return run

    return decorate


def _parameters(options: Mapping[str, Any]) -> list[inspect.Parameter]:
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    return [
        inspect.Parameter(name, kind, default=None, annotation=option) for name, option in options.items()
    ]
