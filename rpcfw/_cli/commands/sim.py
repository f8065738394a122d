"""Defines the arguments, options and help text of `rpcfw sim`, which runs simulated scenarios.

The implementation, `rpcfw._cli.scenarios`, is imported only when a scenario runs, to keep help and completion fast.
"""

from pathlib import Path
from typing import Annotated

import typer

from rpcfw._cli.help_page import EXIT_CODES_SHORT, Command, command_group
from rpcfw._cli.options import DebugOption, JsonOption
from rpcfw._cli.output import CommandError, Exit, reporting

DEFAULT_SEEDS = 100

app = command_group("Run scenarios on a simulated cluster, in virtual time, with many seeds or with one.")


@app.command(cls=Command, epilog=EXIT_CODES_SHORT)
def run(  # noqa: PLR0913  # one parameter per option
    target: Annotated[
        str,
        typer.Argument(
            metavar="TARGET",
            help="An async function that takes a Simulation: shop.py:crash, tests.shop:crash",
        ),
    ],
    seeds: Annotated[
        int | None,
        typer.Option("--seeds", min=1, metavar="N", help=f"Number of seeds. Default: {DEFAULT_SEEDS}"),
    ] = None,
    first: Annotated[
        int | None, typer.Option("--first", metavar="SEED", help="The first seed. Default: 0")
    ] = None,
    jobs: Annotated[
        int | None,
        typer.Option("--jobs", "-j", min=1, metavar="N", help="Number of processes. Default: one per CPU."),
    ] = None,
    limit_s: Annotated[
        float | None,
        typer.Option(
            "--limit",
            min=0.001,
            metavar="SECONDS",
            help="Real seconds after which a seed counts as failed. Default: 300",
        ),
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option("--seed", metavar="SEED", help="Replay this seed only, and show what happened."),
    ] = None,
    trace: Annotated[
        bool, typer.Option("--trace", help="With --seed: print the whole timeline, even if it passes.")
    ] = False,
    html: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="With --seed: write the timeline as a web page."),
    ] = None,
    json: JsonOption = False,
    debug: DebugOption = False,
) -> None:
    """Run a scenario with many seeds, or replay one seed.

    A scenario is an async function that takes an rpcfw.testing.Simulation. It sets up
    hosts, injects faults and makes assertions. Runs are deterministic: the same seed
    always produces the same result.

    If any seed fails, the exit code is 1 and each failing seed is listed with the
    command to replay it. A failing replay prints the end of its timeline.

    Examples:
      rpcfw sim run shop.py:partition --seeds 1000 --jobs 2
      rpcfw sim run shop.py:partition --seed 417
      rpcfw sim run shop.py:partition --seed 417 --trace --html timeline.html
      rpcfw sim run tests.shop:partition --seeds 200 --first 1000 --json
    """
    with reporting(as_json=json, debug=debug):
        from rpcfw._cli import scenarios

        if seed is None:
            if trace or html is not None:
                option = "--trace" if trace else "--html"
                raise CommandError(
                    f"{option} requires --seed SEED because it only applies to a single run", Exit.USAGE
                )
            begin = first or 0
            numbers = range(begin, begin + (seeds or DEFAULT_SEEDS))
            scenarios.play_many(target, numbers, jobs=jobs, as_json=json, limit_s=limit_s)
        else:
            if seeds is not None or first is not None or jobs is not None or limit_s is not None:
                message = "--seed cannot be combined with --seeds, --first, --jobs or --limit"
                raise CommandError(message, Exit.USAGE)
            scenarios.replay(target, seed, whole=trace, page=html, as_json=json)
