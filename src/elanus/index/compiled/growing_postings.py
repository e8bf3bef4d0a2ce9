"""Kernels over the append-only postings of `inverted_index.growing_postings`: appending, counting, and the top k.

A posting goes to the list of its dimension modulo `LIST_COUNT`, so there is no dictionary to grow, and a reader skips
the postings of other dimensions. A list is a chain of blocks, newest first, of which only the newest has free slots.

A score is summed in float64 in the order of the terms and rounded once, as a scan does it.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from elanus.base.array_types import Floats32, Ints32, Ints64, Uints8, Uints32
from elanus.base.jit import kernel, part
from elanus.index.compiled.heap import order, push
from elanus.index.compiled.text_postings import Bm25Options, select_best

LIST_COUNT: Final = 4093
"""The number of posting lists. A dimension's postings go to the list with the number dimension % LIST_COUNT.

The count is prime, so that evenly spaced dimensions use all lists.
"""
BLOCK: Final = 32
"""The number of postings in one block of a list."""
POSTING: Final = np.dtype([("dimension", np.uint32), ("row", np.uint32), ("weight", np.float32)], align=True)

Postings: TypeAlias = npt.NDArray[Any]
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


@kernel(append_postings_numpy)
def append_postings(lists: BlockLists, block_count: int, postings: Postings) -> int:
    """Append postings to lists that occupy the first `block_count` blocks, and return the new number of used blocks.

    The caller must ensure that there are enough free blocks.
    """
    for at in range(len(postings)):
        number = postings[at]["dimension"] % LIST_COUNT
        slot = lists.sizes[number] % BLOCK
        if slot == 0:
            lists.previous[block_count] = lists.newest[number]
            lists.newest[number] = block_count
            block_count += 1
        lists.blocks[lists.newest[number], slot] = postings[at]
        lists.sizes[number] += 1
    return block_count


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


@part
def _open_list(lists: BlockLists, dimension: int) -> tuple[int, int]:
    """Return the newest block of a dimension's posting list, and the number of postings in that block."""
    number = dimension % LIST_COUNT
    return lists.newest[number], (lists.sizes[number] - 1) % BLOCK + 1


def count_postings_numpy(lists: BlockLists, row_count: int, dimensions: Uints32, hidden: Uints8) -> Ints64:
    """Count the rows that have each dimension and are not `hidden`. The NumPy fallback of `count_postings`."""
    counts = np.zeros(len(dimensions), np.int64)
    for term, dimension in enumerate(dimensions.tolist()):
        rows = _read_postings(lists, dimension, row_count)["row"]
        counts[term] = len(rows) - (np.count_nonzero(hidden.take(rows)) if len(hidden) else 0)
    return counts


@kernel(count_postings_numpy)
def count_postings(lists: BlockLists, row_count: int, dimensions: Uints32, hidden: Uints8) -> Ints64:
    """Return the document frequency of each of the `dimensions` among the first `row_count` rows.

    Rows that are 1 in the mask `hidden` are not counted. An empty mask hides none.
    """
    counts = np.zeros(len(dimensions), np.int64)
    for term in range(len(dimensions)):
        dimension, count = dimensions[term], 0
        block, size = _open_list(lists, dimension)
        while block:
            for slot in range(size):
                posting = lists.blocks[block, slot]
                if posting["dimension"] == dimension and posting["row"] < row_count:
                    count += 1 - hidden[posting["row"]] if len(hidden) else 1
            block, size = lists.previous[block], BLOCK
        counts[term] = count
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


@kernel(score_postings_numpy)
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
    sums = np.zeros(row_count)
    is_candidate = np.zeros(row_count, np.uint8)
    candidates = np.empty(row_count + 1, np.uint32)
    candidate_count = 0
    for term in range(len(dimensions)):
        dimension, weight = dimensions[term], np.float64(weights[term])
        block, size = _open_list(lists, dimension)
        while block:
            for slot in range(size):
                posting = lists.blocks[block, slot]
                row, value = posting["row"], np.float64(posting["weight"])
                if posting["dimension"] != dimension or row >= row_count or (len(keep) and not keep[row]):
                    continue
                if options.gain:
                    value = options.gain * value / (value + (options.base + options.slope * np.float64(lengths[row])))
                sums[row] += value * weight
                candidates[np.uint64(candidate_count)] = row
                candidate_count += 1 - is_candidate[row]
                is_candidate[row] = 1
            block, size = lists.previous[block], BLOCK
    best_scores = np.empty(k, np.float32)
    best_rows = np.empty(k, np.int32)
    hit_count = 0
    for row in candidates[:candidate_count]:
        score = float(np.float32(sums[row]))
        if (hit_count < k or score >= best_scores[0]) and options.floor < score <= options.ceiling:
            hit_count = push(best_scores, best_rows, hit_count, score, row)
    order(best_scores, best_rows, hit_count)
    return best_scores[:hit_count], best_rows[:hit_count].astype(np.int64)
