"""Options that several commands share."""

from typing import Annotated

import typer

from rpcfw._cli.access import split_url
from rpcfw._cli.output import CommandError, Exit

JsonOption = Annotated[
    bool, typer.Option("--json", help="Print results as JSON. Errors go to stderr, also as JSON.")
]
DebugOption = Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")]
MethodArgument = Annotated[
    str,
    typer.Argument(
        metavar="[URL] SERVICE.METHOD",
        help="Greeter.hello, shop.Orders.get, shop.Orders/get; a URL before it names the server.",
    ),
]
ValuesArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[KEY=VALUE...]",
        help="Arguments by name, or one JSON list or object of them.",
        show_default=False,
    ),
]
ArgsOption = Annotated[
    str | None, typer.Option("--args", metavar="JSON", help="Arguments as a JSON object, or @FILE.")
]
# The maximum is a round number below the wire format's `MAX_TIMEOUT_S`.
TimeoutOption = Annotated[
    float, typer.Option("--timeout", min=0.001, max=40_000, metavar="SECONDS", help="Time limit.")
]
WidthOption = Annotated[
    int, typer.Option("--width", min=60, metavar="COLUMNS", help="Maximum line length of the generated code.")
]


def require_host(value: str | list[str] | None) -> str | list[str] | None:
    """Return the value of an option such as ``--listen``. Raises BadParameter if an address is only a port."""
    for address in value if isinstance(value, list) else [value]:
        if address and address.isdigit():
            raise typer.BadParameter(f"{address!r} has no host; use an address such as 127.0.0.1:{address}")
    return value


def method_at(*words: str | None) -> tuple[str, list[str]]:
    """Separate the optional URL from the method and its arguments. Raises CommandError if the method is missing."""
    place, rest = split_url(words)
    if not rest:
        if place:
            message = (
                f"{place} is a server address and must be followed by a method name: {place} SERVICE.METHOD"
            )
        else:
            message = "missing method name; expected: SERVICE.METHOD"
        raise CommandError(message, Exit.USAGE)
    return place, rest
