"""The interim graph: HNSW links over the SQ8 codes of a column that has no index yet. It exists only in memory.

Scanning 80,000 growing rows costs five times as much as the rest of a search, even by two-bit codes. Linking a row
costs about half as much as indexing it, and makes the cost of a search nearly independent of the number of rows.

Invariants:

- The codes cover all rows of a read, and the links cover a prefix of them. A walk scores the unlinked rows one by one,
  so a row is found as soon as it is visible.
- Scores come from the column, so they are exact.
- The slack of a walk is calibrated like that of a stored graph, again whenever the linked rows have grown by a
  quarter. Fixed parameters had a recall of only 0.83 for inner products of unnormalized rows. Half of the sample
  queries come from the newest rows, whose source may have changed.
- A graph that fails its calibration, or needs wide walks as on noise, is given up. So is one with a crowded code
  (`sq8_fitness`). The column is then scanned.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from elanus.index.calibrate import sample_column
from elanus.index.contract import Bools, RowMask, SearchParams
from elanus.index.file import SlackPoint
from elanus.index.graphs.interim_links import ROW_BYTES, InterimLinks, RowIdentities, extend_links, move_links
from elanus.index.graphs.slack import SlackGoal, calibrate_slack, slack_for
from elanus.index.native.graph import KERNEL, WALK_EFFORT, Slack
from elanus.index.scan.faiss_kernels import threads_set
from elanus.index.scan.growing_codes import CodeScan, GrowingCodes
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

UNLINKED_SHARE_MAX: Final = 0.4
"""The largest share of rows that may be missing from a growing segment's in-memory graph for a search to use it.

If more are missing, scanning the two-bit quantized vectors of all rows is about as cheap.
"""
MOVED_SHARE_MIN: Final = 0.5
"""The threshold for reusing a growing segment's in-memory graph after the segment is flushed.

More than this share of the graph's rows must still be in the flushed segment.
"""
INSERTED_SHARE_MAX: Final = 0.25
"""The largest share of a flushed segment's rows that may need inserting if it reuses a growing segment's graph.

The segment's load waits while these rows are inserted.
"""
GOAL: Final = SlackGoal(recall=0.975, spare_rows=54)
"""The target recall for tuning searches of the in-memory graph of a segment that has no index yet.

It is stricter than a stored index's, since rows keep arriving. On real embeddings, it gives a recall@10 of 0.99.
"""
SLACK_MARGIN: Final = 1.2
"""The safety factor on the calibrated slack: the margin beyond the k-th best distance within which a search goes on.

It allows for the rows that are linked before the next calibration.
"""
CALIBRATION_GROWTH: Final = 1.25
"""The factor by which the number of linked rows may grow before the graph is calibrated again."""
CODE_STEP_GROWTH_MAX: Final = 2
"""The largest factor by which outliers may coarsen an in-memory graph's SQ8 quantization before it is discarded.

The current quantization step is compared with the step at the time when the graph's searches were last tuned.
"""
CALIBRATION_QUERIES: Final = 48
"""The number of stored vectors that are sampled to tune searches of a growing segment's in-memory graph.

Each is used as a query, both unchanged and in altered forms (`calibrate.sample_column`). A stored index samples more,
since its searches start with a shorter candidate list.
"""
TYPICAL_EF_MAX: Final = 256
"""The largest `ef` that a typical top-10 search may need for a growing segment's in-memory graph to be kept.

If searches need more, building the graph costs more than it saves, and the segment is scanned instead.
"""


@dataclass(frozen=True, kw_only=True)
class Calibration:
    """The tuned search settings of a growing segment's in-memory graph.

    `slacks` says, for several values of k, how far a search must look beyond its k-th best distance. At the time of the
    measurement, the graph had `row_count` rows and the SQ8 quantization step `code_step`.
    """

    slacks: tuple[SlackPoint, ...]
    row_count: int
    code_step: float


@dataclass(frozen=True, eq=False, kw_only=True)
class InterimGraph:
    """An immutable version of the in-memory HNSW graph of a column that has no index yet."""

    codes: GrowingCodes
    links: InterimLinks
    calibration: Calibration

    @property
    def size_bytes(self) -> int:
        return self.codes.size_bytes + self.links.size_bytes

    def is_worth_walking(self, row_count: int) -> bool:
        """Return whether a search of the column's first `row_count` rows should use this graph instead of a scan.

        The graph must contain no later row, and may lack at most the share `UNLINKED_SHARE_MAX` of those rows.
        """
        return 0 <= row_count - len(self.links) <= UNLINKED_SHARE_MAX * row_count

    def may_move_to(self, row_count: int) -> bool:
        """Return whether a flushed column of `row_count` rows is close enough in size to reuse this graph's links."""
        return (1 - INSERTED_SHARE_MAX) * row_count <= len(self.links) < row_count / MOVED_SHARE_MIN

    def encode(self, vectors: Vectors) -> InterimGraph | None:
        """Return this graph with SQ8 codes for all `vectors`, or None if an outlier makes the codes too coarse."""
        codes = self.codes.extended(vectors) or GrowingCodes.of(vectors, self.codes.metric)
        return self._with_codes(codes)

    def _with_codes(self, codes: GrowingCodes | None) -> InterimGraph | None:
        if codes is None or codes.step > CODE_STEP_GROWTH_MAX * self.calibration.code_step:
            return None
        return replace(self, codes=codes)


def estimate_graph_bytes(row_count: int, dimension: int) -> int:
    """Estimate the bytes of an interim graph, including the copy of its links that is made while rows are linked."""
    return row_count * (dimension + 2 * ROW_BYTES)


