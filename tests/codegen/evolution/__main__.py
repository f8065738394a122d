"""Edits random interfaces, and tests the verdicts of `rpcfw check` with real calls.

A run of one pair also prints its source and the report of `check`.
"""

import argparse
import asyncio
import collections
import gc
import logging
import sys
import time
import traceback

import rpcfw
import rpcfw_codegen
from tests.codegen.evolution.pairs import pair_of
from tests.codegen.evolution.scenario import Outcome, run_pair

COMMAND = "python -m tests.codegen.evolution"
COLUMNS = ["safe", "warning", "breaking", "error", "calls", "violations"]


def outcome_of(pair):
    try:
        return asyncio.run(run_pair(pair))
    except Exception as error:
        return Outcome(report=traceback.format_exc(), violations={"setup": repr(error)})


def main():
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--pairs", type=int, default=500, help="the number of pairs")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    logging.disable()  # servers log the values that they reject
    print("testing", *rpcfw.__path__, *rpcfw_codegen.__path__)
    rows = collections.defaultdict(collections.Counter)
    started = time.monotonic()
    for count, seed in enumerate(range(options.first, options.first + options.pairs), 1):
        pair = pair_of(seed)
        outcome = outcome_of(pair)
        rows[pair.edit].update(
            [outcome.verdict], calls=outcome.calls.total(), violations=int(bool(outcome.violations))
        )
        if options.pairs == 1:
            print(pair, outcome, sep="\n")
        elif outcome.violations:
            route, text = next(iter(outcome.violations.items()))
            print(f"seed {seed} ({pair.edit}, {outcome.verdict}): {route}: {text}", flush=True)
        gc.collect()
        gc.freeze()  # cached classes would make each collection slower
        if count % 100 == 0:
            print(f"{count}/{options.pairs} pairs, {time.monotonic() - started:.0f} s", file=sys.stderr)
    total = sum(rows.values(), collections.Counter())
    print(f"\n{'edit':35}", *(f"{column:>10}" for column in COLUMNS))
    for edit, row in [*rows.items(), ("total", total)]:
        print(f"{edit:35}", *(f"{row[column]:10}" for column in COLUMNS))
    if total["violations"]:
        print(f"\nreplay: {COMMAND} --pairs 1 --first SEED")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
