"""Comparing two runs by their ratios to the limits, not by absolute figures.

So the runs may come from two machines, or from one that was busier the second time.
"""

import dataclasses
import statistics

from benchmarks.catalog import Kind
from benchmarks.plan import Stage
from benchmarks.results import Cell, Results, metric, spread
from benchmarks.tables import Table, times

_TOLERANCE = 0.05
"""Smaller changes are not reported, however quiet the machine was."""
_UNKNOWN = 0.3
"""The same for runs with one round, where the noise is unknown."""


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """A result that both runs have.

    Attributes:
        subject, what: what was measured.
        old, new: the ratios to the limit.
        better: the relative improvement; negative if it got worse.
        noise: the relative difference to expect without a change: the spreads of the rounds of both runs together.
    """

    subject: str
    what: str
    old: float
    new: float
    better: float
    noise: float

    @property
    def slower(self) -> bool:
        """Whether it got worse by more than the noise."""
        return self.better < -self.noise

    @property
    def faster(self) -> bool:
        """Whether it got better by more than the noise."""
        return self.better > self.noise


def changes(old: Results, new: Results) -> list[Change]:
    """All results of rpcfw that both runs have, the worst change first."""
    found = []
    for cell in new.cells:
        before = old.cell(cell.workload, cell.depth, cell.subject)
        if before is None or new.subjects[cell.subject].kind is not Kind.OURS:
            continue
        change = _change(old, before, new, cell)
        if change is not None:
            found.append(change)
    return sorted(found, key=lambda change: change.better)


def _change(old: Results, before: Cell, new: Results, after: Cell) -> Change | None:
    was, now = _ratios(old, before), _ratios(new, after)
    if not was or not now:
        return None
    first, second = statistics.median(was), statistics.median(now)
    if not first or not second:
        return None
    better = (
        second / first - 1 if metric(after.workload, after.depth).higher_is_better else first / second - 1
    )
    noise = max(_TOLERANCE if min(len(was), len(now)) > 1 else _UNKNOWN, spread(was) + spread(now))
    return Change(after.subject, Stage(after.workload, after.depth, 0.0).title, first, second, better, noise)


def _ratios(results: Results, cell: Cell) -> list[float]:
    """The ratios to the limit. Without a limit, the figure is a ratio itself."""
    reference = results.reference(cell)
    if reference is cell:
        return []
    if reference is not None:
        return results.ratios(cell, reference)
    judge = metric(cell.workload, cell.depth)
    if judge.unit != "of the peak":
        return []
    return [judge.value(found) for found in cell.rounds if found is not None]


def table(found: list[Change]) -> Table:
    """Format the changes that exceed the noise."""
    rows = [
        [
            f"{change.subject}: {change.what}",
            times(change.old),
            times(change.new),
            f"{change.better:+.0%}" if change.better < 10 else f"{change.better + 1:,.0f}-fold",
            f"{change.noise:.0%}",
            "SLOWER" if change.slower else "faster",
        ]
        for change in found
        if change.slower or change.faster
    ]
    slower = sum(change.slower for change in found)
    note = f"{len(found)} compared, {slower} slower by more than the rounds of both runs are apart."
    return Table(
        "compared with before",
        ["measurement", "old vs. baseline", "new vs. baseline", "better (+), worse (-)", "noise", ""],
        rows,
        note,
    )
