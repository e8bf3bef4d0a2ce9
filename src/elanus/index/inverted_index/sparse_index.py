"""SPARSE_INVERTED_INDEX: a file with one posting list (rows and weights) per dimension.

The file consists of arrays (`file.write_arrays`), all memory-mapped without copying. `dimensions` uint32 (d,) is
distinct and ascending. The i-th dimension owns the postings [starts[i], starts[i + 1]) of `rows` int32 and `weights`
float32, and the entries of `block_maxima` float32 from blocks[i] on. A dimension that occurs in many rows is *dense*;
`dense` int32 (d,) holds its number, or -1. It also has `codes` uint8 (dense, n), `steps` float32 (dense,) and `splits`
int32 (dense, windows + 1), described in `compiled.postings`. For BM25, `weights` are each posting's contribution at the
column's own average document length, `counts` float32 are the term frequencies, and `lengths` float32 (n,) are the
document lengths. For BM25, only segments of a format before 4 get such a file; later ones use `text_format`.

Every `inverted_index_algo` returns the same rows and scores as a plain dot product: TAAT_NAIVE scores all postings, and
all others skip rows that cannot reach the top k. As in Milvus, two parameters trade recall for speed.
`drop_ratio_search` excludes the query's smallest weights from candidate selection (candidates are still scored with all
weights), and a `dim_max_score_ratio` below 1 lowers each dimension's score bound. `drop_ratio_build` is validated and
has no effect.

If few rows pass the mask, they are looked up directly in each dimension's postings.

Of a file that is partly cached, opening fetches the tables of the dimensions, and a search the postings of its terms.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np

from elanus.base.cache_miss import FileBlocks
from elanus.base.chunked_numpy import repeat_in_chunks, stable_order
from elanus.index.columns.sparse import Dimensions, SparseVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.compiled.postings import BLOCK, CODE_MAX, WINDOW, PostingLists, PostingSearchOptions, Terms, best_rows
from elanus.index.contract import (
    Bools,
    Floats,
    ResolvedIndex,
    RowMask,
    Rows,
    SearchParams,
    VectorIndex,
)
from elanus.index.declaration import Declaration
from elanus.index.file import Trailer, read_array, read_trailer, write_arrays
from elanus.index.inverted_index.bm25 import K1, MEAN_LENGTH, SATURATION_DEFAULTS, B, Bm25Column, Saturation
from elanus.index.inverted_index.posting_search import (
    CALL_US,
    CANDIDATES_FACTOR,
    PLAIN_FACTOR,
    InvertedIndex,
    SparseScoringParams,
    mark_heaviest,
    read_number,
    view_passing,
)
from elanus.index.inverted_index.text_format import is_compressed
from elanus.index.inverted_index.text_postings import TextPostings
from elanus.index.parameters import ChoiceParameter, NumberParameter, Setting
from elanus.index.scan.brute_force import best_of
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

ALGORITHMS: Final = (
    "DAAT_MAXSCORE",
    "DAAT_WAND",
    "TAAT_NAIVE",
    "SINDI",
    "BLOCK_MAX_WAND",
    "BLOCK_MAX_MAXSCORE",
)
DENSE_SHARE: Final = 1 / 12
"""The smallest share of the rows in which a dimension must occur to also get a one-byte weight for every row.

These bytes then take at most 1.5 times the size of the dimension's postings.
"""

WINDOW_TERM_NS: Final = 4.0
"""The overhead of one query term in a search, in nanoseconds per 1000 indexed rows."""
POSTING_NS: Final = 1.5
"""The cost of scoring one posting, in nanoseconds."""
CODE_NS: Final = 0.12
"""The cost of scoring a query term that has a one-byte weight for every row, in nanoseconds per row."""
LOOKED_UP_NS: Final = 60.0
"""The cost of looking up one row in one term's posting list, in nanoseconds."""


