"""The `rpcfw` command with its subcommands. Their arguments and options are in `rpcfw._cli.commands`."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable
from typing import Annotated

import typer

import rpcfw
from rpcfw._cli.commands import (
    bench,
    calls,
    config,
    console,
    projects,
    raft,
    rules,
    servers,
    sim,
    transactions,
)
from rpcfw._cli.help_page import Command, Group
from rpcfw._cli.output import EXIT_CODES, EXIT_CODES_SHORT
from rpcfw._core.speedups import FORM

_ABOUT = "Run, call, inspect and benchmark typed Python RPC services."


app = typer.Typer(
    cls=Group,
    name="rpcfw",
    help=f"{_ABOUT}\n\n{EXIT_CODES}\n\nResults go to stdout, everything else to stderr. "
    "For examples, run rpcfw COMMAND --help.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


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


_COMMANDS: dict[str, Callable[..., None]] = {
    "run": servers.run,
    "call": calls.call,
    "list": calls.list_services,
    "describe": calls.describe,
    "services": calls.services,
    "console": console.console,
    "bench": bench.bench,
    "registry": servers.registry,
    "new": projects.new,
    "gen": projects.gen,
    "check": projects.check,
}
for _name, _command in _COMMANDS.items():
    app.command(_name, cls=Command, epilog=EXIT_CODES_SHORT)(_command)
app.add_typer(config.app, name="config")
app.add_typer(raft.app, name="raft")
app.add_typer(rules.app, name="rules")
app.add_typer(sim.app, name="sim")
app.add_typer(transactions.app, name="transactions")


def main() -> None:
    """Run the `rpcfw` console script."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # escape characters that the locale lacks instead of failing
        sys.stdout.reconfigure(errors="backslashreplace")
    app(prog_name="rpcfw")
