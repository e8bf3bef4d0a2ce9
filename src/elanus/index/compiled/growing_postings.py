"""Kernels over the append-only postings of `inverted_index.growing_postings`: appending, counting, and the top k.

A posting goes to the list of its dimension modulo `LIST_COUNT`, so there is no dictionary to grow, and a reader skips
the postings of other dimensions. A list is a chain of blocks, newest first, of which only the newest has free slots.

A score is summed in float64 in the order of the terms and rounded once, as a scan does it. Each function calls the
text kernel (`text.native.growing_postings`), and has a NumPy fallback with the same results.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from numpy import ascontiguousarray as contiguous

from elanus.base.array_types import Floats32, Ints32, Ints64, Uints8, Uints32
from elanus.index.compiled.text_postings import Bm25Options, select_best
from elanus.text.native import KERNEL
from elanus.text.native.calls import with_fallback
from elanus.text.native.structs import BLOCK as BLOCK
from elanus.text.native.structs import LIST_COUNT as LIST_COUNT
from elanus.text.native.structs import POSTING as POSTING

type Postings = npt.NDArray[Any]
"""A structured array of (dimension, row, weight) records: the non-zero entries of sparse vectors."""


class BlockLists(NamedTuple):
    """Posting lists, each a chain of fixed-size blocks from the newest to the oldest.

    `blocks` (n, BLOCK) has the postings, and `previous` (n,) has each block's predecessor in its list. For each list,
    `newest` has its newest block, and `sizes` the number of postings in the whole list. Block number 0 stands for none.
    """

    blocks: Postings
    previous: Ints32
    newest: Ints32
    sizes: Ints32


def append_postings_numpy(lists: BlockLists, block_count: int, postings: Postings) -> int:
    """NumPy fallback of `append_postings`. It numbers the new blocks in another order."""
    numbers = (postings["dimension"] % LIST_COUNT).astype(np.uint16)
    by_list = numbers.argsort(kind="stable")
    numbers = numbers[by_list]
    added = np.bincount(numbers, minlength=LIST_COUNT)
    ends = added.cumsum()
    ranks = np.arange(len(numbers)) - (ends - added)[numbers]
    slots = (lists.sizes[numbers] + ranks) % BLOCK
    newest = lists.newest[numbers]
    blocks = np.where(ranks < slots, newest, block_count - 1 + np.cumsum(slots == 0))
    openers = np.flatnonzero(slots == 0)
    lists.previous[blocks[openers]] = np.where(ranks[openers] == 0, newest[openers], blocks[openers - 1])
    lists.blocks.put(blocks * BLOCK + slots, postings.take(by_list))
    lists.newest[added > 0] = blocks[ends[added > 0] - 1]
    lists.sizes[:] += added
    return block_count + len(openers)


@with_fallback(append_postings_numpy)
def append_postings(lists: BlockLists, block_count: int, postings: Postings) -> int:
    """Append postings to lists that occupy the first `block_count` blocks, and return the new number of used blocks.

    The caller must ensure that there are enough free blocks.
    """
    return KERNEL.entries["append_postings"](*lists, block_count, contiguous(postings), len(postings))


def _read_postings(lists: BlockLists, dimension: int, row_count: int) -> Postings:
    """Return a dimension's postings in the first `row_count` rows."""
    number = dimension % LIST_COUNT
    previous = lists.previous.data
    chain = []
    block = int(lists.newest[number])
    while block:
        chain.append(block)
        block = previous[block]
    postings = lists.blocks.take(chain[::-1], axis=0).ravel()[: lists.sizes[number]]
    return postings.compress((postings["dimension"] == dimension) & (postings["row"] < row_count))


def count_postings_numpy(lists: BlockLists, row_count: int, dimensions: Uints32, hidden: Uints8) -> Ints64:
    """Count the rows that have each dimension and are not `hidden`. The NumPy fallback of `count_postings`."""
    counts = np.zeros(len(dimensions), np.int64)
    for term, dimension in enumerate(dimensions.tolist()):
        rows = _read_postings(lists, dimension, row_count)["row"]
        counts[term] = len(rows) - (np.count_nonzero(hidden.take(rows)) if len(hidden) else 0)
    return counts


@with_fallback(count_postings_numpy)
def count_postings(lists: BlockLists, row_count: int, dimensions: Uints32, hidden: Uints8) -> Ints64:
    """Return the document frequency of each of the `dimensions` among the first `row_count` rows.

    Rows that are 1 in the mask `hidden` are not counted. An empty mask hides none.
    """
    counts = np.empty(len(dimensions), np.int64)
    terms = contiguous(dimensions, np.uint32), len(dimensions)
    KERNEL.entries["count_postings"](*lists, row_count, *terms, contiguous(hidden), len(hidden), counts)
    return counts


def score_postings_numpy(
    lists: BlockLists,
    lengths: Floats32,
    dimensions: Uints32,
    weights: Floats32,
    options: Bm25Options,
    keep: Uints8,
    k: int,
) -> tuple[Floats32, Ints64]:
    """Return the scores and rows of a query's top k, best first. The NumPy fallback of `score_postings`."""
    sums, is_hit = np.zeros(len(lengths)), np.zeros(len(lengths), np.bool_)
    for dimension, weight in zip(dimensions.tolist(), weights.tolist(), strict=True):
        postings = _read_postings(lists, dimension, len(lengths))
        rows = postings["row"].astype(np.int64)
        values = postings["weight"].astype(np.float64)
        if options.gain:
            norms = options.base + options.slope * lengths[rows].astype(np.float64)
            values = options.gain * values / (values + norms)
        sums[rows] += values * weight
        is_hit[rows] = True
    return select_best(sums, np.flatnonzero(is_hit & keep.view(np.bool_) if len(keep) else is_hit), options, k)


@with_fallback(score_postings_numpy)
def score_postings(
    lists: BlockLists,
    lengths: Floats32,
    dimensions: Uints32,
    weights: Floats32,
    options: Bm25Options,
    keep: Uints8,
    k: int,
) -> tuple[Floats32, Ints64]:
    """Return the scores and rows of the top k, best first: by BM25, or by inner product if `options.gain` is 0.

    Only the first `len(lengths)` rows may be hits. `keep` is a 0/1 row mask; empty means all rows.
    """
    row_count = len(lengths)
    terms = contiguous(dimensions, np.uint32), contiguous(weights, np.float32), len(dimensions)
    scoring = options.gain, options.base, options.slope, options.floor, options.ceiling, contiguous(keep), len(keep)
    scratch = np.zeros(row_count), np.zeros(row_count, np.uint8), np.empty(row_count + 1, np.uint32)
    scores, rows = np.empty(k, np.float32), np.empty(k, np.int64)
    count = KERNEL.entries["score_postings"](*lists, lengths, row_count, *terms, *scoring, *scratch, scores, rows, k)
    return scores[:count], rows[:count]
