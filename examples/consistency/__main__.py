"""Run lessons on consistency. Without a NAME, list the lessons."""

import argparse
import importlib
import sys
from types import ModuleType

from examples import piped
from examples.consistency.lesson import NotKept
from rpcfw.testing import simulate

NAMES = ["strong", "eventual", "read-your-writes", "monotonic-reads", "causal", "cap", "base", "cache"]


def main() -> int:
    """Run the selected lessons. Return 1 if one of their checks fails."""
    parser = argparse.ArgumentParser(prog="python -m examples.consistency", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(NAMES)} or all")
    names = parser.parse_args().names
    for name in names:
        if name not in (*NAMES, "all"):
            parser.error(f"there is no lesson {name!r}; there are {', '.join(NAMES)}")
    if not names:
        for name in NAMES:
            print(f"{name:17} {title(lesson(name))}")
    for number, name in enumerate(NAMES if "all" in names else names):
        print("\n" * bool(number) + title(lesson(name)), end="\n\n")
        try:
            simulate(lesson(name).play)
        except NotKept as error:
            print(f"{name}: this did not hold: {error}", file=sys.stderr)
            return 1
    return 0


def lesson(name: str) -> ModuleType:
    """Import the module of a lesson."""
    return importlib.import_module(f"examples.consistency.{name.replace('-', '_')}")


def title(module: ModuleType) -> str:
    """Return the first line of a lesson's docstring."""
    return (module.__doc__ or "").partition("\n")[0]


if __name__ == "__main__":
    piped.run(main)
