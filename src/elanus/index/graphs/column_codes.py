"""The two passes in which the build of a column's graph reads its vectors. Linking then reads only the SQ8 codes.

Pass one (`survey_column`) measures what the quantizers and the sample queries need. Pass two (`encode_column`) writes
all three kinds of codes, and finds the true neighbours of both calibrations. Every array has an entry for each row of
the column, null or not, and each code is held once.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from elanus.index.build_column import BuildColumn
from elanus.index.calibrate import (
    TRUE_NEIGHBOURS,
    Anchors,
    Sample,
    assemble_sample,
    derive_queries,
    draw_anchors,
    draw_positions,
    offset_of,
)
from elanus.index.contract import BestRows, Bytes, Floats, Rows
from elanus.index.duplicates import Hashes, find_originals_by_hash, hash_codes, hash_rows
from elanus.index.graphs import walk_codes
from elanus.index.graphs.checked_rows import Checksums, checksum_hashes
from elanus.index.graphs.cold_graph import start_cold_codes
from elanus.index.graphs.sq8_fitness import has_crowded_code, sq8_range_ranks_well
from elanus.index.graphs.walk_codes import WalkCodes
from elanus.index.native.builder import Shift
from elanus.index.scan.faiss_kernels import FaissGraph
from elanus.index.scan.nearest_rows import NearestRows
from elanus.index.vectors import normalize, squared_norms
from elanus.model.types import Metric


class Survey(NamedTuple):
    """What pass one finds. All but the `squares` and the `checksums` describe the rows as they are linked."""

    bounds: Floats
    """Two vectors (2, dim), filled with the least and with the largest value of the indexed rows."""
    squares: Floats
    checksums: Checksums
    hashes: Hashes
    shift: Shift | None
    anchors: Anchors
    near_anchors: BestRows
    """By IP for COSINE, and otherwise by L2."""


class ColumnCodes(NamedTuple):
    """What pass two writes and finds. `cold` is serialized."""

    sq8: Bytes
    walked: WalkCodes | None
    cold: tuple[Bytes, Floats] | None
    sample: Sample
    suits_sq8: bool
    """Whether the graph may be linked and walked on the SQ8 codes (`sq8_fitness`)."""


def survey_column(column: BuildColumn) -> Survey:
    """Run pass one. The result is meaningless beyond its `bounds` if distances overflow."""
    row_count, dimension = column.values.shape
    anchors = draw_anchors(column.linked, column.ranking, column.rows)
    offset = offset_of(anchors.drawn, column.metric)
    shift = None if offset is None else Shift(offset, np.empty(row_count, np.float32))
    nearest = NearestRows(anchors.vectors, TRUE_NEIGHBOURS, Metric.IP if column.is_normalized else Metric.L2)
    squares = np.empty(row_count, np.float32)
    checksums = np.empty(row_count, np.uint32)
    hashes = np.empty(row_count, np.uint64)

    def visit(span: slice, block: Floats) -> tuple[float, float]:
        squares[span] = squared_norms(block)
        hashes[span] = hash_rows(block)
        checksums[span] = checksum_hashes(hashes[span])
        block, block_squares = _prepare_block(column, block, squares[span])
        if column.is_normalized:
            hashes[span] = hash_rows(block)
        if shift is not None:
            shift.projections[span] = block @ shift.offset
        indexed = column.select_indexed(span)
        block = block[indexed]
        nearest.offer(np.arange(span.start, span.stop)[indexed], block, block_squares[indexed])
        return float(block.min(initial=np.inf)), float(block.max(initial=-np.inf))

    lows, highs = zip(*column.run_pass(visit), strict=True)
    bounds = np.array([min(lows), max(highs)], np.float32)[:, None].repeat(dimension, axis=1)
    return Survey(bounds, squares, checksums, hashes, shift, anchors, nearest.finish())


def encode_column(
    column: BuildColumn, survey: Survey, graph: FaissGraph, sq8: Bytes, *, has_kernel: bool
) -> ColumnCodes:
    """Train the two-bit quantizers on samples, run pass two, and calibrate the cold codes.

    The empty `graph` has the degree and the SQ8 quantizer, whose codes go to `sq8`. Only the kernel writes walk codes.
    """
    column.stored.note_squares(survey.squares)
    near = survey.near_anchors
    distances = 2 - 2 * near.scores if column.is_normalized else near.scores
    queries = derive_queries(survey.anchors, distances, column.metric)
    cold = start_cold_codes(column)
    walked = _start_walk_codes(column) if has_kernel else None
    known_count = 0 if column.metric is Metric.IP else len(near.rows)  # Pass one has found their neighbours.
    nearest = NearestRows(queries[known_count:], TRUE_NEIGHBOURS, column.ranking)
    sq8_hashes = np.empty(len(sq8), np.uint64)

    def visit(span: slice, block: Floats) -> None:
        block, squares = _prepare_block(column, block, survey.squares[span])
        graph.storage.sa_encode(block, codes=sq8[span])
        sq8_hashes[span] = hash_codes(sq8[span])
        if walked is not None:
            walk_codes.encode_block(walked, span.start, block)
        if cold is not None:
            cold.add(span.start, block, squares)
        indexed = column.select_indexed(span)
        nearest.offer(np.arange(span.start, span.stop)[indexed], block[indexed], squares[indexed])

    column.run_pass(visit)
    found = nearest.finish()
    best = BestRows(
        np.vstack((near.scores[:known_count], found.scores)), np.vstack((near.rows[:known_count], found.rows))
    )
    sample = assemble_sample(column.linked, column.ranking, survey.anchors, queries, best, len(column.rows))
    is_crowded = has_crowded_code(sq8_hashes[column.rows], survey.hashes[column.rows], graph.hnsw.nb_neighbors(1))
    low, high = survey.bounds[:, 0].tolist()
    suits_sq8 = not is_crowded and sq8_range_ranks_well(column.linked, low, high, sample, column.ranking)
    return ColumnCodes(sq8, walked, None if cold is None else cold.finish(column.stored), sample, suits_sq8)


def find_column_originals(column: BuildColumn, survey: Survey) -> Rows:
    """Return, for each row, the first indexed row with an equal vector. A null row is its own original."""
    rows = column.rows
    originals = np.arange(len(column.values))
    originals[rows] = rows[find_originals_by_hash(survey.hashes[rows], lambda places: column.linked.take(rows[places]))]
    return originals


def _prepare_block(column: BuildColumn, block: Floats, squares: Floats) -> tuple[Floats, Floats]:
    """Return a block's rows as they are linked, and upper bounds of their squared norms, which are exact for L2."""
    if column.is_normalized:
        return normalize(block, squares=squares), np.ones_like(squares)
    return block, squares


def _start_walk_codes(column: BuildColumn) -> WalkCodes | None:
    if column.stored.dimension < walk_codes.DIMENSION_MIN:
        return None
    drawn = column.linked.take(column.rows[draw_positions(len(column.rows), walk_codes.CENTRE_ROWS)])
    return walk_codes.allocate_codes(len(column.values), drawn)
