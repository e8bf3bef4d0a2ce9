"""Draws the result of `elanus tune` as SVG, which needs no plotting library."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from html import escape
from typing import Final

from elanus.app.commands.status_text import size
from elanus.index.tuning import Goal, Point, Trial

WIDTH: Final = 860
HEIGHT: Final = 480
LEFT, RIGHT, TOP, BOTTOM = 64, 640, 48, 424
RECALL_TICKS: Final = (0.5, 0.8, 0.9, 0.95, 0.98, 0.99, 0.995, 1.0)
MISSES_MIN: Final = 0.002
"""Added to the share of misses, so that a recall of 1 has a place on their logarithmic axis."""
COLOURS: Final = ("#0072b2", "#56b4e9", "#d55e00", "#e69f00", "#009e73", "#cc79a7", "#555555")
"""Okabe and Ito's palette, which stays distinct under colour blindness."""


class _Axes:
    """Maps latency and recall to pixels."""

    def __init__(self, latencies_ms: Sequence[float]) -> None:
        positive = [one for one in latencies_ms if one > 0] or [1.0]
        self.low_ms, self.high_ms = min(positive) / 1.3, max(positive) * 1.3

    def x(self, latency_ms: float) -> float:
        share = math.log(max(latency_ms, self.low_ms) / self.low_ms) / math.log(self.high_ms / self.low_ms)
        return round(LEFT + share * (RIGHT - LEFT), 1)

    def y(self, recall: float) -> float:
        misses = 1 - max(recall, RECALL_TICKS[0]) + MISSES_MIN
        share = math.log(misses / MISSES_MIN) / math.log((1 - RECALL_TICKS[0] + MISSES_MIN) / MISSES_MIN)
        return round(TOP + share * (BOTTOM - TOP), 1)


def plot(title: str, trials: Sequence[Trial], goal: Goal, best: tuple[Trial, Point] | None) -> str:
    """Return a curve of recall against latency for each candidate, with the limits dashed and the choice circled."""
    axes = _Axes([goal.latency_ms or 0.0, *(point.latency_ms for trial in trials for point in _shown(trial))])
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" '
        'font-family="sans-serif" font-size="13">',
        f'<title>{escape(title)}</title><rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        _text(LEFT, 26, title, 'font-size="15" font-weight="bold"'),
        _text((LEFT + RIGHT) / 2, HEIGHT - 14, "Estimated CPU time of a query, ms", 'text-anchor="middle"'),
        _text(-(TOP + BOTTOM) / 2, 18, "Recall", 'text-anchor="middle" transform="rotate(-90)"'),
        *_grid(axes, goal),
    ]
    for position, (trial, colour) in enumerate(zip(trials, COLOURS, strict=False)):
        spots = [(axes.x(point.latency_ms), axes.y(point.recall)) for point in _shown(trial)]
        path = " ".join(f"{x},{y}" for x, y in spots)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        row = TOP + 10 + 24 * position
        parts += [f'<circle cx="{x}" cy="{y}" r="3.5" fill="{colour}"/>' for x, y in (*spots, (RIGHT + 24, row - 4))]
        weight = 'font-weight="bold"' if best is not None and trial is best[0] else ""
        parts.append(_text(RIGHT + 36, row, f"{trial.index_type}, {size(trial.memory_bytes)}", weight))
    if best is not None:
        x, y = axes.x(best[1].latency_ms), axes.y(best[1].recall)
        parts.append(f'<circle cx="{x}" cy="{y}" r="9" fill="none" stroke="black" stroke-width="2"/>')
    return "\n".join([*parts, "</svg>\n"])


def _shown(trial: Trial) -> Sequence[Point]:
    return [point for point in trial.points if point.recall >= RECALL_TICKS[0]] or trial.points[-1:]


def _grid(axes: _Axes, goal: Goal) -> Iterator[str]:
    for recall in RECALL_TICKS:
        yield _line(LEFT, axes.y(recall), RIGHT, axes.y(recall), 'stroke="#e3e3e3"')
        yield _text(LEFT - 8, axes.y(recall) + 4, f"{recall:g}", 'text-anchor="end"')
    powers = range(math.floor(math.log10(axes.low_ms)), math.ceil(math.log10(axes.high_ms)))
    for tick_ms in (step * 10.0**power for power in powers for step in (1, 2, 5)):
        if axes.low_ms <= tick_ms <= axes.high_ms:
            yield _line(axes.x(tick_ms), TOP, axes.x(tick_ms), BOTTOM, 'stroke="#e3e3e3"')
            yield _text(axes.x(tick_ms), BOTTOM + 18, f"{tick_ms:g}", 'text-anchor="middle"')
    dashed = 'stroke="black" stroke-dasharray="5 4"'
    if goal.recall is not None:
        yield _line(LEFT, axes.y(goal.recall), RIGHT, axes.y(goal.recall), dashed)
    if goal.latency_ms is not None:
        yield _line(axes.x(goal.latency_ms), TOP, axes.x(goal.latency_ms), BOTTOM, dashed)


def _line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<line x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}" {style}/>'


def _text(x: float, y: float, text: str, style: str) -> str:
    return f'<text x="{x}" y="{y}" {style}>{escape(text)}</text>'
