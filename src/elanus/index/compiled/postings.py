"""Top-k search of a sparse query over posting lists: windowed MaxScore, and its NumPy fallback.

Each term (a dimension of the query) has a posting list of ascending rows with weights. A row's score is the sum over
terms of query weight times row weight. A list is divided into blocks of `BLOCK` postings whose maximum weight is
stored.

The algorithm is MaxScore (Turtle, Flood 1995, "Query evaluation: strategies and optimizations") with bounds per window
of rows (Ding, Suel 2011, "Faster top-k document retrieval using block-max indexes", section 6). In each window, terms
are ordered by their maximum contribution. Terms whose bounds together do not beat the current k-th best score are
*non-essential*: they cannot put a row in the top k on their own. The essential lists are accumulated into an array that
fits the CPU cache. A row remains a candidate only if its sum plus the bounds of the other terms beats the k-th best
score. The other lists are then added one by one, strongest first, and after each the rows that can no longer win are
dropped.

These float32 sums only select candidates. The reported score, which decides the ranking, is summed over the terms in
float64 and rounded once, as in the fallback. Both give identical bits, except for sums halfway between two float32
values, which compiled code may round the other way. The upper bounds hold only if no query or row weight is negative;
otherwise `prunes` is False and every posting is scored.

Full-text columns are scored by BM25 (`index.inverted_index.bm25`). A posting's contribution then depends on the average
document length, which changes with every write, so it is computed from the term frequency and the row's length.
`weights` hold upper bounds on it and only select candidates.

A *dense* list, which contains a large share of the rows, also has a one-byte code for every row of the column: 0 if the
row is not in the list, otherwise its quantized weight, rounded up. A window's codes are added with SIMD and looked up
by position, many times faster than postings. Sums of codes are upper bounds, so pruning by them is equally safe.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.base.array_types import Floats32, Floats64, Ints32, Ints64, Uints8
from elanus.base.jit import kernel, part
from elanus.index.compiled.heap import push

BLOCK: Final = 128
"""The number of postings for which one maximum weight is stored."""
WINDOW: Final = 1 << 14
"""The number of rows that are scored together. Their float32 accumulators take 64 KB."""
CHUNK: Final = 32
"""The number of score accumulators that the search for candidates skips at once if none exceeds the threshold."""
SCATTERED: Final = 12
"""The ratio of a posting list's postings to the remaining candidates below which the whole list is scored.

At a higher ratio, each candidate is looked up in the list instead. Both counts refer to one window of rows.
"""
GATHERED: Final = 64
"""The ratio of a window's rows to the remaining candidates below which a dense list is scored for all rows.

A dense list has a one-byte code for every row. At a higher ratio, only the candidates' codes are read. Reading one
row's code is likely a cache miss, whereas a whole window is prefetched.
"""
FEW: Final = 2048
"""The most postings of essential terms in a window of rows for which MaxScore records the rows that they touch.

With more postings, it finds its candidates by scanning all score accumulators.
"""
LIGHT: Final = 2
"""The value in `Scratch.is_weak` that marks a *light* term: a non-essential term with a very small score bound.

A term with a dense list (one byte per row) is normally added to all rows before the candidates are chosen, even if it
is non-essential. A light term is added only afterwards.
"""
LIGHT_SHARE: Final = 0.25
"""The share of the k-th best score below which the summed score bounds of the *light* terms must stay.

