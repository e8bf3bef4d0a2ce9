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
- A graph that fails its calibration, or needs wide walks as on noise, is given up. The column is then scanned.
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
"""The largest share of a read's rows that may lack links for the read to search the interim graph.

With a larger share, a scan of all rows' two-bit codes is about as cheap as a graph search.
"""
MOVED_SHARE_MIN: Final = 0.5
"""The share of a growing column's linked rows that must survive its flush for their links to be reused.

More than this share must be in the flushed column.
"""
INSERTED_SHARE_MAX: Final = 0.25
"""The largest share of a flushed column's rows that may be missing from a growing column's graph that it reuses.

The segment's load waits while the missing rows are inserted.
"""
GOAL: Final = SlackGoal(recall=0.975, spare_rows=54)
"""The recall goal of an interim graph's calibration. It is stricter than a stored graph's, since rows keep arriving.

With this goal, a top 10 of real embeddings has a recall of 0.99.
"""
SLACK_MARGIN: Final = 1.2
"""The safety factor on the calibrated slack: the margin beyond the k-th best distance within which a search goes on.

It allows for the rows that are linked before the next calibration.
"""
CALIBRATION_GROWTH: Final = 1.25
"""The factor by which the number of linked rows may grow before the graph is calibrated again."""
CODE_STEP_GROWTH_MAX: Final = 2
"""The largest factor by which the SQ8 quantization step may grow after a calibration before the graph is dropped."""
CALIBRATION_QUERIES: Final = 48
"""The number of sample queries of each kind (see `calibrate.sample_column`) that calibrate an interim graph.

A stored graph uses more, since its searches start with a shorter candidate list.
"""
TYPICAL_EF_MAX: Final = 256
"""The most candidates (`ef`) that a typical top-10 search may need for an interim graph to be kept.

If searches need more, linking the rows costs more than it saves, and the column is scanned instead.
"""


@dataclass(frozen=True, kw_only=True)
class Calibration:
    """The calibrated slack of an interim graph, for several values of k.

    The slack is the margin beyond the k-th best distance within which a search goes on. It was measured on `row_count`
    linked rows, whose SQ8 codes had the quantization step `code_step`.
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
        """Return whether a read of the column's first `row_count` rows should search this graph instead of scanning.

        The read must see all linked rows, and at most `UNLINKED_SHARE_MAX` of its rows may be unlinked.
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
    """Encode all rows of a growing column, link the rows before `stop`, and return the new version of its graph.

    `before` is the previous version, if any. Returns None if no graph can be built, or if searching it would be no
    faster than a scan. The call waits for the graph kernel to be compiled, and uses one core.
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
    """Return a graph for a flushed column, with the links of one of `candidates`, the graphs of growing columns.

    Returns None if no candidate has mostly the same rows, or if the codes would be too coarse. All candidates must have
    the same metric. Rows are matched by their vectors, since a flush sorts the rows and drops some, and may have run in
    another process.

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
            return replace(moved, links=move_links(graph.links, new_rows, moved.codes, vectors, identities))
    return None


def _calibrate(codes: GrowingCodes, links: InterimLinks, vectors: Vectors, new_start: int) -> Calibration | None:
    """Measure how far beyond the k-th best distance searches of this graph must go (their slack) to reach `GOAL`.

    Returns None if no slack is enough, or if a typical search needs more than `TYPICAL_EF_MAX` candidates. The rows
    from `new_start` on were linked after the last calibration.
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
    """An interim graph as the index of `vectors`. The kernel searches the graph, or scans its codes if that is cheaper.

    The user's search parameters are meant for the field's own index. They may raise `ef` here, but never lower it.
    """

    def __init__(self, graph: InterimGraph, vectors: Vectors, walk_cost_factor: float = 1.0) -> None:
        super().__init__(graph.codes, vectors)
        self.kernel_graph = self.kernel_graph.with_links(*graph.links.describe_walk(len(vectors)))
        self.size_bytes = graph.size_bytes
        self.walk_cost_factor = walk_cost_factor
        self._slacks = graph.calibration.slacks

    def ef_for(self, k: int, rank: int | None, params: SearchParams) -> int:
        """Return the initial candidate list size of a top-k search that must find the `rank` nearest rows (None: k).

        The list starts at the size that it typically reached during calibration. For unnormalized rows, a wider
        distance margin (slack) alone gains little recall.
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
