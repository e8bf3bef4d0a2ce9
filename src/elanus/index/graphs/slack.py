"""Calibrates the slack with which the graph kernel ends a walk by distance (`native.search`).

One `ef` for all queries of a segment is too wide for most, and too narrow for those that are unlike its rows. With a
slack, each query widens a small pool as far as it needs, so one value suits nearly all data, and a build raises it only
if its sample queries fall short. A few of those may lie where no walk finds their neighbours, such as between the rows
of two models. They raise the slack only so far, and only while that helps them, since every other query pays for it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Final, NamedTuple

import numpy as np

from elanus.index.calibrate import (
    RANKS,
    RECALL,
    SCAN_EFFORT_SHARE,
    Sample,
    in_threads,
    interpolate,
    lowest_sufficient_effort,
    without_own_row,
)
from elanus.index.contract import Bools
from elanus.index.file import SlackPoint
from elanus.index.native.graph import SLACK_EF_MAX, KernelGraph, Slack, Widths
from elanus.index.scan.faiss_kernels import thread_limit

SLACK_MIN: Final = 0.06
"""The least slack of a top 10. It finds the neighbours of queries from another modality, which no sample foresees."""
SLACK_RANK_POWER: Final = -0.25
"""More results need less slack for the same recall."""
SLACK_FACTORS: Final = tuple(2 ** (step / 2) for step in range(11))
"""The multiples of the least slack that are tried."""
SPARE_ROWS: Final = 10
"""What a walk's first pool holds beyond the results."""
HARD_SHARE: Final = 0.1
HARD_FACTOR_MAX: Final = 4
"""This share of the sample, the hardest, may raise the slack that the rest needs by this factor."""
HARD_GAIN_MIN: Final = 0.015
"""They do not raise it for less recall than this."""
SLACK_MARGIN: Final = 1.1
"""Safety factor on a slack that the sample has raised, since real queries may be harder."""
FIXED_RECALL_LOSS_MAX: Final = 0.01
"""How much less recall than a walk with a fixed `ef` the slack may have where both exceed `RECALL`."""
FIXED_EF_MAX: Final = 256
STANDARD_ERRORS: Final = 3
"""Where a query finds all or nothing, as among groups of near-copies, the sample overrates a narrow walk by so many."""
MEASURED_QUERY_STEP: Final = 8
"""One sample query in this many gives the typical width."""
TYPICAL_QUANTILE: Final = 0.75
"""Half of the sample are stored rows, which are easier than real queries."""
_MILLI: Final = 1000


class SlackGoal(NamedTuple):
    """The `recall` that a calibration aims at, for walks whose first pool has `spare_rows` beyond the results."""

    recall: float = RECALL
    spare_rows: int = SPARE_ROWS

    def first_ef(self, rank: int) -> int:
        """Return the first pool of a walk for the `rank` nearest rows."""
        return max(rank, RANKS[0]) + self.spare_rows


STORED_GOAL: Final = SlackGoal()


def first_ef(rank: int) -> int:
    """Return the pool with which a walk for the `rank` nearest rows starts, if it has a calibrated slack."""
    return STORED_GOAL.first_ef(rank)


def least_slack(rank: int) -> float:
    """Return the slack for the `rank` nearest rows if the sample needs no more."""
    return SLACK_MIN * math.pow(max(rank, RANKS[0]) / RANKS[0], SLACK_RANK_POWER)


def slack_for(points: Sequence[SlackPoint], rank: int) -> Slack:
    """Interpolate the calibration for `rank`. Without points, the slack is the least, and its width is unknown."""
    if not points:
        return Slack(least_slack(rank), 0)
    factor = np.interp(rank, [point.rank for point in points], [point.factor for point in points])
    typical_ef = interpolate([(point.rank, point.typical_ef) for point in points], rank)
    return Slack(float(factor) * least_slack(rank), math.ceil(typical_ef))


def calibrate_slack(
    graph: KernelGraph, sample: Sample, row_count: int, fixed_efs: Mapping[int, int], goal: SlackGoal = STORED_GOAL
) -> tuple[SlackPoint, ...]:
    """Measure one point per rank, or none if no slack is enough for some rank. The kernel must be ready.

    The slack also has about the recall of a walk without one, at the ranks that have a width in `fixed_efs`.
    """
    ef_max, points = min(SLACK_EF_MAX, int(SCAN_EFFORT_SHARE * row_count)), []
    for rank in sorted(sample.truths):
        factor = _lowest_factor(graph, sample, rank, ef_max, fixed_efs.get(rank), goal)
        if factor is None:
            return ()
        walk = graph.walk(rank, None, Widths.with_slack(goal.first_ef(rank), factor * least_slack(rank), ef_max))
        widths = [walk.final_width(query) or row_count for query in sample.queries[::MEASURED_QUERY_STEP]]
        points.append(SlackPoint(rank, factor, math.ceil(np.quantile(widths, TYPICAL_QUANTILE))))
    return tuple(points)


def find_truth(graph: KernelGraph, sample: Sample, rank: int, count: int, widths: Widths) -> Bools:
    """Return which of each query's `rank` true rows are among the best `count` of a walk."""
    walk = graph.walk(count + 1, None, widths)
    rows = in_threads(lambda queries, *_: walk.run(queries)[0], thread_limit())(sample.queries, count + 1, 0).rows
    is_found: Bools = sample.locate_truth(without_own_row(rows, sample.own), rank) < count
    is_found[rows[:, -1] < 0] = True  # A walk that gives up becomes a scan.
    return is_found


def _lowest_factor(
    graph: KernelGraph, sample: Sample, rank: int, ef_max: int, fixed_ef: int | None, goal: SlackGoal
) -> float | None:
    """Return the multiple of the least slack that the sample needs, or None if none is enough."""

    @cache
    def find_truth_at(milli_factor: int) -> Bools:
        widths = Widths.with_slack(goal.first_ef(rank), milli_factor / _MILLI * least_slack(rank), ef_max)
        return find_truth(graph, sample, rank, rank, widths)

    steps = [round(_MILLI * factor) for factor in SLACK_FACTORS]
    for_most = lowest_sufficient_effort(
        steps, lambda step: sample.bound_recall(find_truth_at(step), HARD_SHARE), goal.recall
    )
    if for_most is None:
        return None
    required, errors = goal.recall, 1
    if fixed_ef is not None and fixed_ef <= FIXED_EF_MAX:  # A wider one was set by a few hard samples.
        is_found = find_truth(graph, sample, rank, rank, Widths.fixed(max(fixed_ef, rank + 1)))
        fixed_recall = sample.bound_recall(is_found, errors=STANDARD_ERRORS)
        required, errors = max(goal.recall, fixed_recall - FIXED_RECALL_LOSS_MAX), STANDARD_ERRORS

    def recall_at(milli_factor: int) -> float:
        return sample.bound_recall(find_truth_at(milli_factor), errors=errors)

    if recall_at(steps[0]) >= required:
        return 1.0
    limit = HARD_FACTOR_MAX * for_most
    allowed = [*(step for step in steps if step < limit), limit]
    for_all = lowest_sufficient_effort(allowed, recall_at, min(required, recall_at(limit) - HARD_GAIN_MIN))
    return SLACK_MARGIN * max(for_most, for_all or limit) / _MILLI
