"""Appending to and searching append-only postings. `index.compiled.growing_postings` describes them.

`blocks`, `previous`, `newest` and `sizes` are the arrays of its `BlockLists`, and `dimensions` are uint32.
"""

from __future__ import annotations

from elanus.base.native.language import Array, data_of, entry, float32s, int32s, int64s, uint8s
from elanus.text.native.heap import order, push
from elanus.text.native.structs import (
    BLOCK,
    LIST_COUNT,
    POSTING_BYTES,
    as_posting,
    float64s,
    to_float32,
    to_float64,
    uint32s,
    widen,
)


@entry
def append_postings(
    blocks: Array, previous: Array, newest: Array, sizes: Array, block_count: int, postings: Array, posting_count: int
) -> int:
    """Append postings to lists that occupy the first `block_count` blocks, and return the new number of used blocks."""
    earlier, heads, lengths = int32s(data_of(previous)), int32s(data_of(newest)), int32s(data_of(sizes))
    first_slot, first_posting = data_of(blocks), data_of(postings)
    for at in range(posting_count):
        posting = as_posting(first_posting + POSTING_BYTES * at)
        number = widen(posting.dimension) % LIST_COUNT
        slot = lengths[number] % BLOCK
        if slot == 0:
            earlier[block_count] = heads[number]
            heads[number] = block_count
            block_count += 1
        copy = as_posting(first_slot + POSTING_BYTES * (BLOCK * heads[number] + slot))
        copy.dimension, copy.row, copy.weight = posting.dimension, posting.row, posting.weight
        lengths[number] += 1
    return block_count


@entry
def count_postings(
    blocks: Array,
    previous: Array,
    newest: Array,
    sizes: Array,
    row_count: int,
    dimensions: Array,
    term_count: int,
    hidden: Array,
    has_hidden: int,
    counts: Array,
) -> int:
    """Fill `counts` (int64) with each dimension's document frequency in the first rows, except the `hidden` ones."""
    first_slot, earlier, is_hidden = data_of(blocks), int32s(data_of(previous)), uint8s(data_of(hidden))
    for term in range(term_count):
        dimension, count = widen(uint32s(data_of(dimensions))[term]), 0
        block = widen(int32s(data_of(newest))[dimension % LIST_COUNT])
        size = (int32s(data_of(sizes))[dimension % LIST_COUNT] - 1) % BLOCK + 1
        while block:
            for slot in range(BLOCK * block, BLOCK * block + size):
                posting = as_posting(first_slot + POSTING_BYTES * slot)
                if posting.dimension == dimension and posting.row < row_count:
                    count += 1 - widen(is_hidden[posting.row]) if has_hidden else 1
            block, size = widen(earlier[block]), BLOCK
        int64s(data_of(counts))[term] = count
    return 0


@entry
def score_postings(
    blocks: Array,
    previous: Array,
    newest: Array,
    sizes: Array,
    lengths: Array,
    row_count: int,
    dimensions: Array,
    weights: Array,
    term_count: int,
    gain: float,
    base: float,
    slope: float,
    floor: float,
    ceiling: float,
    keep: Array,
    has_keep: int,
    sums: Array,
    marks: Array,
    candidates: Array,
    scores: Array,
    rows: Array,
    k: int,
) -> int:
    """Fill `scores` (float32) and `rows` (int64) with the top k, best first, and return their number.

    `weights` are float32. `sums` (float64) and `marks` (uint8) are zeroed and have a value for each row, and
    `candidates` (uint32) has one more.
    """
    first_slot, earlier, is_kept = data_of(blocks), int32s(data_of(previous)), uint8s(data_of(keep))
    totals, is_touched, touched = float64s(data_of(sums)), uint8s(data_of(marks)), uint32s(data_of(candidates))
    token_counts = float32s(data_of(lengths))
    touched_count = 0
    for term in range(term_count):
        dimension, weight = widen(uint32s(data_of(dimensions))[term]), to_float64(float32s(data_of(weights))[term])
        block = widen(int32s(data_of(newest))[dimension % LIST_COUNT])
        size = (int32s(data_of(sizes))[dimension % LIST_COUNT] - 1) % BLOCK + 1
        while block:
            for slot in range(BLOCK * block, BLOCK * block + size):
                posting = as_posting(first_slot + POSTING_BYTES * slot)
                row, value = widen(posting.row), to_float64(posting.weight)
                if posting.dimension != dimension or row >= row_count or (has_keep and not is_kept[row]):
                    continue
                if gain:
                    value = gain * value / (value + (base + slope * to_float64(token_counts[row])))
                totals[row] += value * weight
                touched[touched_count] = row
                touched_count += 1 - widen(is_touched[row])
                is_touched[row] = 1
            block, size = widen(earlier[block]), BLOCK
    scores_at, rows_at, hit_count = data_of(scores), data_of(rows), 0
    for at in range(touched_count if k else 0):
        score = to_float64(to_float32(totals[touched[at]]))
        if (hit_count < k or score >= float32s(scores_at)[0]) and floor < score <= ceiling:
            hit_count = push(scores_at, rows_at, hit_count, k, score, widen(touched[at]))
    order(scores_at, rows_at, hit_count)
    return hit_count
