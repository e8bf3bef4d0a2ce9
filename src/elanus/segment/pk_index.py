"""Primary key lookup by vectorized binary search.

A sealed segment is sorted by key, so its key column is its own index (`formats.key_index`). A growing segment keeps
sorted runs and merges runs of similar size (the logarithmic method of Bentley and Saxe, 1980): each key takes part in
O(log n) merges, and a lookup does a binary search in each of O(log n) runs. Short runs are always merged, because
sorting so few keys costs less than searching an extra run.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.base.sorted_search import bisect_strings, search_sorted, view_strings
from elanus.model.columns import STRING, FewStrings, Rows, Values, copy_strings

_SHORT_ROWS: Final = 256
_BISECTED_KEYS: Final = 24
_FEW_KEYS: Final = 16
"""Up to this many new keys go to a dictionary, which costs less than merging them into a run."""
_NOTHING: Final = (np.empty(0, np.int64), np.empty(0, np.int64))
_FIRST: Final = np.frombuffer(bytes(8), np.int64)
"""The read-only array [0]."""


Key = int | str


class KeyBound(NamedTuple):
    """The start of a range of keys."""

    key: Key
    is_inclusive: bool


def concatenate_values(first: Values, second: Values) -> Values:
    """Concatenate two NumPy arrays or two Arrow arrays."""
    if isinstance(first, np.ndarray):
        return np.concatenate([first, second])
    return pa.concat_arrays([first, second])


def take_values(values: Values, rows: Rows) -> Values:
    return values[rows] if isinstance(values, np.ndarray) else values.take(pa.array(rows))


def sort_order(keys: Values) -> Rows:
    """Return the stable ascending sort order of the keys. Strings compare by bytes."""
    if isinstance(keys, np.ndarray):
        return np.argsort(keys, kind="stable")
    if len(keys) > _SHORT_ROWS and pc.all(pc.less_equal(keys[:-1], keys[1:])).as_py():
        return np.arange(len(keys))  # already sorted: one pass is cheaper than a sort
    return np.asarray(pc.array_sort_indices(keys)).astype(np.int64)


def has_duplicates(sorted_keys: Values) -> bool:
    """Return whether a sorted key column contains a key twice."""
    if len(sorted_keys) < 2:
        return False
    if isinstance(sorted_keys, np.ndarray):
        return bool((sorted_keys[1:] == sorted_keys[:-1]).any())
    return bool(pc.any(pc.equal(sorted_keys[1:], sorted_keys[:-1])).as_py())


def find_rows(sorted_keys: Values, probes: Values, *, is_distinct: bool = False) -> tuple[Rows, Rows]:
    """Return all pairs (index in `probes`, index in `sorted_keys`) with equal keys, as two int64 arrays."""
    if isinstance(sorted_keys, np.ndarray) and len(probes) == 1:  # One binary search is enough for a unique key.
        rows, key = sorted_keys.searchsorted(probes), probes.item()
        following = sorted_keys[rows.item() : rows.item() + 2].tolist()
        if (count := following.count(key)) < 2:
            return (_FIRST, rows) if count else _NOTHING
    if isinstance(sorted_keys, np.ndarray) and len(sorted_keys) and len(probes) > _SHORT_ROWS:
        inside = np.flatnonzero((probes >= sorted_keys[0]) & (probes <= sorted_keys[-1]))
        if 2 * len(inside) < len(probes):
            probe_rows, rows = find_rows(sorted_keys, probes[inside])
            return inside[probe_rows], rows
    if isinstance(sorted_keys, np.ndarray):
        left = sorted_keys.searchsorted(probes)
        right = sorted_keys.searchsorted(probes, "right")
    elif 0 < len(probes) <= _BISECTED_KEYS and len(sorted_keys):
        return _bisect_each(sorted_keys, probes)
    else:
        left = search_sorted(sorted_keys, probes)
        if is_distinct and len(sorted_keys) and len(probes):  # Comparing costs less than a second search.
            candidates = sorted_keys.take(np.minimum(left, len(sorted_keys) - 1))
            (probe_rows,) = pc.equal(candidates, probes).to_numpy(zero_copy_only=False).nonzero()
            return probe_rows, left[probe_rows]
        right = search_sorted(sorted_keys, probes, "right")
    return pairs_between(left, right)


def _bisect_each(keys: pa.Array, probes: pa.Array) -> tuple[Rows, Rows]:
    """Return the pairs for so few strings that Arrow's kernel would take longer to start."""
    (offsets, text), count, pairs = view_strings(keys), len(keys), []
    for number, needle in enumerate(copy_strings(*view_strings(probes), range(len(probes)))):
        start, _ = bisect_strings(offsets, text, needle, 0, count)
        while start < count and text[offsets[start] : offsets[start + 1]].tobytes() == needle:
            pairs.append((number, start))
            start += 1
    if not pairs:
        return _NOTHING
    probe_rows, rows = np.array(pairs, np.int64).T.copy()
    return probe_rows, rows


