"""Runs the text scenarios and can regenerate their output. Review the diff afterwards.

python -m tests.raft.script --rewrite [FILE ...]
"""

from __future__ import annotations

import sys
from pathlib import Path

from examples.consensus.replay.scenario_player import play

SCENARIOS = Path(__file__).parent / "scenarios"


def main(arguments: list[str]) -> int:
    """Run the scenarios. With --rewrite, save their output."""
    files = [Path(name) for name in arguments if name != "--rewrite"] or sorted(SCENARIOS.glob("*.txt"))
    changed = 0
    for file in files:
        text = file.read_text(encoding="utf-8")
        played = play(text)
        if played != text:
            changed += 1
            print(f"{file.name}: {'rewritten' if '--rewrite' in arguments else 'differs'}")
            if "--rewrite" in arguments:
                file.write_text(played, encoding="utf-8")
    print(f"{len(files)} scenarios, {changed} changed")
    return 1 if changed and "--rewrite" not in arguments else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