Light terms are scored only after the candidates are chosen, even if they have dense lists (see `LIGHT`).
"""
SORTED_BY_HAND_MAX: Final = 64
"""The most query terms that are sorted by insertion sort. More are sorted by `np.argsort`."""
CODE_MAX: Final = 255
"""The largest one-byte code of a weight in a dense list."""
TINY: Final = np.float32(1e-30)
"""A negligible score that is added for each posting, so that the accumulator of a touched row is never 0."""
ROUNDING: Final = 1.2e-7
"""Relative error of one float32 operation, with a margin."""


class PostingLists(NamedTuple):
    """The concatenated posting lists of a column of `row_count` rows, with each block's maximum weight.

    A *dense* list, which contains many of the rows, also has a one-byte quantized weight for every row in `codes`
    (dense lists, row_count). `splits` (dense lists, windows + 1) has the offset in such a list's postings at which each
    window of `WINDOW` rows starts. For BM25, `counts` holds each posting's term frequency and `lengths` each row's
    token count; otherwise both are empty.
    """

    rows: Ints32
    weights: Floats32
    block_maxima: Floats32
    codes: Uints8
    splits: Ints32
    counts: Floats32
    lengths: Floats32
    row_count: int


class Terms(NamedTuple):
    """A query's terms, in query order. Each array has one value per term.

    A term owns the postings [starts, stops), and its block maxima begin at `blocks`. `weights` are the query weights.
    `ratio` scales the terms' score bounds; below 1, some top rows may be missed. If a term has a one-byte code for
    every row, `dense` is its index in `PostingLists.codes`, otherwise -1, and `steps` is the score per unit of those
    codes.

    For BM25, `worth` holds the IDF weights, `weights` are scaled so that their products with the stored weights are
    upper bounds, and `gain`, `base` and `slope` define the term frequency saturation. Otherwise `worth` equals
    `weights`.
    """

    starts: Ints64
    stops: Ints64
    blocks: Ints64
    dense: Ints64
    steps: Floats64
    weights: Floats64
    worth: Floats64
    gain: float
    base: float
    slope: float
    ratio: float
    prunes: bool


class PostingSearchOptions(NamedTuple):
    """Search options: the top `k` rows with floor < score <= ceiling. `keep` is a 0/1 row mask; empty means all."""

    k: int
    floor: float
    ceiling: float
    keep: Uints8


Best = tuple[Floats32, Ints32]
"""Up to k scores and rows, unordered."""


def best_rows_numpy(lists: PostingLists, terms: Terms, options: PostingSearchOptions) -> Best:
    """NumPy fallback of `best_rows`: accumulate all products, one term at a time."""
    sums, touched = np.zeros(lists.row_count), np.zeros(lists.row_count, np.bool_)
    for start, stop, worth in zip(terms.starts, terms.stops, terms.worth, strict=True):
        rows = lists.rows[start:stop]
        sums[rows] += _shares_numpy(lists, terms, start, stop) * worth
        touched[rows] = True
    if len(options.keep):
        touched &= options.keep.view(np.bool_)
    rows = np.flatnonzero(touched).astype(np.int32)
    scores = sums[rows].astype(np.float32)
    inside = (scores > options.floor) & (scores <= options.ceiling)
    rows, scores = rows[inside], scores[inside]
    if len(rows) > options.k:
        near = scores >= np.partition(scores, -options.k)[-options.k]
        rows, scores = rows[near], scores[near]
    order = np.lexsort((rows, -scores))[: options.k]
    return scores[order], rows[order]


def _shares_numpy(lists: PostingLists, terms: Terms, start: int, stop: int) -> Floats64 | Floats32:
    """Return each posting's score contribution per unit of its term's weight."""
    if not len(lists.lengths):
        return lists.weights[start:stop]
    counts = lists.counts[start:stop].astype(np.float64)
    lengths = lists.lengths[lists.rows[start:stop]].astype(np.float64)
    return np.asarray(terms.gain * counts / (counts + (terms.base + terms.slope * lengths)))


@part
def _seek(rows: Ints32, begin: int, end: int, row: int) -> int:
    """Gallop to the first position in [begin, end) whose row is >= `row`; return `end` if there is none."""
    step = 1
    low = begin
    while low + step < end and rows[low + step] < row:
        low += step
        step *= 2
    high = min(low + step, end)
    while low < high:
        middle = (low + high) >> 1
        if rows[middle] < row:
            low = middle + 1
        else:
            high = middle
    return low


@part
def _window_end(lists: PostingLists, terms: Terms, term: int, begin: int, window: int) -> int:
    """Return the end of a term's postings in the `WINDOW` rows from row `window` on. They start at position `begin`."""
    if terms.dense[term] >= 0:
        return int(terms.starts[term] + lists.splits[terms.dense[term], window // WINDOW + 1])
    return _seek(lists.rows, begin, terms.stops[term], window + WINDOW)


@part
def _exact(lists: PostingLists, terms: Terms, begins: Ints64, ends: Ints64, row: int) -> float:
    """Return the exact score of a row. Call in ascending row order within a window, as it advances `begins`."""
    total, is_text = 0.0, len(lists.lengths) > 0
    length_part = terms.base + terms.slope * np.float64(lists.lengths[row]) if is_text else 0.0
    for term in range(len(begins)):
        if terms.dense[term] >= 0 and lists.codes[terms.dense[term], row] == 0:
            continue
        at = begins[term] = _seek(lists.rows, begins[term], ends[term], row)
        if at < ends[term] and lists.rows[at] == row:
            if is_text:
                count = np.float64(lists.counts[at])
                total += terms.gain * count / (count + length_part) * terms.worth[term]
            else:
                total += lists.weights[at] * terms.worth[term]
    return np.float32(total)  # type: ignore[return-value]


@part
def _bound_window(lists: PostingLists, terms: Terms, begins: Ints64, ends: Ints64, bounds: Floats64) -> None:
    """Compute each term's maximum contribution over its postings [begins, ends)."""
    for term in range(len(begins)):
        if terms.dense[term] >= 0:
            bounds[term] = CODE_MAX * terms.steps[term] * terms.ratio
            continue
        largest = np.float32(0)
        if begins[term] < ends[term]:
            first = terms.blocks[term] + (begins[term] - terms.starts[term]) // BLOCK
            last = terms.blocks[term] + (ends[term] - 1 - terms.starts[term]) // BLOCK
            for block in range(first, last + 1):
                largest = max(largest, lists.block_maxima[block])
        bounds[term] = largest * terms.weights[term] * terms.ratio


@part
def _sort_by_bound(order: Ints64, bounds: Floats64) -> None:
    """Sort the term numbers in `order` by their ascending score `bounds`.

    A short array gets an insertion sort, since the order barely changes from one window of rows to the next.
    """
    if len(order) > SORTED_BY_HAND_MAX:
        order[:] = np.argsort(bounds)
        return
    for last in range(1, len(order)):
        term, position = order[last], last
        while position > 0 and bounds[order[position - 1]] > bounds[term]:
            order[position] = order[position - 1]
            position -= 1
        order[position] = term


class Scratch(NamedTuple):
    """The working memory of the MaxScore kernel, which scores one window of `WINDOW` rows at a time.

    For each term, it has the postings [begins, ends) in the window, the score bound there, and whether the term is
    non-essential (`is_weak`). `order` sorts the terms by bound. `sums` has one score accumulator per row of the window,
    and is 0 between windows. `noted` has the rows that postings have touched, and `found` the candidates, both as
    offsets in the window. `retained_scores` and `retained_rows` are the top-k heap.
    """

    begins: Ints64
    ends: Ints64
    bounds: Floats64
    order: Ints64
    is_weak: Uints8
    sums: Floats32
    noted: Ints32
    found: Ints32
    retained_scores: Floats32
    retained_rows: Ints32


@part
def _add_up(lists: PostingLists, span: tuple[int, int], weight: float, window: int, sums: Floats32) -> None:
    """Add the postings in `span` to the accumulators of their rows."""
    factor = np.float32(weight)
    rows, weights = lists.rows[span[0] : span[1]], lists.weights[span[0] : span[1]]
    for at in range(len(rows)):
        sums[np.uint32(rows[at] - window)] += factor * weights[at]


@part
def _add_and_track(
    lists: PostingLists, span: tuple[int, int], weight: float, window: int, scratch: Scratch, count: int
) -> int:
    """Add the postings in `span` to their rows' accumulators, and record the rows that are touched for the first time.

    Their offsets are appended after the first `count` entries of `scratch.noted`. Returns the new count.
    """
    factor, sums, noted = np.float32(weight), scratch.sums, scratch.noted
    for at in range(span[0], span[1]):
        position = lists.rows[at] - window
        noted[count] = position
        count += sums[position] == 0
        sums[position] += factor * lists.weights[at] + TINY
    return count


@part
def _add_codes(codes: Uints8, step: float, sums: Floats32) -> None:
    """Add `step` times each row's one-byte weight in `codes` to that row's score in `sums`."""
    factor = np.float32(step)
    for position in range(len(codes)):
        sums[position] += factor * np.float32(codes[position])


@part
def _add_four_codes(lists: PostingLists, window: int, dense: Ints64, steps: Floats64, sums: Floats32) -> None:
    """Add the one-byte weights of four terms to a window's `sums`, in half the time of four `_add_codes` calls."""
    end = min(window + WINDOW, lists.row_count)
    first, second = lists.codes[dense[0], window:end], lists.codes[dense[1], window:end]
    third, fourth = lists.codes[dense[2], window:end], lists.codes[dense[3], window:end]
    step1, step2, step3, step4 = np.float32(steps[0]), np.float32(steps[1]), np.float32(steps[2]), np.float32(steps[3])
    for position in range(len(first)):
        sums[position] += (step1 * np.float32(first[position]) + step2 * np.float32(second[position])) + (
            step3 * np.float32(third[position]) + step4 * np.float32(fourth[position])
        )


@part
def _positions_above(sums: Floats32, threshold: float, found: Ints32) -> int:
    """Fill `found` with the ascending offsets whose sum exceeds both the threshold and 0; return their count."""
    count = 0
    limit = np.float32(max(threshold, 0.0))
    for start in range(0, len(sums), CHUNK):
        largest = np.float32(0)
        for position in range(start, start + CHUNK):
            largest = max(largest, sums[position])
        if largest > limit:
            for position in range(start, start + CHUNK):
                found[count] = position
                count += sums[position] > limit
    return count


@part
def _only_passing(found: Ints32, count: int, keep: Uints8, window: int) -> int:
    retained = 0
    for at in range(count):
        found[retained] = found[at]
        retained += keep[window + found[at]]
    return retained


@part
def _only_above(found: Ints32, count: int, sums: Floats32, limit: float) -> int:
    retained = 0
    for at in range(count):
        found[retained] = found[at]
        retained += sums[found[at]] > limit
    return retained


@part
def _look_up(
    lists: PostingLists, span: tuple[int, int], weight: float, window: int, found: Ints32, sums: Floats32
) -> None:
    """Add a term's postings in `span` to the accumulators of only the candidates, whose window offsets are `found`."""
    factor = np.float32(weight)
    for position in found:
        at = _seek(lists.rows, span[0], span[1], window + position)
        if at < span[1] and lists.rows[at] == window + position:
            sums[position] += factor * lists.weights[at]


@part
def _look_up_codes(codes: Uints8, step: float, found: Ints32, sums: Floats32) -> None:
    """Add `step` times the one-byte weights in `codes` to `sums`, but only at the candidates' offsets `found`."""
    factor = np.float32(step)
    for position in found:
        sums[position] += factor * np.float32(codes[position])


@part
def _mark_weak(order: Ints64, least: float, scratch: Scratch) -> int:
    """Mark the terms whose bounds together cannot beat the score `least` as non-essential, and return their count.

    `order` sorts the terms by ascending bound. The first of the marked terms, whose bounds sum to less than
    `LIGHT_SHARE` * `least`, get the mark `LIGHT`.
    """
    total, count = 0.0, 0
    scratch.is_weak[:] = 0
    for term in order:
        total += scratch.bounds[term]
        if total * (1 + 1e-12) > least:
            break
        scratch.is_weak[term] = LIGHT if total < LIGHT_SHARE * least else 1
        count += 1
    return count


@part
def _are_few(terms: Terms, scratch: Scratch) -> bool:
    """Return whether the essential terms have few postings in the current window of rows.

    Recording the rows that those postings touch is then faster than scanning all score accumulators for them.
    """
    total = 0
    for term in range(len(terms.starts)):
        if not scratch.is_weak[term]:
            total += scratch.ends[term] - scratch.begins[term] if terms.dense[term] < 0 else WINDOW
    return total <= FEW


@part
def _add_essential_and_track(lists: PostingLists, terms: Terms, window: int, scratch: Scratch) -> int:
    count = 0
    for term in range(len(terms.starts)):
        if not scratch.is_weak[term]:
            span = (scratch.begins[term], scratch.ends[term])
            count = _add_and_track(lists, span, terms.weights[term], window, scratch, count)
    return count


@part
def _add_essential(lists: PostingLists, terms: Terms, window: int, scratch: Scratch) -> None:
    """Add the scores of MaxScore's essential terms to the accumulators of one window of rows.

    A term with a one-byte code for every row counts as essential unless it is marked `LIGHT`. Adding its codes costs
    less than checking the candidates that they rule out.
    """
    sums, count = scratch.sums, 0
    dense, steps = np.empty(4, np.int64), np.empty(4, np.float64)
    for term in range(len(terms.starts)):
        if scratch.is_weak[term] == LIGHT:
            continue
        if terms.dense[term] >= 0:
            scratch.is_weak[term] = 0
            dense[count], steps[count] = terms.dense[term], terms.steps[term]
            count += 1
            if count == 4:
                _add_four_codes(lists, window, dense, steps, sums)
                count = 0
        elif not scratch.is_weak[term]:
            _add_up(lists, (scratch.begins[term], scratch.ends[term]), terms.weights[term], window, sums)
    for at in range(count):
        _add_codes(lists.codes[dense[at], window : window + WINDOW], steps[at], sums)


@part
def _add_weak(
    lists: PostingLists, terms: Terms, term: int, window: int, scratch: Scratch, candidate_count: int
) -> bool:
    """Add a non-essential term's scores to the candidates' sums, or to the sums of all rows if that is faster.

    Returns whether it added them to all rows.
    """
    span, candidates, sums = (scratch.begins[term], scratch.ends[term]), scratch.found[:candidate_count], scratch.sums
    if terms.dense[term] >= 0:
        codes = lists.codes[terms.dense[term], window : window + WINDOW]
        if candidate_count * GATHERED > len(codes):
            _add_codes(codes, terms.steps[term], sums)
            return True
        _look_up_codes(codes, terms.steps[term], candidates, sums)
        return False
    if span[1] - span[0] < SCATTERED * candidate_count:
        _add_up(lists, span, terms.weights[term], window, sums)
        return True
    _look_up(lists, span, terms.weights[term], window, candidates, sums)
    return False


@part
def _enter(lists: PostingLists, terms: Terms, window: int, scratch: Scratch) -> None:
    """Set each term's posting range in `scratch` to the next window of rows, which starts at row `window`."""
    for term in range(len(terms.starts)):
        begin = terms.starts[term] if window == 0 else scratch.ends[term]
        scratch.begins[term] = begin
        scratch.ends[term] = _window_end(lists, terms, term, begin, window)


@part
def _offer(
    lists: PostingLists, terms: Terms, scratch: Scratch, count: int, row: int, limits: tuple[float, float]
) -> int:
    """Push a row onto the heap if limits[0] < score <= limits[1], and return the heap's new size.

    Rows arrive in ascending order and the lower row wins a tie, so a row that only equals the k-th best is no hit.
    """
    score = _exact(lists, terms, scratch.begins, scratch.ends, row)
    if score > limits[0] and score <= limits[1]:
        return push(scratch.retained_scores, scratch.retained_rows, count, score, row)
    return count


@part
def _max_score_window(
    lists: PostingLists, terms: Terms, options: PostingSearchOptions, window: int, scratch: Scratch, count: int
) -> int:
    """Run MaxScore on one window, for rows with a positive score. Return the heap's new size."""
    cutoff = max(options.floor, 0.0)
    if count == options.k:
        cutoff = max(cutoff, np.float64(scratch.retained_scores[0]))
    _bound_window(lists, terms, scratch.begins, scratch.ends, scratch.bounds)
    order = scratch.order
    _sort_by_bound(order, scratch.bounds)
    weak_count = _mark_weak(order, cutoff, scratch)
    if weak_count == len(order):
        return count
    is_tracked = _are_few(terms, scratch)
    noted_count = 0
    if is_tracked:
        noted_count = _add_essential_and_track(lists, terms, window, scratch)
        scratch.found[:noted_count] = scratch.noted[:noted_count]
    else:
        _add_essential(lists, terms, window, scratch)
    weak_bound = 0.0
    for term in order[:weak_count]:
        weak_bound += scratch.bounds[term] if scratch.is_weak[term] else 0.0
    margin = 1.0 + (len(order) + 8) * ROUNDING
    candidate_count = (
        noted_count if is_tracked else _positions_above(scratch.sums, cutoff / margin - weak_bound, scratch.found)
    )
    if len(options.keep):
        candidate_count = _only_passing(scratch.found, candidate_count, options.keep, window)
    for term in order[:weak_count][::-1]:
        if scratch.is_weak[term]:
            candidate_count = _only_above(scratch.found, candidate_count, scratch.sums, cutoff / margin - weak_bound)
            if candidate_count == 0:
                break
            is_tracked &= not _add_weak(lists, terms, term, window, scratch, candidate_count)
            weak_bound -= scratch.bounds[term]
    candidate_count = _only_above(scratch.found, candidate_count, scratch.sums, cutoff / margin)
    if noted_count:
        scratch.found[:candidate_count].sort()
    for position in scratch.found[:candidate_count]:
        if scratch.sums[position] * margin > cutoff:
            count = _offer(lists, terms, scratch, count, window + position, (cutoff, options.ceiling))
            if count == options.k:
                cutoff = max(cutoff, np.float64(scratch.retained_scores[0]))
    if is_tracked:
        for position in scratch.noted[:noted_count]:
            scratch.sums[position] = 0
    else:
        scratch.sums[:] = 0
    return count


@part
def _score_window_exhaustively(
    lists: PostingLists, terms: Terms, options: PostingSearchOptions, window: int, scratch: Scratch, count: int
) -> int:
    """Score every row of one window that matches any term, without pruning. Return the heap's new size."""
    cutoff = max(options.floor, np.float64(scratch.retained_scores[0])) if count == options.k else options.floor
    candidate_count = 0
    for term in range(len(terms.starts)):
        for at in range(scratch.begins[term], scratch.ends[term]):
            position = lists.rows[at] - window
            scratch.found[candidate_count] = position
            candidate_count += scratch.sums[position] == 0
            scratch.sums[position] = 1
    scratch.found[:candidate_count].sort()
    for position in scratch.found[:candidate_count]:
        scratch.sums[position] = 0
        if len(options.keep) == 0 or options.keep[window + position]:
            count = _offer(lists, terms, scratch, count, window + position, (cutoff, options.ceiling))
            if count == options.k:
                cutoff = max(cutoff, np.float64(scratch.retained_scores[0]))
    return count


@kernel(best_rows_numpy)
def best_rows(lists: PostingLists, terms: Terms, options: PostingSearchOptions) -> Best:
    """Return the top k rows. Rows with a score of 0 or less are considered only if fewer than k others match."""
    size = len(terms.starts)
    scratch = Scratch(
        np.empty(size, np.int64),
        np.empty(size, np.int64),
        np.empty(size, np.float64),
        np.arange(size),
        np.empty(size, np.uint8),
        np.zeros(WINDOW, np.float32),
        np.empty(WINDOW + 1, np.int32),
        np.empty(WINDOW + 1, np.int32),
        np.empty(options.k, np.float32),
        np.empty(options.k, np.int32),
    )
    count = 0
    if terms.prunes:
        for window in range(0, lists.row_count, WINDOW):
            _enter(lists, terms, window, scratch)
            count = _max_score_window(lists, terms, options, window, scratch, count)
    if not terms.prunes or (count < options.k and options.floor < 0):
        count = 0
        for window in range(0, lists.row_count, WINDOW):
            _enter(lists, terms, window, scratch)
            count = _score_window_exhaustively(lists, terms, options, window, scratch, count)
    return scratch.retained_scores[:count], scratch.retained_rows[:count]