def link_rows(
    before: InterimGraph | None, vectors: Vectors, non_null: Bools | None, metric: Metric, stop: int
) -> InterimGraph | None:
    """Return a growing segment's in-memory HNSW graph, extended to all rows before `stop`.

    `before` is the graph so far, if any. All `vectors` are quantized, including those from `stop` on. Returns None if
    no graph can be built, or if searching it would be no faster than a scan.

    The call waits until the native graph code is compiled, and uses one core.
    """
    codes = None if before is None else before.codes.extended(vectors)
    codes = codes or GrowingCodes.of(vectors, metric)
    if codes is None or not KERNEL.wait():
        return None
    vectors = Vectors(vectors.values[:stop], vectors.squares[:stop])
    non_null = None if non_null is None else non_null[:stop]
    if before is not None and before._with_codes(codes) is None:
        return None
    links = extend_links(None if before is None else before.links, codes, vectors, non_null)
    if links is None:
        return None
    if before is not None and stop < CALIBRATION_GROWTH * before.calibration.row_count:
        return replace(before, codes=codes, links=links)
    calibration = _calibrate(codes, links, vectors, 0 if before is None else before.calibration.row_count)
    if calibration is None:
        return None
    return InterimGraph(codes=codes, links=links, calibration=calibration)


def move_graph(candidates: Sequence[InterimGraph], vectors: Vectors, non_null: Bools | None) -> InterimGraph | None:
    """Return an in-memory graph for a flushed segment's `vectors`, by reusing the graph of a growing segment.

    `candidates` are the graphs to choose from, and must all have the same metric. Returns None if none has mostly the
    same rows, or if SQ8 quantization would be too inaccurate.

    Rows are matched by their vectors, since a flush sorts the rows and drops some, and may have run in another process.

    Raises CacheMissError if the column's file is not resident, and CorruptedError if it is damaged.
    """
    vectors.verify_all()
    metric = candidates[0].codes.metric
    identities = RowIdentities.of(vectors, non_null, metric)
    original_count = identities.count_originals()
    for graph in candidates:
        new_rows = graph.links.identities.match(identities)
        moved_count = int((new_rows >= 0).sum())
        has_most = moved_count > MOVED_SHARE_MIN * graph.links.identities.count_originals()
        if has_most and original_count - moved_count <= INSERTED_SHARE_MAX * original_count:
            moved = graph._with_codes(GrowingCodes.of(vectors, metric))
            if moved is None:
                return None
            links = move_links(graph.links, new_rows, moved.codes, vectors, identities)
            return None if links.has_crowded_code() else replace(moved, links=links)
    return None


def _calibrate(codes: GrowingCodes, links: InterimLinks, vectors: Vectors, new_start: int) -> Calibration | None:
    """Measure how far searches of a graph must look beyond their k-th best distance to reach the recall in `GOAL`.

    Returns None if that recall is out of reach, or if a typical search needs more than `TYPICAL_EF_MAX` candidates. The
    rows from `new_start` on were added since the last measurement, and supply half of the sample queries.
    """
    graph = CodeScan(codes, vectors).kernel_graph.with_links(*links.describe_walk(len(vectors)))
    non_null = RowMask.of(links.identities.non_null)
    with threads_set(1):
        sample = sample_column(vectors, codes.metric, CALIBRATION_QUERIES, non_null, new_start)
        slacks = calibrate_slack(graph, sample, len(vectors), {}, GOAL)
    if sample.truths and (not slacks or slacks[0].typical_ef > TYPICAL_EF_MAX):
        return None
    return Calibration(slacks=slacks, row_count=len(vectors), code_step=codes.step)


class InterimGraphIndex(CodeScan):
    """A temporary index over an in-memory HNSW graph, used until the field's real index is built.

    A search traverses the graph, or scans its quantized vectors if that is cheaper. The user's search parameters are
    meant for the real index, so they may raise `ef` here, but never lower it.
    """

    def __init__(self, graph: InterimGraph, vectors: Vectors, walk_cost_factor: float) -> None:
        super().__init__(graph.codes, vectors)
        self.kernel_graph = self.kernel_graph.with_links(*graph.links.describe_walk(len(vectors)))
        self.size_bytes = graph.size_bytes
        self.walk_cost_factor = walk_cost_factor
        self._slacks = graph.calibration.slacks

    def ef_for(self, k: int, rank: int | None, params: SearchParams) -> int:
        """Return the initial `ef` of a top-k search that must find the `rank` nearest rows (None: k).

        It is at least the size that the candidate list typically grew to on sample queries. Starting small and letting
        the list grow further instead gains little recall on unnormalized vectors.
        """
        rank = rank or k
        requested = [value for name in ("ef", "search_list") if isinstance(value := params.get(name), int)]
        width = max(slack_for(self._slacks, rank).typical_ef, max(requested, default=0) + rank - k)
        return max(GOAL.first_ef(rank), min(width, self.row_count))

    def slack_for(self, k: int, rank: int | None, params: SearchParams) -> Slack:
        effort = params.get(WALK_EFFORT, 1.0)
        assert isinstance(effort, float)
        factor = SLACK_MARGIN * max(1.0, effort)
        slack = slack_for(self._slacks, rank or k)
        return Slack(factor * slack.value, min(math.ceil(factor * slack.typical_ef), self.row_count))

    def params_for(self, k: int, rank: int, params: SearchParams) -> SearchParams:
        return {**params, "ef": self.ef_for(k, rank, params), WALK_EFFORT: 1.0}
