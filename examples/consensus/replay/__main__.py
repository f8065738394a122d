"""Write an HTML page that replays Raft scenarios, by default an election and figure 7 of the Raft paper.

    python -m examples.consensus.replay OUT.html [SCENARIO.txt ...]

The scenarios run on real `rpcfw.raft.core` nodes. The page is a single file that works offline.
"""

import argparse
import sys
from pathlib import Path

from examples import piped
from examples.consensus.replay.recording import record
from examples.page import as_html

SCENARIOS = Path(__file__).parents[3] / "tests/raft/scenarios"
TEMPLATE = Path(__file__).with_name("page.html")
DEFAULT = ("election", *(f"figure-7-{case}" for case in "fabcde"))


def main(arguments: list[str] | None = None) -> int:
    """Write the page and print its path."""
    parser = argparse.ArgumentParser(prog="python -m examples.consensus.replay", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("out", type=Path, help="the page to write")
    parser.add_argument("scenarios", type=Path, nargs="*", help=f"files like those in {SCENARIOS}")
    options = parser.parse_args(arguments)
    stories = []
    for file in options.scenarios or [SCENARIOS / f"{name}.txt" for name in DEFAULT]:
        try:
            stories.append(record(file.read_text(encoding="utf-8"), file.stem))
        except (OSError, ValueError, KeyError, TypeError) as error:
            where = "".join(f" ({note})" for note in getattr(error, "__notes__", ()))
            print(f"{file}: {error}{where}", file=sys.stderr)
            return 1
    options.out.write_text(as_html(TEMPLATE, stories), encoding="utf-8")
    print(f"{options.out}: {len(stories)} stories, {sum(len(story['steps']) for story in stories)} steps")
    return 0


if __name__ == "__main__":
    piped.run(main)
