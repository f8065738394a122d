"""Sends generated values of generated types over every protocol, and reports each kind of failure.

An example is one value in one sender form. It makes 19 calls: five positions over three protocols, and four over MCP.
Four consecutive examples share their types. Set RPCFW_CORE=plain to test the pure-Python core.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import dataclasses
import gc
import logging
import sys
import textwrap
import time
import warnings

from tests.seed import SEED
from tests.values.calls import ServerLog, run_batch
from tests.values.programs import EXAMPLES_PER_PROGRAM, Program

EXAMPLES_PER_SERVER = 100
MAX_UNCHECKED_SHARE = 0.08
"""The test would prove little if many calls were rejected or skipped. A small run gets a margin for noise."""


@dataclasses.dataclass
class Failure:
    """The examples that fail in one way, and the smallest of them."""

    numbers: set[int] = dataclasses.field(default_factory=set)
    settings: set[str] = dataclasses.field(default_factory=set)
    smallest: tuple[int, str] = (sys.maxsize, "")


class Report:
    def __init__(self):
        self.outcomes, self.differences = collections.Counter(), collections.Counter()
        self.failures = collections.defaultdict(Failure)

    def add(self, trip):
        self.outcomes[trip.outcome] += 1
        self.differences.update(trip.differences)
        for kind, detail in trip.faults:
            failure, example = self.failures[f"{trip.via or trip.protocol}: {kind}"], trip.example
            failure.numbers.add(example.number)
            failure.settings |= {trip.position, example.form}
            if len(source := example.source()) < failure.smallest[0]:
                request = f"# request: {trip.request}\n" if trip.request else ""
                heading = f"# example {example.number}, {trip.position}, {example.form}: {detail:.500}"
                failure.smallest = len(source), f"{heading}\n{request}{source}"

    def show(self, examples):
        """Print the report, and return whether the run passed."""
        for kind, failure in sorted(self.failures.items()):
            print(f"\n{kind} ({len(failure.numbers)} examples; {', '.join(sorted(failure.settings))})")
            print("    # examples:", *sorted(failure.numbers)[:20])
            print(textwrap.indent(failure.smallest[1], "    "), end="")
        print("\nPermitted differences, in calls:")
        for name, count in sorted(self.differences.items()):
            print(f"{count:9} {name}")
        share = (self.outcomes["rejected"] + self.outcomes["skipped"]) / self.outcomes.total()
        limit = min(1, MAX_UNCHECKED_SHARE + 2 / examples**0.5)
        print(f"Calls: {dict(self.outcomes)}")
        print(f"Rejected or skipped: {share:.1%} (at most {limit:.1%})")
        print(f"Kinds of failure: {len(self.failures)}")
        return not self.failures and share <= limit


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.values", description=__doc__)
    parser.add_argument(
        "--examples", type=int, default=400, help="the number of examples; 1 prints its program"
    )
    parser.add_argument("--first", type=int, default=0, help="the number of the first example")
    parser.add_argument("--seed", type=int, default=SEED)
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "Pydantic serializer warnings")  # about the int 0 for a Decimal
    log, report, started = ServerLog(), Report(), time.monotonic()
    log.setLevel(logging.WARNING)
    logging.getLogger().addHandler(log)
    # Otherwise, rpcfw would only count a method's repeated errors, and the log would not name their fields.
    logging.getLogger("rpcfw").setLevel(logging.DEBUG)
    numbers = range(options.first, options.first + options.examples)
    for start in range(0, len(numbers), EXAMPLES_PER_SERVER):
        batch = numbers[start : start + EXAMPLES_PER_SERVER]
        programs = {
            index: Program(options.seed, index) for index in {n // EXAMPLES_PER_PROGRAM for n in batch}
        }
        examples = [programs[number // EXAMPLES_PER_PROGRAM].example(number) for number in batch]
        if len(numbers) == 1:
            print(f"from tests.values.prelude import *\n{examples[0].source()}{examples[0].program.service}")
        for trip in asyncio.run(run_batch(examples, log)):
            report.add(trip)
        gc.collect()
        gc.freeze()  # caches keep old classes alive, and each collection would visit them again
        progress = f"{start + len(batch)}/{len(numbers)} examples, {len(report.failures)} kinds of failure"
        failed = {number for failure in report.failures.values() for number in failure.numbers} & {*batch}
        print(f"{progress}, {time.monotonic() - started:.0f} s", *sorted(failed), file=sys.stderr)
    passed = report.show(len(numbers))
    print(f"Replay with: python -m tests.values --seed {options.seed} --examples 1 --first NUMBER")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
