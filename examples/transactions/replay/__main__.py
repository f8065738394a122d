"""Write an HTML page that shows the messages and crash points of each transaction scheme.

    python -m examples.transactions.replay OUT.html [--scheme tcc]

This runs and kills the shop's servers, as `make demo-transactions` does. The page works offline.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import uvloop

from examples import piped
from examples.page import as_html
from examples.processes import ServerFailed
from examples.transactions.demo.processes import ShopProcesses
from examples.transactions.demo.scenes import SCENES, playing
from examples.transactions.replay.story import LANES, story
from examples.transactions.shop.servers import SHOPS

TEMPLATE = Path(__file__).with_name("page.html")


async def record(schemes: Sequence[str]) -> list[dict[str, Any]]:
    """Run and record all scenes of the given schemes."""
    stories = []
    with tempfile.TemporaryDirectory(prefix="rpcfw-transactions-") as folder:
        shop = ShopProcesses(Path(folder), is_recorded=True)
        async with shop.running():
            for scheme in schemes:
                async with playing(shop, scheme) as scenes:
                    for name in SCENES:
                        await scenes.play(name)
                stories.append(story(scheme, scenes.scenes))
                print(f"{scheme}: {len(SCENES)} scenes", flush=True)
    return stories


def main(arguments: list[str] | None = None) -> int:
    """Write the page and print its path."""
    parser = argparse.ArgumentParser(prog="python -m examples.transactions.replay", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("out", type=Path, help="the page to write")
    parser.add_argument(
        "--scheme", action="append", choices=SHOPS, help="scheme to run; can be repeated (default: all)"
    )
    options = parser.parse_args(arguments)
    try:
        stories = uvloop.run(record(options.scheme or [*SHOPS]))
        options.out.write_text(as_html(TEMPLATE, {"lanes": LANES, "stories": stories}), encoding="utf-8")
    except (OSError, ServerFailed) as error:
        print(error, file=sys.stderr)
        return 1
    print(f"wrote {options.out}")
    return 0


if __name__ == "__main__":
    piped.run(main)
