"""Run the shop in each transaction scheme, inject crashes and a lost reply, and compare the costs.

    python -m examples.transactions.demo [--scheme tcc] [--json]

At the end, the demo checks that no money or stock was lost or created.
"""

import argparse
import dataclasses
import json
import os
import platform
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import uvloop
from rich.console import Console

from examples import piped
from examples.processes import ServerFailed
from examples.transactions.demo.figures import Figures, figures
from examples.transactions.demo.load import measure
from examples.transactions.demo.processes import ShopProcesses
from examples.transactions.demo.scenes import SCENES, Scenes, playing
from examples.transactions.demo.screen import Screen, comparison
from examples.transactions.shop.servers import COORDINATED, SHOPS, TABLES


@dataclasses.dataclass(frozen=True, slots=True)
class Findings:
    """The results of the demo.

    Attributes:
        played: the scenes of each scheme.
        figures: the measurements of each scheme.
        wrong: the inconsistencies found by the audit.
    """

    played: dict[str, Scenes] = dataclasses.field(default_factory=dict)
    figures: dict[str, Figures] = dataclasses.field(default_factory=dict)
    wrong: list[str] = dataclasses.field(default_factory=list)


async def play(
    schemes: Sequence[str], seconds: float, console: Console, database: str = "", coordinators: int = 1
) -> Findings:
    """Run all scenes and measurements. See `ShopProcesses` for `database` and `coordinators`."""
    found = Findings()
    with tempfile.TemporaryDirectory(prefix="rpcfw-transactions-") as folder:
        console.print("starting the shop's four servers ...")
        shop, screen = (
            ShopProcesses(Path(folder), database, coordinators=coordinators, is_recorded=True),
            Screen(console, schemes, SCENES),
        )
        async with shop.running():
            with screen.live():
                for scheme in schemes:
                    async with playing(shop, scheme) as scenes:
                        for name in SCENES:
                            screen.begin(scheme, name)
                            screen.end(scheme, name, await scenes.play(name))
                    found.played[scheme] = scenes
            found.wrong.extend(await shop.wrong())
        console.print(f"\nmeasuring: {len(schemes)} times {2 * seconds:g} s ...")
        shop = ShopProcesses(Path(folder), database, coordinators=coordinators)
        async with shop.running():
            for scheme in schemes:
                apart = await measure(shop, scheme, seconds, is_contended=False)
                together = await measure(shop, scheme, seconds, is_contended=True)
                found.figures[scheme] = figures(found.played[scheme], scheme, apart, together)
            found.wrong.extend(await shop.wrong())
    return found


def _as_data(found: Findings, where: str) -> dict[str, Any]:
    """Convert the results to JSON-compatible data."""
    schemes = {
        name: {
            "scenes": {
                scene: {"told": each.told, "told_s": each.told_s, "over_s": each.over_s}
                for scene, each in scenes.scenes.items()
            },
            "figures": dataclasses.asdict(found.figures[name]),
        }
        for name, scenes in found.played.items()
    }
    return {"money": found.wrong or "conserved", "where": where, "schemes": schemes}


def _where(database: str, coordinators: int) -> str:
    """Describe the machine and configuration used for the measurements."""
    machine = f"{os.cpu_count()} processors, {platform.system()}, Python {platform.python_version()}"
    return f"{machine}; {database.partition(':')[0] or 'SQLite'}, {coordinators} coordinator{'s' * (coordinators > 1)}"


def main() -> int:
    """Run the demo. Return 0 if the audit finds no inconsistency."""
    parser = argparse.ArgumentParser(prog="python -m examples.transactions.demo", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument(
        "--scheme",
        action="append",
        choices=SHOPS,
        help="scheme to run; can be repeated (default: all, but the coordinated shops only with --json or --bench)",
    )
    parser.add_argument("--json", action="store_true", help="print only the results, as JSON")
    parser.add_argument("--bench", action="store_true", help="print only the comparison, as Markdown")
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="duration of each measurement (default: %(default)s)"
    )
    parser.add_argument(
        "--database",
        default="",
        metavar="URL",
        help="URL template for a database server, such as postgresql://me@localhost/{}; these databases must exist: "
        f"{', '.join(TABLES)} (default: SQLite files)",
    )
    parser.add_argument(
        "--coordinators",
        type=int,
        choices=(1, 3, 5),
        default=1,
        help="number of coordinators; more than one uses Raft",
    )
    options = parser.parse_args()
    known = SHOPS if options.coordinators == 1 else COORDINATED
    is_report = options.json or options.bench
    schemes = options.scheme or [name for name in known if is_report or not name.endswith("-coordinated")]
    if not {*schemes} <= {*known}:
        parser.error(f"--coordinators {options.coordinators}: supported only for {', '.join(known)}")
    if options.seconds <= 0:
        parser.error(f"--seconds {options.seconds:g}: must be greater than 0")
    if options.database and "{}" not in options.database:
        parser.error(
            f"--database {options.database}: the URL must contain {{}} as a placeholder for the database name"
        )
    where = _where(options.database, options.coordinators)
    console = Console(highlight=False)
    shown = Console(quiet=True) if is_report else console
    try:
        found = uvloop.run(play(schemes, options.seconds, shown, options.database, options.coordinators))
    except KeyboardInterrupt:
        return 130
    except ServerFailed as error:
        print(error, file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps(_as_data(found, where), indent=2))
    else:
        if options.bench:
            console.width = 200  # avoid wrapping the rows of the Markdown table
            console.print(f"{where}; {options.seconds:g} s for each figure")
        console.print()
        console.print(comparison(found.figures, is_markdown=options.bench))
        console.print(f"\nmoney: {'; '.join(found.wrong) or 'conserved'}", soft_wrap=True)
    return 1 if found.wrong else 0


if __name__ == "__main__":
    piped.run(main)
