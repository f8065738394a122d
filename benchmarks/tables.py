"""Tables as text: aligned for a terminal, or Markdown."""

import dataclasses
from collections.abc import Sequence
from decimal import Decimal
from statistics import median


@dataclasses.dataclass(frozen=True, slots=True)
class Table:
    """Rows with a heading. Columns of numbers are aligned to the right, except for the first."""

    title: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    note: str = ""
    numbers: bool = True

    def text(self) -> str:
        """Format for a terminal."""
        lines = [self.title, *self._aligned()]
        return "\n".join([*lines, f"  {self.note}"] if self.note else lines)

    def markdown(self) -> str:
        """Format as Markdown."""
        marks = ["---", *["--:" if self.numbers else "---"] * (len(self.header) - 1)]
        lines = [f"### {self.title}", ""]
        lines += [f"| {' | '.join(cells)} |" for cells in (self.header, marks, *self.rows)]
        return "\n".join([*lines, "", self.note] if self.note else lines)

    def _aligned(self) -> list[str]:
        rows = [self.header, *self.rows]
        widths = [max(len(row[column]) for row in rows) for column in range(len(self.header))]
        lines = []
        for row in rows:
            first, *rest = row
            justify = str.rjust if self.numbers else str.ljust
            cells = [justify(cell, width) for cell, width in zip(rest, widths[1:], strict=True)]
            lines.append("  ".join(["  " + first.ljust(widths[0]), *cells]).rstrip())
        return lines


def times(ratio: float | None) -> str:
    """Return a ratio with two significant digits, such as ``0.046x``, ``1.0x`` or ``120x``."""
    if ratio is None:
        return "-"
    return f"{Decimal(f'{ratio:.1e}'):,f}x"


def ratio_range(ratios: Sequence[float]) -> str:
    """Return the lowest and the highest ratio, such as ``0.92x to 1.1x``, or nothing if both read the same."""
    lowest = times(min(ratios))
    highest = times(max(ratios))
    return "" if lowest == highest else f"{lowest} to {highest}"


def ratio_with_range(ratios: Sequence[float]) -> str:
    """Return the median ratio with its range, if it has one, such as ``1.0x (0.92x to 1.1x)``."""
    ratio = times(median(ratios))
    if extremes := ratio_range(ratios):
        return f"{ratio} ({extremes})"
    return ratio


def measured_on(rounds: int, hardware: str, version: str) -> str:
    """Return the caption of a published table. Each page explains medians and ranges once, in its own text."""
    return f"Measured in {rounds} rounds on {hardware}, rpcfw {version}."


def rate(per_s: float | None) -> str:
    """Return a rate with two significant digits, such as ``120,000``. Further digits would only show noise."""
    if per_s is None:
        return "-"
    rounded = float(f"{per_s:.2g}")
    return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:.2g}"


def number(value: float | None) -> str:
    """A number with three significant digits and separators for thousands."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 99.5 else f"{value:.1f}" if value >= 9.95 else f"{value:.2f}"
