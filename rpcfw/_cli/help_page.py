"""Help pages and usage errors that fit any terminal width without truncating option names or examples.

Typer's default layout truncates text that does not fit. In a narrow terminal, this module's layout moves an option's
description below its name instead.
"""

from __future__ import annotations

import os
import shutil
import sys
import textwrap
from collections.abc import Iterator
from typing import Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup

EXIT_CODES = """\
Exit codes:
  0  success
  1  the call or command failed, with a declared error or any other error
  2  usage error: invalid options, arguments or values
  3  the server is unreachable, or did not reply before the deadline
  4  the server rejected the call: unknown service or method, invalid argument,
     access denied, or limit exceeded
  5  breaking changes found (check), or generated files are stale (gen --check)
  128 + n  terminated by signal n: 130 after Ctrl-C, 143 after SIGTERM"""
EXIT_CODES_SHORT = (
    "Exit codes: 0 success, 1 failure, 2 usage error, 3 server unreachable or timeout, 4 rejected by the server, "
    "5 breaking changes or stale files. See rpcfw --help for details."
)

_MAX_WIDTH = 100
_MIN_DESCRIPTION_WIDTH = 36
"""Minimum width of the description column in help output. If it is narrower, descriptions go on a new line."""
_USAGE_ERROR: Any = typer.BadParameter.__bases__[0]
"""The base class of all usage errors, which Typer does not export."""


class Command(TyperCommand):
    """A Typer command whose ``--help`` page wraps to the terminal width instead of being truncated."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the help page."""
        formatter.write("\n".join(_page(self, ctx)))

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the options and arguments for the usage line."""
        return ["[OPTIONS]", *(_as_typed(one) for one in self.get_params(ctx) if _is_argument(one))]


class Group(TyperGroup):
    """A Typer command group whose ``--help`` page wraps to the terminal width instead of being truncated.

    Its usage errors include the invalid value, which Typer sometimes omits.
    """

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Write the help page."""
        formatter.write("\n".join(_page(self, ctx)))

    def invoke(self, ctx: Any) -> Any:
        """Run the chosen subcommand."""
        try:
            return super().invoke(ctx)
        except typer.BadParameter as error:
            details: Any = getattr(error.__cause__, "errors", None)  # the details of a pydantic error
            value = details()[0].get("input") if details is not None else None
            if isinstance(value, str) and repr(value) not in error.message:
                error.message = f"{value!r}: {error.message[:1].lower()}{error.message[1:]}"
            raise

    def main(  # overrides Typer's method
        self,
        args: Any = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,
        windows_expand_args: bool = True,
        **extra: Any,
    ) -> Any:
        """Run the command line and exit. Usage errors use the same format as other errors."""
        try:
            # With standalone_mode=False, Typer raises errors instead of printing them.
            code = super().main(args, prog_name, complete_var, False, windows_expand_args, **extra)
        except typer.Abort:
            if not standalone_mode:
                raise
            sys.exit(1)
        except _USAGE_ERROR as error:
            if not standalone_mode:
                raise
            _report_usage_error(error, as_json="--json" in (sys.argv[1:] if args is None else args))
        if not standalone_mode:
            return code
        sys.exit(code if isinstance(code, int) else 0)


def command_group(help: str) -> typer.Typer:
    """Create the Typer application of a command that has subcommands."""
    return typer.Typer(cls=Group, help=help, no_args_is_help=True, pretty_exceptions_enable=False)


def _report_usage_error(error: Any, *, as_json: bool) -> NoReturn:
    """Report a usage error and exit."""
    from rpcfw._cli.output import Exit, reporting, say, to_json  # --version does not need this module

    # Typer raises this private class if a command group gets no arguments. Its message is the help page.
    if type(error).__name__ == "NoArgsIsHelpError":
        with reporting():  # ignores a closed pipe
            typer.echo(error.format_message())
        raise SystemExit(Exit.USAGE)
    message = _usage_message(error).removesuffix(".")
    message = f"{message[:1].lower()}{message[1:]}"
    if as_json:
        say(to_json({"error": "UsageError", "message": message}))
    else:
        say(f"error: {message}")
        if error.ctx is not None:
            say(error.ctx.get_usage(), f"Try '{error.ctx.command_path} --help' for help.")
    raise SystemExit(Exit.USAGE)


