"""The two-bit codes that a graph walks when its files exceed the memory: their sections, build and calibration.

The links are the same for all codes. What two bits lack in precision, more candidates make up for, so a build measures
how many it takes to find what a walk on the finer codes finds. If that is too many to read, the file gets no codes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Final, NamedTuple

import numpy as np

from elanus.base.native.language import address_of
from elanus.index.calibrate import RECALL, SPREAD_ROWS, Sample, draw_rows, lowest_sufficient_effort, without_own_row
from elanus.index.contract import Bools, Bytes, Effort, Floats, Rows
from elanus.index.file import SlackPoint, Trailer
from elanus.index.graphs.slack import HARD_SHARE, find_truth, first_ef, slack_for
from elanus.index.native.graph import KERNEL, SLACK_EF_MAX, KernelGraph, Widths
from elanus.index.native.structs import PADDED_DIMENSIONS, ROTATION_ROUNDS, ROW_TERM_BYTES, Graph

SQ8_CODES: Final = "sq8_codes"
"""The section that ends faiss's part of the file. The links come before it."""
ROW_CHECKSUMS: Final = "row_checksums"
"""The section with `checked_rows.checksum_rows` of the column."""
WALK_BASIS, WALK_CODES = "walk_basis", "walk_codes"
COLD_CODES: Final = "two_bit_codes"
"""The first section of `cold_graph`, which follows all others."""

DIMENSION_MIN: Final = 64
"""Below it, the links are far larger than any codes."""
ROTATION_SEED: Final = 2024
CANDIDATE_FACTORS: Final = (1.5, 2, 3, 4, 6, 8)
"""The candidates per hit that are tried."""
SCAN_COUNT_STEP: Final = 300
"""A calibration's scan returns a multiple of so many rows, so that one serves most of the counts that are tried."""
RECALL_LOSS_MAX: Final = 0.01
"""How much less recall than the finer codes these may have, as long as they reach `RECALL`."""


class WalkCodes(NamedTuple):
    """The `rows` and the `basis` of a `native.structs.Graph` over two-bit codes."""

    rows: Bytes
    basis: Floats


def encode_rows(values: Floats) -> WalkCodes:
    """Encode vectors (n, dim), which are normalized for COSINE. The kernel must be ready."""
    row_count, dimension = values.shape
    padded = dimension + -dimension % PADDED_DIMENSIONS
    basis = np.zeros((1 + ROTATION_ROUNDS, padded), np.float32)
    basis[0, :dimension] = _find_centre(draw_rows(values, 4 * SPREAD_ROWS))
    basis[1:] = np.random.default_rng(ROTATION_SEED).choice((-1, 1), (ROTATION_ROUNDS, padded))
    rows = np.empty((row_count, padded // 4 + ROW_TERM_BYTES), np.uint8)
    addresses = {"rows": address_of(rows), "basis": address_of(basis)}
    graph = Graph.packed(**addresses, row_count=row_count, dimension=dimension, row_bytes=rows.shape[1])
    KERNEL.entries["encode_two_bits"](graph, values, np.empty(2 * padded, np.float32))
    return WalkCodes(rows, basis)


def _find_centre(sample: Floats) -> Floats:
    """Return the mean of all but the longest rows, one of which could move it far from the others."""
    squares = np.einsum("ij,ij->i", sample, sample)
    return np.asarray(sample[squares <= np.quantile(squares, 0.99)].mean(axis=0), np.float32)


def calibrate_codes(
    graph: KernelGraph, codes: WalkCodes, sample: Sample, slacks: Sequence[SlackPoint]
) -> tuple[Effort, ...]:
    """Return the candidates for each rank, or nothing if one needs too many. `graph` has exact scores."""
    coded = graph.on_two_bits(*codes)

    def walk(walked: KernelGraph, rank: int, count: int) -> Bools:
        widths = Widths.with_slack(first_ef(count), slack_for(slacks, count).value, SLACK_EF_MAX)
        return find_truth(walked, sample, rank, count, widths)

    @cache
    def scan_codes(count: int) -> Rows:
        return without_own_row(coded.scan(count + 1, None).run(sample.queries)[0].rows, sample.own)

    @cache
    def search_codes(rank: int, count: int) -> Bools:
        """Scan where a search would. On a small graph, the walks could cost as much as the rest of the build."""
        if coded.walk_us(count, slack_for(slacks, count).typical_ef) < coded.scan_us(count, len(codes.rows)):
            return walk(coded, rank, count)
        candidates = scan_codes(SCAN_COUNT_STEP * math.ceil(count / SCAN_COUNT_STEP))
        return sample.locate_truth(candidates[:, :count], rank) < count

    points = []
    for rank in sorted(sample.truths):
        count = _count_candidates(sample, rank, walk(graph, rank, rank), partial(search_codes, rank))
        if count is None:
            return ()
        points.append(Effort(rank, first_ef(count), count))
    return tuple(points)


def _count_candidates(sample: Sample, rank: int, is_found: Bools, search_codes: Callable[[int], Bools]) -> int | None:
    """Return the candidates that all sample queries need, or else all but the hardest, or else None.

    Those lie among near-copies. Their searches ask for more candidates by themselves (`rescoring`). `is_found` marks
    the true rows that the finer codes find, and `search_codes(count)` those among so many candidates.
    """

    def count_without(ignored_share: float) -> int | None:
        fine_recall = sample.bound_recall(is_found, ignored_share)
        required = max(fine_recall - RECALL_LOSS_MAX, min(fine_recall, RECALL))
        steps = [math.ceil(rank * factor) for factor in CANDIDATE_FACTORS]
        return lowest_sufficient_effort(
            steps, lambda count: sample.bound_recall(search_codes(count), ignored_share), required
        )

    return count_without(0.0) or count_without(HARD_SHARE)


def find_walked_ranges(trailer: Trailer, file_bytes: int) -> list[tuple[int, int]]:
    """Return the (start, stop) of the parts of a graph's file that a search beyond memory reads."""
    sections = trailer.sections
    end = sections[COLD_CODES].offset if COLD_CODES in sections else file_bytes
    if WALK_CODES not in sections:
        return [(0, end)]
    unread = sections[SQ8_CODES]
    return [(0, unread.offset), (unread.offset + math.prod(unread.shape), end)]
