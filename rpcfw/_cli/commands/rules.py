"""`rpcfw rules`, which shows and edits the traffic rules in a configuration source."""

import asyncio
import contextlib
import json
import logging
import os
import re
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Any

import typer

from rpcfw._cli.help_page import EXIT_CODES_SHORT, Command, command_group
from rpcfw._cli.options import DebugOption, JsonOption, TimeoutOption
from rpcfw._cli.output import CommandError, Exit, put, put_table, reporting, say, to_json

if TYPE_CHECKING:
    from rpcfw.config.rules.matching import RuleKey
    from rpcfw.config.source import Source

_NOTICE_S = 1.0
"""Seconds to wait before creating a missing key.

If the store has just lost its data, running processes need this time to save the rules that they still use in the
source's history (`record_retained`). An edit then fails instead of discarding those rules; see `rpcfw rules restore`.
"""

Location = Annotated[
    str, typer.Argument(metavar="SOURCE", help="A file, or an etcd, Redis or ZooKeeper URL.")
]
Target = Annotated[
    str, typer.Argument(metavar="TARGET", help="A service (shop.Orders) or a method (shop.Orders/place).")
]
Kind = Annotated[
    str,
    typer.Argument(
        metavar="RULE",
        help="timeout_s, retries, rate_limit, balancer, weight, disabled, canary, route, by_tag or force.",
    ),
]
Key = Annotated[
    str | None,
    typer.Option(
        "--for", metavar="KEY", help="The instance's address (weight, disabled) or the route's name."
    ),
]
Author = Annotated[
    str, typer.Option(metavar="NAME", help="The name for the history. Default: your login name.")
]
Servers = Annotated[
    list[str] | None,
    typer.Option(
        "--registry",
        "--endpoint",
        "-e",
        metavar="URL",
        help="Warn if a rule matches nothing in this registry or these servers. Default: those in SOURCE.",
    ),
]

