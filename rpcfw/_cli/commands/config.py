"""`rpcfw config`, which shows the effective configuration."""

import asyncio
import json
from typing import Annotated

import typer

from rpcfw._cli.help_page import EXIT_CODES_SHORT, Command, command_group
from rpcfw._cli.options import DebugOption, JsonOption
from rpcfw._cli.output import CommandError, Exit, as_usage_error, put, put_table, reporting, to_json

app = command_group("Inspect configuration.")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def show(
    sources: Annotated[
        list[str] | None,
        typer.Argument(metavar="[SOURCE]...", help="Files, folders or store URLs. Default: RPCFW_CONFIG."),
    ] = None,
    settings: Annotated[
        str | None,
        typer.Option("--settings", metavar="MODULE:NAME", help="Your settings class, instead of rpcfw's."),
    ] = None,
    as_json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Validate the configuration, and print each value with its source. Secrets are masked.

    Examples:
      rpcfw config show rpcfw.toml
      rpcfw config show shop.toml --settings settings:Settings
    """
    from pydantic import BaseModel

    from rpcfw._cli.serve.app_loader import load
    from rpcfw.config.config import Config
    from rpcfw.config.rules.layers import OtherOptions, explain
    from rpcfw.config.source import ConfigError

    with reporting(as_json=as_json, debug=debug):
        # The default model has rpcfw's own options. It leaves the traffic rules unvalidated.
        model: object = OtherOptions
        if settings is not None:
            model = load(settings) if ":" in settings else None
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            raise CommandError(f"--settings {settings} is not a settings class; use MODULE:NAME", Exit.USAGE)
        with as_usage_error(ConfigError):
            config = Config(model, *sources or (), section="rpcfw" if model is OtherOptions else None)
            # If a source is unreachable or invalid, `Config` falls back to a saved copy of that source. This command
            # must report the problem, so disable the fallback.
            config._copies.clear()
            asyncio.run(config.reload())
            found = config.explain()
            if model is OtherOptions:
                # Rules are combined one by one rather than merged as tables, so they are explained separately.
                found = [each for each in found if not each.key.startswith("rpcfw.rules")]
                found += explain(config._layers(config._applied))
        if as_json:
            put(to_json([setting._asdict() for setting in found]))
        else:
            rows = [[key, json.dumps(value, ensure_ascii=False), source] for key, value, source in found]
            put_table(["Key", "Value", "Source"], rows)