def _usage_message(error: Any) -> str:
    """Return the text of a usage error, with a fix for an unknown option."""
    if type(error).__name__ != "NoSuchOption":
        return str(error.format_message())
    typed = error.option_name
    message = f"No such option: {typed}"
    parameters = error.ctx.command.params if error.ctx is not None else []
    known = {name for parameter in parameters for name in parameter.opts}
    if typed in ("--host", "--port"):
        for option in ("--listen", "--endpoint"):
            if option in known:
                return f"{message}; use {option} HOST:PORT"
    if similar := [option for option in error.possibilities or () if _is_similar(typed, option)]:
        return f"{message} (Possible options: {', '.join(sorted(similar))})"
    if "--args" in known and typed.startswith("--"):
        name = typed.removeprefix("--").replace("-", "_")
        message += f"; to pass an argument to the method, write {name}=VALUE"
    return message


def _is_similar(typed: str, option: str) -> bool:
    """Return whether two options have similar names. Typer also counts the dashes, so that --name resembles --ca."""
    import difflib

    typed, option = typed.lstrip("-"), option.lstrip("-")
    return typed in option or difflib.SequenceMatcher(a=typed, b=option).ratio() >= 0.6


def _page(command: Any, ctx: Any) -> Iterator[str]:
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    yield f"{_strong('Usage:')} {ctx.command_path} {' '.join(command.collect_usage_pieces(ctx))}"
    yield from _paragraphs(command.help or "", width)
    sections: dict[str, list[tuple[str, str]]] = {}
    for parameter in command.get_params(ctx):
        if not parameter.hidden:
            panel = getattr(parameter, "rich_help_panel", None)  # Click's own --help option has none
            title = panel or ("Arguments" if _is_argument(parameter) else "Options")
            sections.setdefault(title, []).append((_name(parameter), _description(parameter)))
    subcommands = command.list_commands(ctx) if isinstance(command, TyperGroup) else []
    for name in subcommands:
        inner = command.get_command(ctx, name)
        first = (inner.help or "").strip().partition("\n")[0] if inner is not None else ""
        sections.setdefault("Commands", []).append((name, first))
    # The column includes two spaces on each side of the longest name.
    name_width = max(len(name) for rows in sections.values() for name, _ in rows) + 4
    for title, rows in sections.items():
        yield ""
        yield _strong(f"{title}:")
        for name, description in rows:
            yield from _row(name, description, width, name_width)
    yield from _paragraphs(command.epilog or "", width)


def _paragraphs(text: str, width: int) -> Iterator[str]:
    """Word-wrap help text. Indented lines, such as examples, are left unchanged so that they can be copied."""
    if not text:
        return
    for paragraph in textwrap.dedent(text).strip().split("\n\n"):
        yield ""
        flowing: list[str] = []
        for line in paragraph.splitlines():
            if line.startswith(" "):
                yield from textwrap.wrap(" ".join(flowing), width)
                flowing.clear()
                yield line
            else:
                flowing.append(line)
        yield from textwrap.wrap(" ".join(flowing), width)


def _row(name: str, description: str, width: int, name_width: int) -> Iterator[str]:
    if width - name_width < _MIN_DESCRIPTION_WIDTH:
        yield f"  {_strong(name.strip())}"
        yield from (f"      {line}" for line in textwrap.wrap(description, max(width - 6, 20)))
        return
    first, *more = textwrap.wrap(description, width - name_width) or [""]
    yield f"  {_strong(name)}{' ' * (name_width - 2 - len(name))}{first}"
    yield from (f"{' ' * name_width}{line}" for line in more)


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _as_typed(parameter: Any) -> str:
    """Return the placeholder for a parameter's value in help text: its metavar, or its name in uppercase."""
    return str(parameter.metavar or parameter.name.upper())


def _name(parameter: Any) -> str:
    if _is_argument(parameter):
        return _as_typed(parameter)
    names = sorted(parameter.opts, key=lambda name: (name.startswith("--"), name))
    if parameter.secondary_opts:
        names = [f"{names[-1]} / {parameter.secondary_opts[0]}"]
    # If there is no short form such as "-e, ", indent by its width, so that the long names line up.
    indent = "" if len(names) > 1 else "    "
    value = "" if parameter.is_flag else f" {_as_typed(parameter)}"
    return f"{indent}{', '.join(names)}{value}"


def _description(parameter: Any) -> str:
    description, default = parameter.help or "", parameter.default
    if parameter.show_default and isinstance(default, int | float | str) and not isinstance(default, bool):
        shown = f"{default:g}" if isinstance(default, float) else str(default)
        return f"{description} Default: {shown}" if shown else description
    return description


def _strong(text: str) -> str:
    """Make text bold. The style is stripped later if the output is not a terminal."""
    return text if "NO_COLOR" in os.environ else typer.style(text, bold=True)