app = command_group("Show and edit traffic rules.")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def show(
    source: Location,
    *,
    servers: Servers = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """List the rules in a source.

    Examples:
      rpcfw rules show rules.toml
    """
    from rpcfw._cli.rule_check import warn_of_unmatched
    from rpcfw.config.rules.document import split_amendments, stored_rules
    from rpcfw.config.rules.editing import Rule

    async def read(opened: Source) -> tuple[dict[str, Any], list[Rule], dict[str, Any]]:
        await _warn_of_loss(opened)
        document = await opened.read()
        rules = [Rule(*rule, value) for rule, value in stored_rules(document, opened).items()]
        # Print the table before validating, so that an invalid rule does not hide the others.
        if rules and not as_json:
            rows = [[rule.target, rule.kind, rule.key or "", to_json(rule.value)] for rule in rules]
            put_table(["Target", "Rule", "For", "Value"], rows)
        _warn_of_ignored_tables(document, opened.name)
        complete, amendments = split_amendments(document, opened)
        for amendment in amendments:
            name = " ".join(filter(None, amendment))
            say(f"warning: {name} is incomplete, so it only applies if another source has the rest of it")
        return document, rules, complete

    with reporting(as_json=as_json, debug=debug):
        document, rules, complete = _with_source(source, timeout, read)
        if as_json:
            put(to_json([rule._asdict() for rule in rules]))
        elif not rules:
            put("no rules")
        if complete:
            warn_of_unmatched(document, servers, complete)


@app.command("set", cls=Command, epilog=EXIT_CODES_SHORT)
def set_(  # noqa: PLR0913  # one per option
    source: Location,
    target: Target,
    kind: Kind,
    values: Annotated[
        list[str],
        typer.Argument(
            metavar="VALUE...", help="A value, or fields such as percent=10 labels.tag=canary, or JSON."
        ),
    ],
    *,
    key: Key = None,
    no_create: Annotated[
        bool, typer.Option("--no-create", help="Fail if SOURCE is missing or empty.")
    ] = False,
    author: Author = "",
    servers: Servers = None,
    timeout: TimeoutOption = 10.0,
    debug: DebugOption = False,
) -> None:
    """Add or replace a rule. Running clients and servers follow the change.

    Examples:
      rpcfw rules set rules.toml shop.Stock timeout_s 0.5
      rpcfw rules set rules.toml shop.Stock/count retries 1
      rpcfw rules set rules.toml shop.Stock canary percent=10 labels.tag=canary
      rpcfw rules set rules.toml shop.Stock disabled true --for 10.0.0.1:7000
      rpcfw rules set rules.toml shop.Stock route labels.zone=eu --for europe
    """
    from rpcfw._cli.rule_check import warn_of_unmatched
    from rpcfw.config.files import DiskSource
    from rpcfw.config.rules.editing import set_rule
    from rpcfw.config.rules.history import peek
    from rpcfw.config.rules.model import METHOD_RULES

    async def write(opened: Source, value: Any, file_existed: bool) -> tuple[dict[str, Any], RuleKey]:
        document = await peek(opened)  # empty if the source is missing or has no entries
        was_blank_file = isinstance(opened, DiskSource) and opened._absence() == "empty"
        if no_create and not document:
            raise CommandError(f"{opened.name} is missing or empty; restore it, or omit --no-create")
        if not document and "://" in source:
            # The wait counts toward --timeout, so leave most of that time for the write.
            await asyncio.sleep(min(_NOTICE_S, timeout / 4) if timeout else _NOTICE_S)
        rule = await set_rule(opened, target, kind, value, key, author=author)
        _warn_of_ignored_tables(document, opened.name)
        if was_blank_file and not document:
            say(f"{opened.name} was empty; processes that kept its earlier contents now discard them")
        if not document and not file_existed:
            say(f"created {opened.name}; only processes that read this source follow its rules")
            if "://" in source:
                say(
                    "if the store has lost its data, write the whole document again, because this replaces it"
                )
        return document, rule

    with reporting(debug=debug):
        value = _value_of(values)
        file_existed = os.path.exists(os.path.expanduser(source))
        document, rule = _with_source(source, timeout, lambda opened: write(opened, value, file_existed))
        put(f"set {kind} of {target}")
        # A target such as shop.Orders.place looks like a method of shop.Orders, but it could be a service's name.
        if kind not in METHOD_RULES and (method := re.fullmatch(r"((?:.*\.)?[A-Z]\w*)\.([a-z]\w*)", target)):
            say(f"warning: {kind} has no effect on a method; if {target} is one, set it for {method[1]}")
        stored_target, _, stored_key = rule
        table = {kind: value if key is None else {stored_key: value}}
        warn_of_unmatched(document, servers, {stored_target: table})


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def unset(  # noqa: PLR0913  # one per option
    source: Location,
    target: Target,
    kind: Kind,
    *,
    key: Key = None,
    author: Author = "",
    timeout: TimeoutOption = 10.0,
    debug: DebugOption = False,
) -> None:
    """Remove a rule.

    Examples:
      rpcfw rules unset rules.toml shop.Stock canary
      rpcfw rules unset rules.toml shop.Stock disabled --for 10.0.0.1:7000
    """
    from rpcfw.config.rules.editing import unset_rule

    with reporting(debug=debug):
        if not _with_source(
            source, timeout, lambda opened: unset_rule(opened, target, kind, key, author=author)
        ):
            which = kind if key is None else f"{kind} for {key}"
            raise CommandError(f"{target} has no rule {which}; run rpcfw rules show to list the rules")
        put(f"removed {kind} of {target}")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def history(
    source: Location,
    *,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """List the changes of the rules, newest first.

    Examples:
      rpcfw rules history rules.toml
    """
    import msgspec

    from rpcfw.config.rules.history import Change, read_history

    async def read(opened: Source) -> list[Change]:
        if not (changes := await read_history(opened)):
            await opened.read()  # reports a misspelled source
        return changes

    with reporting(as_json=as_json, debug=debug):
        changes = _with_source(source, timeout, read)
        if as_json or not changes:
            put(to_json(msgspec.to_builtins(changes)) if as_json else "no recorded changes")
            return
        rows = [
            [
                str(each.id),
                time.strftime("%F %T", time.gmtime(each.time)),
                each.author,
                " ".join(filter(None, each.rule)),
            ]
            + ["-" if value is None else to_json(value) for value in (each.previous, each.value)]
            for each in changes
        ]
        put_table(["ID", "Time (UTC)", "Author", "Rule", "Previous", "Value"], rows)


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def undo(
    source: Location,
    id: Annotated[int, typer.Argument(metavar="ID", help="The change's ID in rpcfw rules history.")],
    *,
    author: Author = "",
    timeout: TimeoutOption = 10.0,
    debug: DebugOption = False,
) -> None:
    """Restore the value that a change replaced, unless the rule has changed since.

    Examples:
      rpcfw rules undo rules.toml 3
    """
    from rpcfw.config.rules.editing import undo_change

    with reporting(debug=debug):
        target, kind, _, value = _with_source(
            source, timeout, lambda opened: undo_change(opened, id, author=author)
        )
        put(f"removed {kind} of {target}" if value is None else f"set {kind} of {target} to {to_json(value)}")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def restore(
    source: Location,
    *,
    empty: Annotated[
        bool,
        typer.Option("--empty", help="Start again. Processes discard the rules and settings that they kept."),
    ] = False,
    timeout: TimeoutOption = 10.0,
    debug: DebugOption = False,
) -> None:
    """Create a lost source again, with the rules that processes have kept.

    Examples:
      rpcfw rules restore rules.toml
    """
    from rpcfw.config.rules.document import described
    from rpcfw.config.rules.editing import restore_rules

    with reporting(debug=debug):
        rules = _with_source(source, timeout, lambda opened: restore_rules(opened, empty=empty))
        for line in described(rules):
            put(f"restored {line}")
        if not rules:
            put("created the source without rules")


async def _warn_of_loss(source: Source) -> None:
    from rpcfw.config.rules.document import described, stored_rules
    from rpcfw.config.rules.history import read_retained

    if retained := await read_retained(source):
        say(f"warning: {source.name} is lost, and processes keep these rules; {retained.advice}")
        for line in described(stored_rules(retained.document, source)):
            say(f"  {line}")


def _warn_of_ignored_tables(document: dict[str, Any], name: str) -> None:
    from rpcfw.config.rules.document import MISPLACED, UNPREFIXED, is_misplaced, unprefixed_table

    if is_misplaced(document, name):
        say(f"warning: {MISPLACED}")
    if table := unprefixed_table(document):
        say(f"warning: {table}: {UNPREFIXED}")


class _Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        say(f"warning: {record.getMessage()}")


def _with_source[T](location: str, timeout_s: float | None, use: Callable[[Source], Awaitable[T]]) -> T:
    from rpcfw.config.opening import open_source
    from rpcfw.config.source import ConfigError

    async def run() -> T:
        source = open_source(location)
        try:
            async with asyncio.timeout(timeout_s):
                return await use(source)
        except TimeoutError:
            raise CommandError(
                f"{source.name} did not reply within {timeout_s} s", Exit.UNREACHABLE
            ) from None
        finally:
            await source.close()

    handler = _Warnings(logging.WARNING)
    logging.getLogger("rpcfw.rules").addHandler(handler)
    try:
        return asyncio.run(run())
    except ConfigError as error:
        # An error with a key concerns a value. An error without one concerns the whole source.
        raise CommandError(str(error), Exit.USAGE if error.key else Exit.FAILED) from None
    finally:
        logging.getLogger("rpcfw.rules").removeHandler(handler)


def _value_of(words: list[str]) -> Any:
    """Convert the VALUE arguments. Labels, metadata and versions stay text even if they look like numbers."""
    if len(words) == 1 and (words[0].lstrip().startswith("{") or "=" not in words[0]):
        return _json_or_text(words[0])
    table: dict[str, Any] = {}
    for word in words:
        name, has_value, text = word.partition("=")
        field, _, subkey = name.partition(".")
        requires_subkey = field in ("labels", "metadata")  # as in labels.tag=canary
        if not has_value or bool(subkey) != requires_subkey:
            raise CommandError(
                f"expected a field such as percent=10 or labels.tag=canary, got {word!r}", Exit.USAGE
            )
        if subkey:
            table.setdefault(field, {})[subkey] = text
        elif field in ("addresses", "methods"):
            table.setdefault(field, []).extend(text.split(","))
        else:
            table[field] = text if field == "version" else _json_or_text(text)
    return table


def _json_or_text(text: str) -> Any:
    with contextlib.suppress(ValueError, RecursionError):
        return json.loads(text)
    return text