class TermLists(NamedTuple):
    """The posting lists of the query terms that occur in the column, in ascending dimension order."""

    starts: Rows
    stops: Rows
    blocks: Rows
    dense: Rows
    steps: np.ndarray
    weights: np.ndarray

    def cost_ns(self, row_count: int) -> float:
        """Estimate the nanoseconds to score these posting lists in an index of `row_count` rows."""
        sparse = self.dense < 0
        postings = float((self.stops - self.starts) @ sparse) * POSTING_NS
        codes = (len(sparse) - np.count_nonzero(sparse)) * row_count * CODE_NS
        return postings + codes + row_count * len(self.weights) * WINDOW_TERM_NS / 1000

    def only(self, chosen: np.ndarray) -> TermLists:
        """Return only the posting lists of the query terms that the mask `chosen` selects."""
        return TermLists(*(column[chosen] for column in self))


class PostingsIndex(InvertedIndex[TermLists]):
    """A memory-mapped inverted index of sparse vectors: for each dimension, the rows that have it and their weights."""

    def __init__(self, data: memoryview, file_blocks: FileBlocks | None = None) -> None:
        """With `file_blocks`, the metric must be IP, and opening and searches may raise CacheMissError."""
        trailer = read_trailer(data)
        self._file_blocks = file_blocks
        """What verifies the postings; None once the whole file is verified."""
        if file_blocks is not None:
            _verify(file_blocks, [read_array(data, trailer, name) for name in _SECTIONS if name not in _BY_TERM])
        self._prunes = trailer.params["inverted_index_algo"] != "TAAT_NAIVE"
        self._is_negative = bool(trailer.params["is_negative"])
        self._dimensions, self._starts, self._blocks, rows, weights, maxima, self._dense, steps, codes, splits = (
            read_array(data, trailer, name) for name in _SECTIONS
        )
        self._steps = np.append(steps, np.float32(0))  # the last entry serves non-dense terms (-1)
        counts, lengths = _NONE, _NONE
        if trailer.metric is Metric.BM25:
            counts, lengths = (read_array(data, trailer, name) for name in _TEXT_SECTIONS)
            self._shape = (trailer.params[K1], trailer.params[B])
            self._mean_length = float(trailer.params[MEAN_LENGTH])
        self._lists = PostingLists(rows, weights, maxima, codes, splits, counts, lengths, trailer.row_count)
        super().__init__(trailer, len(data), len(self._dimensions))

    @property
    def lengths(self) -> Floats:
        return self._lists.lengths

    @cached_property
    def token_count(self) -> int:
        return int(self._lists.lengths.sum(dtype=np.float64))

    def holders(self, dimensions: Dimensions) -> tuple[Rows, Rows]:
        positions, is_present = self._positions_of(dimensions)
        counts = self._starts.take(positions + 1, mode="clip") - self._starts[positions]
        if is_present.all():
            return positions, counts
        return np.where(is_present, positions, -1), np.where(is_present, counts, 0)

    def count_among(self, positions: Rows, rows: RowMask) -> Rows:
        counts = np.empty(len(positions), np.int64)
        for term, position in enumerate(positions.tolist()):
            if self._dense[position] >= 0:
                has_term = self._lists.codes[self._dense[position]].take(rows.rows)
            else:
                has_term = rows.keep.take(self._lists.rows[self._starts[position] : self._starts[position + 1]])
            counts[term] = np.count_nonzero(has_term)
        return counts

    def _positions_of(self, dimensions: Dimensions) -> tuple[Rows, Bools]:
        """Return each dimension's `searchsorted` position among the index's dimensions, and whether it is present."""
        positions = self._dimensions.searchsorted(dimensions)
        if not self.term_count:
            return positions, np.zeros(len(positions), np.bool_)
        return positions, self._dimensions.take(positions, mode="clip") == dimensions

    def cost_us(self, k: int, params: SearchParams) -> float:
        """Estimate the microseconds of a query of ten average terms. `queries_cost_us` is more accurate."""
        retained = 1 - read_number(params, "drop_ratio_search", 0.0)
        return CALL_US + retained * 10 * len(self._lists.rows) / max(1, len(self._dimensions)) * POSTING_NS / 1000

    def lists_cost_us(self, lists: TermLists, mask: RowMask | None) -> float:
        compiled_us = min(lists.cost_ns(self.row_count), self._rows_ns(lists, mask)) / 1000
        return compiled_us if best_rows.is_ready else PLAIN_FACTOR * compiled_us

    def _rows_ns(self, lists: TermLists, mask: RowMask | None) -> float:
        if mask is None:
            return float("inf")
        return mask.count * len(lists.weights) * LOOKED_UP_NS

    def lists(self, dimensions: Dimensions, weights: Floats) -> TermLists:
        positions, is_present = self._positions_of(dimensions)
        if not is_present.all():
            positions = positions[is_present]
            weights = weights[is_present]
        query_weights = weights.astype(np.float64)
        dense = self._dense[positions].astype(np.int64)
        return TermLists(
            self._starts[positions],
            self._starts[positions + 1],
            self._blocks[positions],
            dense,
            self._steps[dense] * query_weights,
            query_weights,
        )

    def _prepare(self, queries: Sequence[TermLists]) -> None:
        file_blocks = self._file_blocks
        if file_blocks is None or file_blocks.is_verified(0, self.size_bytes):
            self._file_blocks = None
            return
        postings = self._lists
        arrays = []
        for lists in queries:
            for span in map(slice, lists.starts, lists.stops):
                arrays += [postings.rows[span], postings.weights[span]]
            arrays += [postings.codes[number] for number in lists.dense[lists.dense >= 0]]
        _verify(file_blocks, arrays)

    def best(self, lists: TermLists, k: int, mask: RowMask | None, scoring: SparseScoringParams) -> tuple[Floats, Rows]:
        if not len(lists.weights) or (mask is not None and not mask.count):
            return np.empty(0, np.float32), np.empty(0, np.int64)
        if self._file_blocks is not None:
            self._prepare([lists])
        dropped_count = int(scoring.dropped_share * len(lists.weights))
        heavy_lists = lists.only(mark_heaviest(lists.weights, dropped_count)) if dropped_count else lists
        if len(heavy_lists.weights) < len(lists.weights):
            options = PostingSearchOptions(
                min(CANDIDATES_FACTOR * k, self.row_count), -np.inf, np.inf, view_passing(mask)
            )
            return self._best_among(lists, np.sort(self._run_max_score(heavy_lists, options, scoring)[1]), k, scoring)
        if mask is not None and self._rows_ns(lists, mask) < lists.cost_ns(self.row_count):
            return self._best_among(lists, mask.rows, k, scoring)
        options = PostingSearchOptions(min(k, self.row_count), scoring.floor, scoring.ceiling, view_passing(mask))
        return self._run_max_score(lists, options, scoring)

    def _run_max_score(
        self, lists: TermLists, options: PostingSearchOptions, scoring: SparseScoringParams
    ) -> tuple[Floats, Rows]:
        """Run the MaxScore kernel over the terms' `lists`, and return the scores and rows of the top k, unordered.

        The stored BM25 bounds assume the file's average document length. If the search's average is larger, scores grow
        by at most the factor (search's average / file's average), so the bounds are multiplied by that factor.
        """
        bounds = lists
        prunes = self._prunes
        if self.metric is Metric.BM25:
            prunes = prunes and scoring.shape == self._shape
            growth = scoring.mean_length / self._mean_length
            if growth > 1:
                bounds = lists._replace(steps=lists.steps * growth, weights=lists.weights * growth)
        terms = Terms(*bounds, lists.weights, *scoring.saturation, ratio=scoring.ratio, prunes=prunes)
        has_negative = self._is_negative or (lists.weights < 0).any()
        scores, rows = (best_rows.reference if has_negative else best_rows.soon)(self._lists, terms, options)
        return scores, rows.astype(np.int64)

    def _best_among(self, query: TermLists, rows: Rows, k: int, scoring: SparseScoringParams) -> tuple[Floats, Rows]:
        """Score the given ascending rows on all terms and return the top k."""
        lists = self._lists
        sums = np.zeros(len(rows))
        touched = np.zeros(len(rows), np.bool_)
        narrow_rows = rows.astype(lists.rows.dtype)  # Otherwise NumPy widens each whole posting list.
        for start, stop, weight in zip(query.starts, query.stops, query.weights, strict=True):
            term_rows = lists.rows[start:stop]
            at = np.minimum(term_rows.searchsorted(narrow_rows), len(term_rows) - 1)
            hits = np.flatnonzero(term_rows[at] == narrow_rows)
            positions = start + at[hits]
            if self.metric is Metric.BM25:
                sums[hits] += scoring.saturation.added(lists.counts[positions], lists.lengths[rows[hits]]) * weight
            else:
                sums[hits] += lists.weights[positions] * weight
            touched[hits] = True
        scores = sums.astype(np.float32)
        chosen = np.flatnonzero(touched & (scores > scoring.floor) & (scores <= scoring.ceiling))
        if len(chosen) <= k:
            return scores[chosen], rows[chosen]
        best = best_of(scores[chosen], rows[chosen], k, self.metric)
        return best.scores[0], best.rows[0]


