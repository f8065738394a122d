"""Reports the result of each fault, as a table or as JSON, and whether it passes."""

from __future__ import annotations

import dataclasses
import json
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.faults.load import Outcome

MOST_SLOW = 20
"""So many calls, less one, may wait for over a second."""
_COLUMNS = {
    "fault": "fault",
    "calls": "calls",
    "failed": "failed",
    "unknown": "unknown",
    "twice": "run twice",
    "slow": "over 1 s",
    "slowest_s": "slowest, s",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Result:
    """Of one fault.

    Attributes:
        fault: its name.
        calls: made in all.
        failed: calls that may be repeated, or surely did not run, and yet failed.
        unknown: orders whose outcome the caller was not told.
        twice: orders that ran twice.
        slow: calls that took over a second.
        slowest_s: the longest that a call took.
        problems: failures in words, the most frequent first.
        is_good: whether all this is within bounds.
    """

    fault: str
    calls: int
    failed: int
    unknown: int
    twice: int
    slow: int
    slowest_s: float
    problems: dict[str, int]
    is_good: bool


def judge(fault: str, outcome: Outcome, ledger: Path, *, unknown: bool = True, slow: bool = True) -> Result:
    """Compare the replies with the executed calls, then delete the ledger.

    Args:
        fault: the name of the fault.
        outcome: the client's results.
        ledger: the file that lists the calls executed by the servers.
        unknown: whether outcomes may be unknown, for example after a process was killed or hung.
        slow: whether any number of calls may be slow.
    """
    ran = Counter(ledger.read_text().split())
    lost = outcome.answered - ran.keys()
    assert not lost, f"{len(lost)} orders were answered and did not run: {sorted(lost)[:5]}"
    twice = sum(times > 1 for times in ran.values())
    ledger.unlink()
    is_good = not outcome.failed and not twice
    is_good &= unknown or not outcome.unknown
    is_good &= slow or outcome.slow < MOST_SLOW
    return Result(
        fault,
        outcome.calls,
        outcome.failed,
        outcome.unknown,
        twice,
        outcome.slow,
        round(outcome.slowest_s, 3),
        dict(outcome.problems.most_common(5)),
        is_good,
    )


def show(line: str) -> None:
    """Print progress immediately, separately from the report."""
    print(line, file=sys.stderr, flush=True)


def print_report(results: Sequence[Result], *, as_json: bool, seed: int | None = None) -> None:
    """Print all results to stdout."""
    if as_json:
        told = {"seed": seed, "faults": [dataclasses.asdict(result) for result in results]}
        print(json.dumps(told, indent=2))
        return
    rows = [tuple(_COLUMNS.values()), *(_row(result) for result in results)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for name, *numbers in rows:
        cells = [number.rjust(width) for number, width in zip(numbers, widths[1:], strict=True)]
        print("  ".join([name.ljust(widths[0]), *cells]))
    for result in results:
        if not result.is_good:
            print(f"not good enough: {result.fault}")
        for problem, times in result.problems.items():
            print(f"{result.fault}: {times} x {problem}")


def _row(result: Result) -> tuple[str, ...]:
    numbers = (getattr(result, name) for name in list(_COLUMNS)[1:])
    return result.fault, *(f"{number:,}" for number in numbers)
