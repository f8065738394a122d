"""Sends generated values of generated types over every protocol, and reports each kind of failure.

An example is one value in one sender form. It makes 23 calls: six positions over three protocols, and five over MCP.
It is also stored in two ways. Four consecutive examples share their types.
Set RPCFW_CORE=plain to test the pure-Python core.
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
from tests.values.calls import RESPONSES, ServerLog, run_batch
from tests.values.field_kinds import FIELD_KINDS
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
        self.arrived_kinds = collections.defaultdict(set)  # by protocol and position

    def add(self, trip):
        self.outcomes[trip.outcome] += 1
        self.differences.update(trip.differences)
        if trip.position != "declaration":
            arrived = self.arrived_kinds[trip.via or trip.protocol, trip.position]
            if trip.outcome == "arrived":
                arrived |= trip.field_kinds
        for kind, detail in trip.faults:
            failure, example = self.failures[f"{trip.via or trip.protocol}: {kind}"], trip.example
            failure.numbers.add(example.number)
            failure.settings |= {trip.position, example.form}
            if len(source := example.source()) < failure.smallest[0]:
                request = f"# request: {trip.request}\n" if trip.request else ""
                heading = f"# example {example.number}, {trip.position}, {example.form}: {detail:.500}"
                failure.smallest = len(source), f"{heading}\n{request}{source}"

    def missing_kinds(self):
        """Yield a line for each protocol and position in which some kind of field has never arrived."""
        for (protocol, position), arrived in self.arrived_kinds.items():
            missing = FIELD_KINDS.keys() - arrived
            if protocol in ("JSON", "MCP") and position in RESPONSES:
                missing.discard("unset sentinel")  # it has no JSON
            if missing:
                yield f"Never arrived ({protocol}, {position}): {', '.join(sorted(missing))}"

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
    parser.add_argument(
        "--all-kinds", action="store_true", help="fail unless each kind of field arrives everywhere"
    )
    options = parser.parse_args()
    warnings.filterwarnings("ignore", "Pydantic serializer warnings")  # about defaults of another type
    log, report, started = ServerLog(), Report(), time.monotonic()
    log.setLevel(logging.WARNING)
    logging.getLogger().addHandler(log)
    # Otherwise, rpcfw would only count a method's repeated errors, and the log would not name their fields.
    logging.getLogger("rpcfw").setLevel(logging.DEBUG)
    numbers = range(options.first, options.first + options.examples)
    gc.disable()  # one collection after each batch is faster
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
    if options.all_kinds and (missing := [*report.missing_kinds()]):
        print(*missing, sep="\n")
        passed = False
    print(f"Replay with: python -m tests.values --seed {options.seed} --examples 1 --first NUMBER")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
