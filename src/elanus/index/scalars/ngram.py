"""The n-gram index: the fixed-length byte substrings of all distinct strings, and the strings that contain each.

A string that contains a pattern contains all of the pattern's grams, so the candidates are the intersection of their
posting lists (Zobel and Moffat, 1995); the shortest few lists are enough. Grams of two lengths are stored, the
definition's `min_gram` and `max_gram`, in bytes and capped at 8 so that a gram fits in an integer. A pattern is looked
up with the longest length that fits it. Milvus counts grams in characters, but the matching strings are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import pairwise
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.chunked_numpy import repeat_in_chunks
from elanus.expr.execution.index_lookup import Lookup
from elanus.expr.operators.arrays import take_values
from elanus.expr.operators.like import LikePattern, LikeShape
from elanus.index.scalars.base import MASK_COST
from elanus.index.scalars.contract import IndexedValues
from elanus.index.scalars.dictionary import distinct
from elanus.index.scalars.file import MappedFile, trailer_of, value_arrays, write_scalar_index
from elanus.index.scalars.inverted import KeyedIndex, keyed_arrays
from elanus.index.scalars.key_pages import KeyPredicate
from elanus.index.scalars.lookups import KeyLookups
from elanus.index.scalars.postings import Groups, concatenate_groups, group_rows_by_label
from elanus.model.columns import Rows

GRAM_BYTES_MAX: Final = 8
"""The longest indexed n-gram, in bytes, so that it fits a 64-bit integer."""
PASS_WINDOWS_MAX: Final = 1 << 25
"""The most n-grams that a build sorts in one pass. Each takes about 40 bytes of memory."""
SAMPLE_WINDOWS: Final = 1 << 16
"""The number of n-grams that are sampled to divide a large build into passes."""
NUMBERS_END: Final = (1 << 64) - 1
"""An integer greater than that of any n-gram, since UTF-8 never contains the byte 0xFF."""
LISTS_MAX: Final = 4
"""The most posting lists that a lookup intersects. More would rule out few additional candidates."""
_FIXED_COST: Final = 50_000.0
"""The fixed cost of one lookup in an n-gram index. Comparing two numbers costs 1."""
_TEXT_COST: Final = 40.0
"""The cost of reading one string and testing it against a LIKE pattern. Comparing two numbers costs 1."""


def gram_file(index_type: str, indexed: IndexedValues, lengths: Sequence[int]) -> Sequence[memoryview]:
    """Build an n-gram index file over these strings, with gram `lengths` in bytes."""
    dictionary = distinct(indexed.values)
    arrays = keyed_arrays(indexed, dictionary)
    gram_lengths = tuple(sorted({min(length, GRAM_BYTES_MAX) for length in lengths}))
    text = value_arrays("", dictionary.keys)
    for length in gram_lengths:
        arrays |= _gram_arrays(text["_bytes"], text["_offsets"], length)
    return write_scalar_index(
        arrays, msgspec.structs.replace(trailer_of(index_type, indexed), gram_lengths=gram_lengths), indexed
    )


def _gram_arrays(data: npt.NDArray[np.uint8], offsets: Rows, length: int) -> dict[str, npt.NDArray[Any]]:
    """Return the named arrays in which an index file stores each n-gram of `length` bytes and the strings with it."""
    grams = gram_lists(data, offsets, length)
    lists, texts = grams.narrowed()
    return {f"grams_{length}": grams.labels, f"gram_starts_{length}": lists, f"gram_texts_{length}": texts}


def gram_lists(data: npt.NDArray[np.uint8], offsets: Rows, length: int, windows_max: int = PASS_WINDOWS_MAX) -> Groups:
    """Return each n-gram, as an integer, with its posting list. String i is data[offsets[i]:offsets[i + 1]].

    Large inputs take several passes, each over one range of gram values, so that about `windows_max` grams are in
    memory at once.
    """
    counts = np.maximum(np.diff(offsets) - length + 1, 0)
    ends = np.cumsum(counts)
    total = int(ends[-1]) if len(ends) else 0
    cuts = np.searchsorted(ends, np.arange(windows_max, total, windows_max)).tolist()
    blocks = list(pairwise([0, *cuts, len(counts)]))
    if len(blocks) == 1:
        return _grams_of(data, offsets, length, blocks[0])
    sample = np.sort(_numbers(data, np.linspace(0, len(data) - length, SAMPLE_WINDOWS).astype(np.int64), length))
    bounds = np.unique(sample[np.arange(1, len(blocks)) * len(sample) // len(blocks)])
    parts = []
    for span in pairwise([0, *bounds[bounds > 0].tolist(), NUMBERS_END]):
        block_grams = [_grams_of(data, offsets, length, block, span) for block in blocks]
        labels = np.concatenate([repeat_in_chunks(grams.labels, np.diff(grams.starts)) for grams in block_grams])
        parts.append(group_rows_by_label(labels, np.concatenate([grams.rows for grams in block_grams])))
    return concatenate_groups(parts)


def _grams_of(
    data: npt.NDArray[np.uint8],
    offsets: Rows,
    length: int,
    block: tuple[int, int],
    span: tuple[int, int] = (0, NUMBERS_END),
) -> Groups:
    """Return the n-grams of `length` bytes in a range of strings, each with the strings that contain it.

    String i is `data[offsets[i]:offsets[i + 1]]`, for i in `range(*block)`. An n-gram is represented as an integer, and
    is included only if that is in `range(*span)`.
    """
    first, last = block
    counts = np.maximum(np.diff(offsets[first : last + 1]) - length + 1, 0)
    texts = repeat_in_chunks(np.arange(first, last), counts)
    # A string has one gram at each byte offset.
    starts = np.arange(len(texts)) + repeat_in_chunks(offsets[first:last] - np.cumsum(counts) + counts, counts)
    numbers = _numbers(data, starts, length)
    if span != (0, NUMBERS_END):
        chosen = np.flatnonzero((numbers >= np.uint64(span[0])) & (numbers < np.uint64(span[1])))
        numbers = numbers[chosen]
        texts = texts[chosen]
    return group_rows_by_label(numbers, texts)


def _numbers(data: npt.NDArray[np.uint8], starts: Rows, length: int) -> npt.NDArray[np.uint64]:
    """Return each data[start:start + length] as a big-endian integer."""
    numbers = np.zeros(len(starts), np.uint64)
    for position in range(length):
        numbers = (numbers << np.uint64(8)) | data[starts + position].astype(np.uint64)
    return numbers


@dataclass(frozen=True, slots=True)
class GramLookups(KeyLookups):
    """Evaluates filter predicates on an index of strings, and speeds up LIKE with the n-grams in `file`."""

    file: MappedFile

    def matching(self, pattern: LikePattern) -> Lookup:
        """Look up the rows that match a LIKE pattern.

        If the pattern is `%text%` or `%text` and long enough to have n-grams, only the strings that contain those
        n-grams are tested. Otherwise every distinct string is tested.
        """
        text = pattern.text.encode()
        length = max((size for size in self.file.trailer.gram_lengths if size <= len(text)), default=0)
        if not length or pattern.shape not in (LikeShape.INFIX, LikeShape.SUFFIX):
            return KeyLookups.matching(self, pattern)
        lists = GramLists(self.file, length, text)
        count = self.row_count
        rows = min(count, lists.count_max * max(1, count // max(1, len(self.keys))))

        def mask() -> npt.NDArray[np.bool_]:
            texts = lists.texts()
            return self.postings.mask(texts[pattern.matches(take_values(self.keys, texts))])

        cost = _FIXED_COST + _TEXT_COST * lists.count_max + MASK_COST * count
        return Lookup(self.index_type, cost, rows, mask, self.known)


class GramIndex(KeyedIndex):
    """A memory-mapped inverted index of strings that also stores their n-grams, to speed up LIKE."""

    def lookups(self, leaf: KeyPredicate | None = None) -> KeyLookups:
        """Return an object that evaluates filter predicates on this index, and uses the n-grams for LIKE.

        All indexed strings are read, whatever `leaf` is, since an n-gram may point to any of them.
        """
        keys = super().lookups()
        return GramLookups(
            keys.index_type,
            keys.row_count,
            keys.value_type,
            keys.of_json,
            keys.keys,
            keys.postings,
            keys.known,
            self.file,
        )


class GramLists:
    """For each n-gram of one LIKE pattern, the list of the indexed strings that contain it."""

    def __init__(self, file: MappedFile, length: int, text: bytes) -> None:
        grams = file.array(f"grams_{length}")
        data = np.frombuffer(text, np.uint8)
        probes = np.unique(_numbers(data, np.arange(len(data) - length + 1), length))
        positions = np.searchsorted(grams, probes)
        inside = np.minimum(positions, max(0, len(grams) - 1))
        starts = file.array(f"gram_starts_{length}")
        self._texts = file.array(f"gram_texts_{length}")
        if not len(grams) or (grams[inside] != probes).any():
            self._spans = [(0, 0)]
        else:
            spans = [(int(starts[position]), int(starts[position + 1])) for position in positions.tolist()]
            self._spans = sorted(spans, key=lambda span: span[1] - span[0])[:LISTS_MAX]

    @property
    def count_max(self) -> int:
        """An upper bound on the number of indexed strings that contain all n-grams of the LIKE pattern."""
        start, stop = self._spans[0]
        return stop - start

    def texts(self) -> Rows:
        """Return the positions, ascending, of the indexed strings that may match the LIKE pattern.

        These are the strings that contain all of the pattern's rarest few n-grams.
        """
        lists = [self._texts[start:stop].astype(np.int64) for start, stop in self._spans]
        return reduce(lambda left, right: np.intersect1d(left, right, assume_unique=True), lists)
