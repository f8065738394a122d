"""Draws the table as three panels of bars. It writes the SVG directly, so that no plotting library is required."""

from collections.abc import Callable, Collection, Iterator, Sequence

from benchmarks.plots import BAD, FONT, GOOD, GREY
from benchmarks.tables import rate
from benchmarks.transports.report import Row, microseconds

_TITLE = "One small call over each transport of rpcfw"
_LEFT = 135
_TOP = 92
_ROW_HEIGHT = 27
_PANEL_WIDTH = 235
_LONGEST_BAR = 155


def draw(rows: Collection[Row]) -> str:
    """Return the chart as SVG, with a transparent background."""
    width = _LEFT + 3 * _PANEL_WIDTH
    height = _TOP + len(rows) * _ROW_HEIGHT
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img" '
        f'font-family="{FONT}" font-size="13" fill="{GREY}">',
        f"<title>{_TITLE}</title>",
        f'<text x="{_LEFT}" y="22" font-size="16" font-weight="600">{_TITLE}</text>',
    ]
    for index, row in enumerate(rows):
        y = _TOP + index * _ROW_HEIGHT
        lines.append(f'<text x="{_LEFT - 12}" y="{y}" text-anchor="end">{row.title}</text>')
    lines += _heading(0, "Calls per second", "longer is better")
    lines += _bars(0, [row.calls_per_s for row in rows], rate, GOOD)
    lines += _heading(1, "Latency of a single call", "shorter is better")
    lines += _bars(1, [row.latency_us for row in rows], microseconds, BAD)
    lines += _heading(2, "Server CPU time per call", "shorter is better")
    lines += _bars(2, [row.server_cpu_us for row in rows], microseconds, BAD)
    return "\n".join([*lines, "</svg>", ""])


def _heading(panel: int, title: str, hint: str) -> Iterator[str]:
    x = _LEFT + panel * _PANEL_WIDTH
    yield f'<text x="{x}" y="52" font-weight="600">{title}</text>'
    yield f'<text x="{x}" y="68" font-size="11">{hint}</text>'


def _bars(
    panel: int, values: Sequence[float | None], label: Callable[[float | None], str], color: str
) -> Iterator[str]:
    x = _LEFT + panel * _PANEL_WIDTH
    largest = max(filter(None, values), default=1.0)
    for index, value in enumerate(values):
        y = _TOP + index * _ROW_HEIGHT
        length = (value or 0.0) / largest * _LONGEST_BAR
        yield f'<rect x="{x}" y="{y - 13}" width="{length:.1f}" height="17" fill="{color}"/>'
        yield f'<text x="{x + length + 6:.1f}" y="{y}">{label(value)}</text>'
