"""The `rpcfw` command with its subcommands. Their arguments and options are in `rpcfw._cli.commands`."""

import atexit
import functools
import gc
import io
import pkgutil
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Annotated, Any

import typer

import rpcfw
from rpcfw._cli.collector import postpone_collections, resume_collections
from rpcfw._cli.help_page import EXIT_CODES, EXIT_CODES_SHORT, Command, Group
from rpcfw._core.speedups import FORM

_MIN_TYPER = "0.37"
_ABOUT = "Run, call, inspect and benchmark typed Python RPC services."
_COMMANDS = {
    "run": "servers:run",
    "call": "calls:call",
    "list": "calls:list_services",
    "describe": "calls:describe",
    "services": "calls:services",
    "console": "console:console",
    "bench": "bench:bench",
    "registry": "servers:registry",
    "new": "projects:new",
    "gen": "projects:gen",
    "check": "projects:check",
    "config": "config:app",
    "raft": "raft:app",
    "rules": "rules:app",
    "sim": "sim:app",
    "transactions": "transactions:app",
}
"""The function or Typer application of each subcommand, as ``module:attribute`` in `rpcfw._cli.commands`."""


class _Commands(Mapping[str, Any]):
    """The subcommands by name. Each one is imported and built on first use."""

    def __init__(self) -> None:
        self._build = functools.cache(_build)

    def __getitem__(self, name: str) -> Any:
        return self._build(name)

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMANDS)

    def __len__(self) -> int:
        return len(_COMMANDS)


def _build(name: str) -> Any:
    """Import a subcommand, and convert it to a command object by adding it to a temporary Typer application."""
    definition = pkgutil.resolve_name(f"rpcfw._cli.commands.{_COMMANDS[name]}")
    parent = typer.Typer(rich_markup_mode=None)
    if isinstance(definition, typer.Typer):
        parent.add_typer(definition, name=name)
    else:
        parent.command(name, cls=Command, epilog=EXIT_CODES_SHORT)(definition)
    return typer.main.get_group(parent).commands[name]


class _Root(Group):
    """The top-level command, which loads only the subcommand that runs."""

    def __init__(self, **options: Any) -> None:
        options["commands"] = _Commands()
        super().__init__(**options)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the subcommand. For `serve`, the name of the Python function, Typer would suggest `services`."""
        if args[0] in ("serve", "server", "start") and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean 'run'?")
        return super().resolve_command(ctx, args)


app = typer.Typer(
    cls=_Root,
    name="rpcfw",
    help=f"{_ABOUT}\n\n{EXIT_CODES}\n\nResults go to stdout, everything else to stderr. "
    "For examples, run rpcfw COMMAND --help.",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
)
# An old Typer would reject these as arguments before `_check_typer` runs.
app.pretty_exceptions_enable = False
app.rich_markup_mode = None


def _version(wanted: bool) -> None:
    if wanted:
        print(f"rpcfw {rpcfw.__version__} ({FORM} core)")
        raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Define the global options of the `rpcfw` command."""


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def _check_typer() -> None:
    """Exit if Typer is too old. rpcfw installs with any version, because the library does not use Typer."""
    if _release(typer.__version__) < _release(_MIN_TYPER):
        sys.exit(
            f"error: the rpcfw command requires typer>={_MIN_TYPER}, but {typer.__version__} is installed; "
            "run: pip install 'rpcfw[cli]'"
        )


def main() -> None:
    """Run the `rpcfw` console script."""
    _check_typer()
    if isinstance(sys.stdout, io.TextIOWrapper):  # escape characters that the locale lacks instead of failing
        sys.stdout.reconfigure(errors="backslashreplace")
    if sys.argv[1:2] in (["call"], ["gen"], ["run"]):  # `run` resumes them before it imports the application
        postpone_collections()
    if sys.argv[1:2] == ["call"]:
        atexit.register(gc.freeze)  # skips the collections at exit
    try:
        app(prog_name="rpcfw")
    finally:
        resume_collections()
