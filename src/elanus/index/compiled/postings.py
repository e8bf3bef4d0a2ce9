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
"""The number of row scores that are tested together when looking for those above a threshold.

If the largest of them is not above it, all are skipped.
"""
SCATTERED: Final = 12
"""The break-even point between two ways to add a term's scores to the candidate rows, in postings per candidate.

With fewer postings, the term's whole posting list is read. With more, each candidate is looked up in the list. Both
counts refer to the range of `WINDOW` rows that is being scored.
"""
GATHERED: Final = 64
"""The break-even point between two ways to add a frequent term's scores to the candidates, in rows per candidate.

Such a term has an array with a one-byte weight for every row. If more than 1 row in 64 is a candidate, the array is
read in sequence, which the CPU prefetches. Otherwise only the candidates' bytes are read, each a likely cache miss.
"""
FEW: Final = 2048
"""The most postings for which a sparse search keeps a list of the rows whose scores it has added to.

With more, it finds those rows by scanning all scores. The count is per range of `WINDOW` rows, and leaves out the terms
that cannot put a row into the top k by themselves.
"""
LIGHT: Final = 2
"""The mark, in `Scratch.is_weak`, of a query term that can add only very little to a row's score.

Such a *light* term is scored only after the candidate rows are chosen. Without the mark, a frequent term that stores a
weight for every row is scored for all rows before that, even if MaxScore could skip it.
"""
LIGHT_SHARE: Final = 0.25
"""The most that the query terms marked `LIGHT` may together add to a score, as a share of the k-th best score.

These weakest terms are scored only after the other terms have chosen the candidate rows.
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
    """The inverted index of a sparse vector column with `row_count` rows, as flat arrays.

    - `rows`, `weights`: all posting lists, concatenated.
    - `block_maxima`: the largest weight in each block of `BLOCK` postings.
    - `codes`: a matrix with a line for each frequent term, which has a one-byte weight for every row.
    - `splits`: a matrix with a line for each frequent term, which has the position in its posting list of every
      `WINDOW`-th row, and then the list's end.
    - `counts`, `lengths`: for BM25, each posting's term frequency and each row's token count; otherwise empty.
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
    """The terms of a sparse query. Each array has one value per term, in query order.

    - `starts`, `stops`: the term's slice of the postings in `PostingLists`.
    - `blocks`: where its values start in `PostingLists.block_maxima`.
    - `dense`: its row in `PostingLists.codes`, or -1 if it has none.
    - `steps`: the score that one unit of those codes stands for.
    - `worth`: its weight in exact scores: the query weight, or the IDF weight for BM25.
    - `weights`: the same, except that for BM25 it is scaled so that products with stored weights are upper bounds.

    `gain`, `base` and `slope` are BM25's coefficients (`bm25.Saturation`). `ratio` scales the terms' upper bounds;
    below 1, some top rows may be missed.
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
    """Return the scores of the postings [start, stop) before they are multiplied by the query term's weight.

    These are the stored weights, or for BM25 the saturated term frequencies.
    """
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
    """Return the position of a term's first posting at or after the row `window + WINDOW`, or the end of its list.

    `begin` is the position of its first posting at or after the row `window`.
    """
    if terms.dense[term] >= 0:
        return int(terms.starts[term] + lists.splits[terms.dense[term], window // WINDOW + 1])
    return _seek(lists.rows, begin, terms.stops[term], window + WINDOW)


@part
def _exact(lists: PostingLists, terms: Terms, begins: Ints64, ends: Ints64, row: int) -> float:
    """Return a row's exact score, by looking it up in each term's postings [begins, ends).

    The call advances `begins`, so rows must be scored in ascending order.
    """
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
    """The working memory of a sparse top-k search (MaxScore), which scores a window of `WINDOW` rows at a time.

    - `begins`, `ends`: each term's postings in the window.
    - `bounds`: the most that each term can add to a score there. `order` sorts the terms by it.
    - `is_weak`: non-zero for the terms that together cannot put a row into the top k.
    - `sums`: the score so far of each row in the window. All are 0 between windows.
    - `noted`, `found`: the rows that have a score, and the candidates, both as offsets in the window.
    - `retained_scores`, `retained_rows`: the top-k heap.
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
    """Add `weight` times each posting's weight to its row's score, for the postings in `span` (start, stop).

    `sums[i]` is the score of the row `window + i`.
    """
    factor = np.float32(weight)
    rows, weights = lists.rows[span[0] : span[1]], lists.weights[span[0] : span[1]]
    for at in range(len(rows)):
        sums[np.uint32(rows[at] - window)] += factor * weights[at]


