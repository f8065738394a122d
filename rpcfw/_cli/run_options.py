"""Combines the command line of `rpcfw run` with its configuration, which is only imported if there is any."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Sequence
from typing import Any

from rpcfw._cli.output import CommandError, Exit
from rpcfw._cli.serve.log import use_json_messages
from rpcfw._cli.serve.protocols import ProtocolOptions
from rpcfw._cli.serve.registrations import RegistrationOptions
from rpcfw._cli.serve.run import RunOptions
from rpcfw._core.text.addresses import as_host_and_port, as_url

_LOG_CHOICES = {"level": ("debug", "info", "warning", "error", "critical"), "format": ("text", "json")}
_VARIABLES = re.compile(r"RPCFW_(CONFIG$|SERVER__|LOG__|RULES$|RULES__)", re.IGNORECASE)


def resolve(
    base: RunOptions, sources: Sequence[str], flags: dict[str, dict[str, Any]]
) -> tuple[RunOptions, int]:
    """Return the complete options and the number of workers.

    Args:
        base: The options that only exist on the command line.
        sources: The values of ``--config``.
        flags: The other options, in the layout of the `rpcfw` table. Options that were not given are None.
    """
    flags = {
        name: {key: value for key, value in table.items() if value is not None}
        for name, table in flags.items()
    }
    for key, value in flags["log"].items():
        if value.lower() not in _LOG_CHOICES[key]:
            choices = ", ".join(_LOG_CHOICES[key])
            raise CommandError(f"invalid --log-{key} {value!r}; use one of {choices}", Exit.USAGE)
        flags["log"][key] = value.lower()
    if flags["log"].get("format") == "json":
        use_json_messages()  # an invalid configuration is also reported as JSON
    given, configuration = flags, None
    if sources or any(value and _VARIABLES.match(name) for name, value in os.environ.items()):
        from rpcfw._cli.configured import load

        given = load(sources, flags)
        configuration = {"flags": flags, "limits": given.get("server", {}).get("limits", {})}
    server, log = dict(given.get("server", {})), given.get("log", {})
    if log.get("format") == "json":
        use_json_messages()
    if base.reload:  # overrides the configured options that it cannot be combined with
        server["workers"] = flags["server"].get("workers", 1)
        server["worker_timeout_s"] = flags["server"].get("worker_timeout_s")
    server["register"] = [as_url(address, "rpcfw") for address in server.pop("registries", ())] or ()
    server |= {key: [*map(as_url, server[key])] for key in ("listen", "advertise") if key in server}
    server |= {key: as_host_and_port(server[key]) for key in ("probes", "metrics") if key in server}
    options = dataclasses.replace(
        base,
        registration=RegistrationOptions(**_fields_of(RegistrationOptions, server)),
        protocols=ProtocolOptions(**_fields_of(ProtocolOptions, server)),
        log_level=log.get("level"),
        log_format=log.get("format"),
        configuration=configuration,
        **_fields_of(RunOptions, server),
    )
    return options, server.get("workers", 1)


def _fields_of(cls: Any, values: dict[str, Any]) -> dict[str, Any]:
    return {field.name: values[field.name] for field in dataclasses.fields(cls) if field.name in values}