def pairs_between(left: Rows, right: Rows) -> tuple[Rows, Rows]:
    """Return all pairs (i, position) with left[i] <= position < right[i]."""
    if len(left) == 1:
        start, stop = left.item(), right.item()
        return _NOTHING if start == stop else (np.zeros(stop - start, np.int64), np.arange(start, stop))
    counts = right - left
    most = int(np.maximum.reduce(counts, initial=0))
    if most == 0:
        return _NOTHING
    if most == 1:
        probe_rows = counts.nonzero()[0]
        return probe_rows, left[probe_rows]
    total = int(counts.sum())
    probe_rows = repeat_in_chunks(np.arange(len(counts)), counts)
    within = np.arange(total) - repeat_in_chunks(np.cumsum(counts) - counts, counts)
    return probe_rows, within + repeat_in_chunks(left, counts)


def next_ranges(runs: Sequence[Values], start: KeyBound | None, count: int) -> tuple[list[slice], Key | None]:
    """Return the positions in each sorted run of the smallest keys from `start` on, and the largest of those keys.

    The ranges hold at least `count` positions in all and never split equal keys. The key is None if they reach the end
    of every run."""
    firsts = [0 if start is None else _position(run, start.key, after_equal=not start.is_inclusive) for run in runs]
    ends = [
        _key_at(run, first + count - 1) for run, first in zip(runs, firsts, strict=True) if first + count < len(run)
    ]
    last = min(ends, default=None)
    stops = [len(run) if last is None else _position(run, last, after_equal=True) for run in runs]
    return [slice(first, stop) for first, stop in zip(firsts, stops, strict=True)], last


def _key_at(keys: Values, position: int) -> Key:
    key: Key = int(keys[position]) if isinstance(keys, np.ndarray) else keys[position].as_py()
    return key


def _position(sorted_keys: Values, key: Key, *, after_equal: bool) -> int:
    bisect = bisect_right if after_equal else bisect_left
    return bisect(range(len(sorted_keys)), key, key=partial(_key_at, sorted_keys))


type _Run = tuple[Values, Rows]
"""Sorted keys, and the row of each."""


class KeyRuns:
    """Primary key index of a growing segment: sorted runs, and a dictionary of the latest keys of small writes.

    One thread adds keys while others may look them up, so runs and dictionary are replaced in one assignment.
    """

    def __init__(self) -> None:
        self._state: tuple[Sequence[_Run], dict[Key, tuple[int, ...]]] = ((), {})
        self._recent_count = 0

    def add(self, keys: Values | FewStrings, first_row: int) -> None:
        """Index `keys` as rows first_row, first_row + 1, ..."""
        runs, recent = self._state
        if len(keys) > _FEW_KEYS:
            keys = keys.values if isinstance(keys, FewStrings) else keys
            order = sort_order(keys)
            self._state = _merge_last_run([*runs, (take_values(keys, order), order + first_row)]), recent
            return
        listed = list(map(bytes.decode, keys.items)) if isinstance(keys, FewStrings) else keys.tolist()
        for row, key in enumerate(listed, first_row):
            recent[key] = (*recent.get(key, ()), row)
        self._recent_count += len(listed)
        if self._recent_count >= _SHORT_ROWS:
            self._state, self._recent_count = (_merge_last_run([*runs, _run_of(recent)]), {}), 0

    def find(self, probes: Values) -> tuple[Rows, Rows]:
        """Return all pairs (index in `probes`, row) with equal keys."""
        runs, recent = self._state
        pairs = []
        if recent and len(probes) > _SHORT_ROWS:
            runs = (*runs, _run_of(recent))
        elif recent and (found := [(at, row) for at, key in enumerate(probes.tolist()) for row in recent.get(key, ())]):
            table = np.array(found)
            pairs.append((table[:, 0], table[:, 1]))
        for keys, rows in runs:
            probe_rows, positions = find_rows(keys, probes)
            if len(positions):
                pairs.append((probe_rows, rows[positions]))
        if len(pairs) < 2:
            return pairs[0] if pairs else _NOTHING
        return np.concatenate([pair[0] for pair in pairs]), np.concatenate([pair[1] for pair in pairs])

    def rows_by_key(self, start: KeyBound | None, count: int) -> tuple[Rows, Key | None]:
        """See `SegmentReader.rows_by_key`."""
        runs, recent = self._state
        runs = (*runs, _run_of(recent)) if recent else runs
        ranges, last = next_ranges([keys for keys, _ in runs], start, count)
        return np.concatenate([_NOTHING[1], *(rows[part] for (_, rows), part in zip(runs, ranges, strict=True))]), last


def _merge_last_run(runs: list[_Run]) -> Sequence[_Run]:
    """Merge the last run into those before it while they are of similar size."""
    while len(runs) > 1 and len(runs[-2][1]) < max(2 * len(runs[-1][1]), _SHORT_ROWS):
        (old_keys, old_rows), (new_keys, new_rows) = runs[-2:]
        merged = concatenate_values(old_keys, new_keys)
        order = sort_order(merged)
        runs[-2:] = [(take_values(merged, order), np.concatenate([old_rows, new_rows])[order])]
    return runs


def _run_of(recent: dict[Key, tuple[int, ...]]) -> _Run:
    """Return the sorted run of a dictionary that is not empty. Python orders strings like their UTF-8 bytes."""
    keys, rows = zip(*sorted((key, row) for key, rows in recent.copy().items() for row in rows), strict=True)
    return pa.array(keys, STRING) if isinstance(keys[0], str) else np.array(keys, np.int64), np.array(rows, np.int64)