@part
def _add_and_track(
    lists: PostingLists, span: tuple[int, int], weight: float, window: int, scratch: Scratch, count: int
) -> int:
    """Add `weight` times each posting's weight to its row's score, and list the rows that had no score before.

    `span` is the (start, stop) of the postings. A row is listed as its offset from the row `window`, after the first
    `count` entries of `scratch.noted`. Returns the list's new length.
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
    """Write the indexes of the `sums` that exceed both `threshold` and 0 to `found`, ascending. Return their count."""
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
    """Add one term's contribution to the scores of the candidate rows, by searching its postings for each of them.

    `span` is the (start, stop) of the postings. `found` has the candidates as offsets from the row `window`, which are
    also their indexes in `sums`.
    """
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
    """Mark the weakest query terms, which together cannot give a row a score above `least`. Return their count.

    MaxScore calls these terms non-essential. `order` sorts the terms by the most that they can add to a score,
    ascending. The mark in `scratch.is_weak` is `LIGHT` while the running total is below `LIGHT_SHARE` * `least`, and 1
    after that.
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
    """Return whether the terms not marked in `scratch.is_weak` have at most `FEW` postings in the current rows.

    Listing the rows of those postings is then faster than finding them by a scan of all scores.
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
    """Add the scores of the query's strongest terms to `scratch.sums`, for the `WINDOW` rows from row `window` on.

    These are the terms that are not marked in `scratch.is_weak`. A marked term is added too if it stores a one-byte
    weight for every row, unless its mark is `LIGHT`. Adding its weights costs less than checking the candidates that
    they rule out.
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
    """Add the scores of one query term to `scratch.sums`, at least for the remaining candidate rows.

    It adds them for all rows in the current range if that is faster, and returns whether it did so.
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
    """Set `scratch.begins` and `scratch.ends` to each term's postings in the `WINDOW` rows from row `window` on.

    Calls must go through the rows in order, starting at 0.
    """
    for term in range(len(terms.starts)):
        begin = terms.starts[term] if window == 0 else scratch.ends[term]
        scratch.begins[term] = begin
        scratch.ends[term] = _window_end(lists, terms, term, begin, window)


@part
def _offer(
    lists: PostingLists, terms: Terms, scratch: Scratch, count: int, row: int, limits: tuple[float, float]
) -> int:
    """Score `row` exactly, and push it onto the top-k heap if limits[0] < score <= limits[1].

    `count` is the heap's size, and the new size is returned. A row that only ties with the k-th best is no hit, since
    rows arrive in ascending order and the lower row wins a tie.
    """
    score = _exact(lists, terms, scratch.begins, scratch.ends, row)
    if score > limits[0] and score <= limits[1]:
        return push(scratch.retained_scores, scratch.retained_rows, count, score, row)
    return count


@part
def _max_score_window(
    lists: PostingLists, terms: Terms, options: PostingSearchOptions, window: int, scratch: Scratch, count: int
) -> int:
    """Update the top-k heap with the `WINDOW` rows from row `window` on, skipping rows that cannot win (MaxScore).

    Only rows with a positive score are considered. `count` is the heap's size, and the new size is returned.
    """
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
    """Update the top-k heap by scoring every row that has a query term, among the `WINDOW` rows from `window` on.

    `count` is the heap's size, and the new size is returned.
    """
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
