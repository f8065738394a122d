"""The command classes of the command line, which add headings to Typer's plain help and fixes to its usage errors.

The applications turn off Typer's Rich layout, which truncates text that does not fit and loads slowly.
"""

import re
import sys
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

_INDENTED_PARAGRAPH = re.compile(r"(?<=\n\n)(?=(?:.+\n)* )")
"""Matches the start of a paragraph that has indented lines, such as examples."""
_USAGE_ERROR: Any = typer.BadParameter.__bases__[0]
"""The base class of all usage errors, which Typer does not export."""


class Command(TyperCommand):
    """A Typer command whose ``--help`` page groups the options by their `rich_help_panel`."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        _prepare_help(self)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Return the parts of the usage line. Typer would put further brackets around each argument's metavar."""
        arguments = [each for each in self.get_params(ctx) if each.param_type_name == "argument"]
        return ["[OPTIONS]", *(each.metavar or str(each.name).upper() for each in arguments)]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments and options under their headings."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for parameter in self.get_params(ctx):
            if row := parameter.get_help_record(ctx):
                panel = getattr(parameter, "rich_help_panel", None)  # Click's own --help option has none
                sections.setdefault(panel or f"{parameter.param_type_name.title()}s", []).append(row)
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)


class Group(TyperGroup):
    """A Typer command group whose usage errors include the invalid value, which Typer sometimes omits."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        _prepare_help(self)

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


def _prepare_help(command: TyperCommand | TyperGroup) -> None:
    """Keep Typer from truncating the summary of a command, and from joining its examples into one line."""
    text = command.help or ""
    command.short_help = text.partition("\n")[0]
    command.help = _INDENTED_PARAGRAPH.sub("\b\n", text)  # Typer does not wrap a paragraph with this mark
