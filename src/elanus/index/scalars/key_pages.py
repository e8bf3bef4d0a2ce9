"""Reads sorted keys and their posting lists from a file that may be only partly cached.

A binary search of the keys would touch absent blocks. So the file also has *fences*, the first key of each page of
`PAGE_KEYS`. A predicate selects pages by the fences, is evaluated on just those pages' keys, and then names the
postings of the keys that match.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.expr.binding.bound_tree import Between, Compare, Contains, InSet, Like
from elanus.expr.operators.arrays import sorted_span, take_values
from elanus.expr.operators.like import LikeShape
from elanus.index.scalars.contract import KeyOrdinals
from elanus.index.scalars.dictionary import count_preceding, with_prefix
from elanus.index.scalars.file import MappedFile, value_arrays
from elanus.index.scalars.postings import Postings
from elanus.model.columns import Mask, Values

PAGE_KEYS: Final = 512
"""The number of keys in a page, which is the unit in which keys are read from a partly cached file."""
WHOLE_PAGES_MAX: Final = 4
"""The most pages of sorted values that an index may have for its first lookup to read them all.

Later lookups then have no pages to choose or read.
"""

type KeyPredicate = Compare | Between | InSet | Like | Contains


def build_fences(name: str, keys: Values) -> dict[str, npt.NDArray[Any]]:
    """Return the named arrays that let a lookup read only some pages of an index's sorted values, `keys`.

    They hold the first value of each page and, for strings, each page's byte offset. The result is empty if all values
    fit on one page.
    """
    arrays = value_arrays(f"{name}_fences", take_values(keys, np.arange(0, len(keys), PAGE_KEYS)))
    if not isinstance(keys, np.ndarray):
        offsets = value_arrays(name, keys)[f"{name}_offsets"]
        arrays[f"{name}_pages"] = np.append(offsets[:-1:PAGE_KEYS], offsets[-1])
    return arrays if len(keys) > PAGE_KEYS else {}


class KeyPages:
    """Reads a scalar index's sorted distinct values (keys) and their posting lists, only the pages that are needed.

    The keys are the positions `span` of the file's array `name`. The posting lists are in the arrays `{prefix}starts`
    and `{prefix}rows`. `is_partition` means that every row has exactly one key.
    """

    def __init__(self, file: MappedFile, name: str, prefix: str, span: range, *, is_partition: bool = False) -> None:
        self._file = file
        self._name = name
        self._starts_name = f"{prefix}starts"
        self._rows_name = f"{prefix}rows"
        self._span = span
        self._is_partition = is_partition
        self._first_page = span.start // PAGE_KEYS
        self._was_read = np.zeros(max(1, -(-span.stop // PAGE_KEYS) - self._first_page), np.bool_)
        self._has_fences = file.has(f"{name}_fences") or file.has(f"{name}_pages")
        self._all: tuple[Values, Postings] | None = None
        self._is_verified = False
        """Whether the checksums of all keys and posting lists are verified, so that reads need no more checks."""

    def read(self, leaf: KeyPredicate | None = None) -> tuple[Values, Postings]:
        """Return sorted keys and their posting lists: at least all keys that satisfy `leaf`, or all if it is None."""
        if self._all is not None and self._is_verified:
            return self._all
        if self._file.is_cached:
            return self._verify_all()
        if self._all is not None:
            return self._all
        is_small = len(self._was_read) <= WHOLE_PAGES_MAX
        if leaf is None or is_small or not self._has_fences or self._was_read.all():
            self._all = self._read_runs([self._span])
            return self._all
        is_selected = _select_pages(self._fences, leaf)
        edges = np.flatnonzero(np.diff(is_selected, prepend=False, append=False)) + self._first_page
        bounds = (edges * PAGE_KEYS).clip(self._span.start, self._span.stop).reshape(-1, 2).tolist()
        selected = self._read_runs([range(start, stop) for start, stop in bounds] or [self._span[:0]])
        self._was_read |= is_selected
        return selected

    @cached_property
    def _fences(self) -> Values:
        """The smallest indexed value on each page except the first. Lookups choose pages by these values."""
        file = self._file
        name = self._name
        if not file.has(name):
            file.verify(file.locate(f"{name}_{part}") for part in ("fences_offsets", "fences_bytes", "pages"))
        return file.values(f"{name}_fences")[self._first_page + 1 : self._first_page + len(self._was_read)]

    def read_rows(self) -> npt.NDArray[Any]:
        """Return the row numbers in all posting lists, concatenated. The indexed values themselves are not read."""
        file = self._file
        ends = (self._span.start, self._span.stop)
        file.verify(file.locate(self._starts_name, end, end + 1) for end in ends)
        return file.read(self._rows_name, *file.view(self._starts_name)[list(ends)].tolist())

    def _verify_all(self) -> tuple[Values, Postings]:
        file = self._file
        span = self._span
        keys, _ = self._read_runs([span])
        self.read_rows()
        starts = file.view(self._starts_name)[span.start : span.stop + 1]
        whole = self._all = (
            keys,
            Postings(starts, file.view(self._rows_name), file.trailer.row_count, self._is_partition),
        )
        self._is_verified = True
        return whole

    def _read_runs(self, runs: list[range]) -> tuple[Values, Postings]:
        """Return the indexed values at the positions in `runs`, concatenated, and their posting lists.

        The values' checksums are verified now, and those of a posting list when it is read.
        """
        file = self._file
        name = self._name
        ranges = [file.locate(self._starts_name, run.start, run.stop + 1) for run in runs]
        keys: Values
        if file.has(name):
            file.verify(ranges + [file.locate(name, run.start, run.stop) for run in runs])
            numbers = [file.view(name)[run.start : run.stop] for run in runs]
            keys = numbers[0] if len(runs) == 1 else np.concatenate(numbers)
        else:
            ranges += [file.locate(f"{name}_offsets", run.start, run.stop + 1) for run in runs]
            file.verify(ranges + [file.locate(f"{name}_bytes", *self._bound_bytes(run)) for run in runs])
            strings = [file.view_strings(name, run.start, run.stop) for run in runs]
            keys = strings[0] if len(runs) == 1 else pa.concat_arrays(strings)
        starts = [file.view(self._starts_name)[run.start : run.stop + 1] for run in runs]
        return keys, _UnverifiedPostings(file, self._rows_name, starts)

    def _bound_bytes(self, run: range) -> list[int]:
        """Return the byte offsets [start, stop] to read in order to get the indexed strings at the positions `run`.

        The strings are stored in pages, and the offsets cover whole pages. Returns [] if the file has no pages.
        """
        if not self._has_fences:
            return []
        pages = self._file.read(f"{self._name}_pages")
        return [pages.item(run.start // PAGE_KEYS), pages.item(-(-run.stop // PAGE_KEYS))]


def _select_pages(fences: Values, leaf: KeyPredicate) -> Mask:
    """Return a mask of the pages of an index's sorted values that may hold a match for the predicate `leaf`.

    `fences[i]` is the first value on page i + 1.
    """
    is_selected = np.zeros(len(fences) + 1, np.bool_)
    first, last = 0, len(fences)
    match leaf:
        case InSet() | Contains():
            for probes in (leaf.values,) if isinstance(leaf, InSet) else leaf.sets:
                is_selected[count_preceding(fences, probes)] = True
            return is_selected
        case Compare(_, symbol, value):
            first, last = sorted_span(fences, symbol, value)
        case Between():
            first, last = sorted_span(fences, ">=", leaf.lower)[0], sorted_span(fences, "<=", leaf.upper)[1]
        case Like() if leaf.pattern.shape in (LikeShape.EQUAL, LikeShape.PREFIX):
            prefixed = with_prefix(fences, leaf.pattern.text)
            first, last = prefixed.start, prefixed.stop
    is_selected[first : last + 1] = True
    return is_selected


class _UnverifiedPostings(Postings):
    """Posting lists in an index file, whose checksums are verified only when a list is read.

    The lists come in `runs` of adjacent lists. Each run is an array of offsets: the start of each list, and then the
    end of the last one.
    """

    def __init__(self, file: MappedFile, name: str, runs: list[npt.NDArray[Any]]) -> None:
        self._file = file
        self._name = name
        starts = runs[0]
        self._firsts = starts[:-1]
        if len(runs) > 1:
            self._firsts = np.concatenate([run[:-1] for run in runs])
            starts = np.concatenate([[0], *map(np.diff, runs)]).cumsum()
        super().__init__(starts, file.view(name), file.trailer.row_count, is_partition=False)

    def rows(self, ordinals: KeyOrdinals) -> npt.NDArray[Any]:
        if len(ordinals) == 1:
            first = self._firsts.item(ordinals[0])
            return self._file.read(self._name, first, first + self.count(ordinals))
        if isinstance(ordinals, range):
            ordinals = np.arange(ordinals.start, ordinals.stop)
        firsts = self._firsts[ordinals].astype(np.int64)
        sizes = self._starts[ordinals + 1].astype(np.int64) - self._starts[ordinals]
        self._file.verify_slices(self._name, firsts, firsts + sizes)
        return np.asarray(self._rows[np.arange(sizes.sum()) + repeat_in_chunks(firsts + sizes - sizes.cumsum(), sizes)])