def _verify(blocks: FileBlocks, arrays: Sequence[np.ndarray]) -> None:
    """Verify these views of a file. Raises one CacheMissError for all that is absent, and CorruptedError."""
    starts = np.array([blocks.offset_of(array) for array in arrays if array.size], np.int64)
    sizes = np.array([array.nbytes for array in arrays if array.size], np.int64)
    blocks.verify_ranges(starts, starts + sizes)


def as_scored(vectors: ScoredVectors, metric: Metric, params: SearchParams) -> ScoredVectors:
    """Return a sparse column wrapped so that it scores by BM25 if that is the `metric`, and otherwise unchanged."""
    if isinstance(vectors, SparseVectors) and metric is Metric.BM25:
        return Bm25Column(vectors, Saturation.of(params))
    return vectors


_SECTIONS: Final = (
    *("dimensions", "starts", "blocks", "rows", "weights", "block_maxima"),
    *("dense", "steps", "codes", "splits"),
)
_BY_TERM: Final = ("rows", "weights", "codes")
"""The sections of which a search reads only its terms' parts."""
_TEXT_SECTIONS: Final = ("counts", "lengths")
_NONE: Final = np.empty(0, np.float32)
_NONE.flags.writeable = False  # like the sections, so that numba compiles only one signature


def _postings(column: SparseVectors, saturation: Saturation | None) -> dict[str, np.ndarray]:
    """Build the named arrays of a sparse column's inverted index file.

    `saturation` holds the BM25 coefficients, or is None if the metric is not BM25.
    """
    entries = column.read_entries()
    rows = repeat_in_chunks(np.arange(len(column), dtype=np.int32), np.diff(entries.offsets))
    order = stable_order(entries.dimensions)
    ordered = entries.dimensions[order]
    first = np.flatnonzero(np.concatenate((np.ones(1, np.bool_), ordered[1:] != ordered[:-1])) if len(ordered) else [])
    starts = np.append(first, len(ordered)).astype(np.int64)
    block_counts = -(-np.diff(starts) // BLOCK)
    blocks = np.concatenate((np.zeros(1, np.int64), np.cumsum(block_counts)))
    within = np.arange(blocks[-1]) - repeat_in_chunks(blocks[:-1], block_counts)
    weights = counts = entries.weights[order]
    if saturation is not None:
        weights = saturation.added(counts, column.lengths[rows[order]]).astype(np.float32)
    if len(weights):
        maxima = np.maximum.reduceat(weights, repeat_in_chunks(starts[:-1], block_counts) + within * BLOCK)
    else:
        maxima = weights
    rows = rows[order]
    sections: tuple[np.ndarray, ...] = (
        ordered[first],
        starts,
        blocks,
        rows,
        weights,
        maxima,
        *_dense(starts, rows, weights, len(column)),
    )
    named_sections = dict(zip(_SECTIONS, sections, strict=True))
    if saturation is None:
        return named_sections
    return named_sections | dict(zip(_TEXT_SECTIONS, (counts, column.lengths), strict=True))


def _dense(starts: Rows, rows: np.ndarray, weights: Floats, row_count: int) -> tuple[np.ndarray, ...]:
    """Build the arrays that store the frequent dimensions of sparse vectors densely, as one byte of weight per row.

    If any weight is negative, no dimension is stored this way.
    """
    counts = np.diff(starts)
    is_dense = counts >= max(1.0, DENSE_SHARE * row_count)
    if len(weights) and weights.min() < 0:
        is_dense[:] = False
    dense_terms = np.flatnonzero(is_dense)
    numbers = np.where(is_dense, np.cumsum(is_dense) - 1, -1).astype(np.int32)
    steps = np.empty(len(dense_terms), np.float32)
    codes = np.zeros((len(dense_terms), row_count), np.uint8)
    windows = np.arange(0, row_count + WINDOW, WINDOW)
    splits = np.empty((len(dense_terms), len(windows)), np.int32)
    for position, term in enumerate(dense_terms):
        term_rows = rows[starts[term] : starts[term + 1]]
        term_weights = weights[starts[term] : starts[term + 1]]
        steps[position] = np.nextafter(term_weights.max() / np.float32(CODE_MAX), np.float32(np.inf))
        codes[position, term_rows] = np.clip(np.ceil(term_weights / steps[position]), 1, CODE_MAX)
        splits[position] = np.searchsorted(term_rows, windows)
    return numbers, steps, codes, splits


class SparseInverted(Declaration):
    """The SPARSE_INVERTED_INDEX index type."""

    name = "SPARSE_INVERTED_INDEX"
    data_types = frozenset({DataType.SPARSE_FLOAT_VECTOR})
    metrics = frozenset({Metric.IP, Metric.BM25})
    file_version = 2
    answers_alone = True
    build_parameters = (
        ChoiceParameter(
            "inverted_index_algo",
            ALGORITHMS,
            ALGORITHMS[0],
            f"sparse inverted index algo {{}} not found or not supported, supported: [{' '.join(ALGORITHMS)}]",
        ),
        NumberParameter("drop_ratio_build", 0.0, 1.0, is_open=True),
        NumberParameter(K1, 0.0, 3.0),
        NumberParameter(B, 0.0, 1.0),
    )
    search_parameters = (
        NumberParameter("drop_ratio_search", 0.0, 1.0, is_open=True),
        NumberParameter("dim_max_score_ratio", 0.5, 1.3),
    )
    algorithm: str | None = None
    """The algorithm that the type's name implies, if any."""

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the settings of the index to build. Only the algorithm and the BM25 parameters affect the file."""
        return self.resolve_for(Metric(params["metric_type"]), params)

    def resolve_for(self, metric: Metric, params: Mapping[str, str]) -> ResolvedIndex:
        """Return the settings of the index to build: its algorithm and, if `metric` is BM25, k1 and b."""
        provided = self.built(params)
        built: dict[str, Setting] = {"inverted_index_algo": self.algorithm or provided["inverted_index_algo"]}
        if metric is Metric.BM25:
            built |= {name: provided.get(name, default) for name, default in SATURATION_DEFAULTS.items()}
        return ResolvedIndex(self.name, metric, built, needs_file=True)

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> Sequence[memoryview]:
        """Build the index and return its file. It takes one core about a second per ten million non-zero values."""
        column = SparseVectors(vectors)
        params = dict(resolved.params)
        saturation = None
        if resolved.metric is Metric.BM25:
            if len(column):
                params[MEAN_LENGTH] = max(1.0, float(column.lengths.mean(dtype=np.float64)))
            else:
                params[MEAN_LENGTH] = 1.0
            saturation = Saturation.of(params)
        sections = _postings(column, saturation)
        params["is_negative"] = bool((sections["weights"] < 0).any())
        dimension = int(sections["dimensions"][-1]) + 1 if len(sections["dimensions"]) else 0
        trailer = Trailer(self.name, resolved.metric or Metric.IP, len(column), dimension, params)
        return write_arrays(sections, trailer)

    def load(self, data: memoryview) -> VectorIndex:
        return TextPostings(data) if is_compressed(data) else PostingsIndex(data)

    def open_blocks(self, data: memoryview, blocks: FileBlocks) -> VectorIndex:
        """Open a BM25 index with compressed posting lists, or an IP index. Blocks are verified as they are read.

        An IP index that is all on this machine is verified now, which spares its searches the test.
        """
        if is_compressed(data):
            return TextPostings(data, blocks)
        if blocks.absent_bytes(0, len(data)):
            return PostingsIndex(data, blocks)
        blocks.verify(0, len(data))
        return PostingsIndex(data)


class SparseWand(SparseInverted):
    """SPARSE_WAND: a legacy name for SPARSE_INVERTED_INDEX with the WAND algorithm."""

    name = "SPARSE_WAND"
    algorithm = "DAAT_WAND"
