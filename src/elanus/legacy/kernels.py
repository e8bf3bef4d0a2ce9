"""Released arguments and methods of the index kernels. For a named tuple, `self` is its class."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from elanus.index.compiled.beam import NodeLayout, step
from elanus.index.scan.faiss_kernels import library
from elanus.legacy.sq8_scan import Sq8Codes

if TYPE_CHECKING:
    from elanus.index.compiled.beam import Records
    from elanus.index.compiled.postings import PostingLists, Scratch, Terms
    from elanus.index.graphs.diskann_layout import DiskGraph, Layout
    from elanus.index.graphs.hnsw import FloatGraph


def new_records(
    self: type[Records], floats: Any, integers: Any, kept_floats: Any, kept_integers: Any, starts: Any, degree: int
) -> Any:
    """Append the cached words to those that were read. A negative start is the offset -1 - start in the former."""
    words = np.concatenate([integers, kept_integers])
    starts = np.where(starts < 0, len(integers) - 1 - starts, starts)
    return self(
        words.view(np.float32), words, starts, kept_floats[:0], kept_integers[:0], 0, NodeLayout(1, 1, 1, degree)
    )


def walk_disk_graph(
    self: DiskGraph, queries: Any, list_size: int, beam: int, is_distance: bool, compiles: bool = False
) -> Any:
    return self.walk(queries, list_size, beam, is_distance, step if compiles else step.now)


def find_record_starts(self: Layout, nodes: Any) -> Any:
    groups, slots = np.divmod(nodes, self.group_nodes)
    return groups * self.group_words + slots * self.record_words


def view_byte_codes(self: FloatGraph) -> Sq8Codes:
    downcast = library().downcast_index
    return Sq8Codes.of(downcast(downcast(self._index.base_index).storage), self)


def new_posting_lists(
    self: type[PostingLists], rows: Any, weights: Any, block_maxima: Any, codes: Any, splits: Any, row_count: int
) -> Any:
    no_counts = np.empty(0, np.float32)
    return self(rows, weights, block_maxima, codes, splits, no_counts, no_counts, row_count)


def new_terms(
    self: type[Terms],
    starts: Any,
    stops: Any,
    blocks: Any,
    dense: Any,
    steps: Any,
    weights: Any,
    ratio: float,
    prunes: bool,
) -> Any:
    """The three constants of BM25 have no effect on lists without term frequencies."""
    return self(starts, stops, blocks, dense, steps, weights, weights, 0.0, 0.0, 0.0, ratio, prunes)


def new_scratch(
    self: type[Scratch],
    begins: Any,
    ends: Any,
    bounds: Any,
    is_weak: Any,
    sums: Any,
    noted: Any,
    found: Any,
    kept_scores: Any,
    kept_rows: Any,
) -> Any:
    order = np.arange(len(begins), dtype=np.int64)
    return self(begins, ends, bounds, order, is_weak, sums, noted, found, kept_scores, kept_rows)
