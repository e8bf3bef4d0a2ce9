"""The rows of each key: posting lists, or bitmaps if there are few keys.

Both produce the row mask for any set of keys. If most rows match, the mask is built from the complement, which is
possible only if every row has exactly one key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from elanus.base.chunked_numpy import distinct, repeat_in_chunks, stable_order
from elanus.index.scalars.base import MASK_COST
from elanus.index.scalars.contract import IndexedValues, KeyOrdinals
from elanus.index.scalars.dictionary import Distinct
from elanus.index.scalars.extract import pack_bits, unpack_bits
from elanus.index.scalars.file import MappedFile
from elanus.model.columns import Mask, Rows

BITMAP_KEYS_MAX: Final = 64
"""The most distinct values for which a scalar index may store each value's rows as a bitmap.

With more values, the bitmaps would be twice as large as posting lists, and the lists are short enough to be fast.
"""
SCATTER_COST: Final = 8.0
"""The cost of marking one matching row in a filter's result mask. Comparing two numbers (0.5 ns) costs 1."""
_SLICED_KEYS_MAX: Final = 128
"""The most posting lists that are gathered by slicing them out one by one. For more, one fancy index is faster."""
_BITS_COST: Final = 1 / 64
"""The cost per row of reading one bitmap of a scalar index. Comparing two numbers costs 1."""


class KeyPostings(Protocol):
    """Maps each distinct value (key) of a scalar index to the rows that hold it."""

    def count(self, ordinals: KeyOrdinals) -> int:
        """Count the rows with these keys. For arrays, a row counts once per matching key."""
        ...

    def cost(self, ordinals: KeyOrdinals) -> float:
        """Estimate the cost of calling `mask(ordinals)`. Comparing two numbers costs 1."""
        ...

    def mask(self, ordinals: KeyOrdinals) -> Mask:
        """Return the mask of rows that have one of these keys."""
        ...


class Groups(NamedTuple):
    """Posting lists by integer label. `labels` are sorted and distinct.

    The rows with labels[i] are rows[starts[i]:starts[i + 1]], also sorted and distinct.
    """

    labels: npt.NDArray[Any]
    starts: Rows
    rows: Rows

    def narrowed(self) -> tuple[npt.NDArray[Any], npt.NDArray[Any]]:
        """Return `starts` and `rows` as uint32. `starts` is int64 instead if uint32 cannot hold it."""
        fits_uint32 = len(self.rows) <= np.iinfo(np.uint32).max
        return self.starts.astype(np.uint32 if fits_uint32 else np.int64), self.rows.astype(np.uint32)


def concatenate_groups(parts: Sequence[Groups]) -> Groups:
    """Concatenate several sets of posting lists. Each part's labels must be above those of the part before it."""
    counts = np.concatenate([np.diff(part.starts) for part in parts])
    starts = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    return Groups(
        np.concatenate([part.labels for part in parts]), starts, np.concatenate([part.rows for part in parts])
    )


def group_rows_by_label(labels: npt.NDArray[Any], owners: Rows) -> Groups:
    """Build posting lists from pairs: row `owners[i]` has the non-negative integer `labels[i]`.

    The rows of each label must be in ascending order.
    """
    order = stable_order(labels)
    labels = labels[order]
    rows = owners[order]
    starts_label = np.ones(len(rows), np.bool_)
    starts_label[1:] = labels[1:] != labels[:-1]
    is_distinct = starts_label.copy()
    is_distinct[1:] |= rows[1:] != rows[:-1]
    labels = labels[is_distinct]
    rows = rows[is_distinct]
    starts_label = starts_label[is_distinct]
    firsts = np.flatnonzero(starts_label)
    return Groups(labels[firsts], np.append(firsts, len(rows)), rows)


class Postings:
    """The posting lists of a scalar index: for each distinct value, the rows that hold it.

    The lists are concatenated in one array, in ascending order of their values.
    """

    def __init__(self, starts: npt.NDArray[Any], rows: npt.NDArray[Any], row_count: int, is_partition: bool) -> None:
        """Wrap posting lists, of which list i is `rows[starts[i]:starts[i + 1]]`.

        `is_partition` means that each of the `row_count` rows is in exactly one list.
        """
        self._starts = starts
        self._rows = rows
        self._row_count = row_count
        self._is_partition = is_partition

    @staticmethod
    def arrays(indexed: IndexedValues, found: Distinct) -> dict[str, npt.NDArray[Any]]:
        """Return the file sections that store a posting list for each distinct value in `found`."""
        starts, rows = group_rows_by_label(found.ordinals, indexed.owners).narrowed()
        return {"starts": starts, "rows": rows}

    @classmethod
    def of(cls, file: MappedFile) -> Postings:
        """Open the posting lists of a file."""
        rows = file.array("rows")
        count = file.trailer.row_count
        return cls(file.array("starts"), rows, count, not file.trailer.is_list and len(rows) == count)

    def count(self, ordinals: KeyOrdinals) -> int:
        if isinstance(ordinals, range):
            return int(self._starts.item(ordinals.stop) - self._starts.item(ordinals.start))
        return int((self._starts[ordinals + 1].astype(np.int64) - self._starts[ordinals]).sum())

    def cost(self, ordinals: KeyOrdinals) -> float:
        count = self.count(ordinals)
        if self._uses_complement(ordinals, count):
            count = self._row_count - count
        return MASK_COST * self._row_count + SCATTER_COST * count

    def mask(self, ordinals: KeyOrdinals) -> Mask:
        if isinstance(ordinals, range) and self._uses_complement(ordinals, self.count(ordinals)):
            mask = np.ones(self._row_count, np.bool_)
            mask[self._rows[: self._starts[ordinals.start]]] = False
            mask[self._rows[self._starts[ordinals.stop] :]] = False
            return mask
        mask = np.zeros(self._row_count, np.bool_)
        mask[self.rows(ordinals).astype(np.intp)] = True  # NumPy indexes slowly with other types.
        return mask

    def rows(self, ordinals: KeyOrdinals) -> npt.NDArray[Any]:
        """Return the concatenated posting lists of the indexed values at the positions `ordinals`."""
        if isinstance(ordinals, range):
            return self._rows[self._starts[ordinals.start] : self._starts[ordinals.stop]]
        if 0 < len(ordinals) <= _SLICED_KEYS_MAX:
            start_of = self._starts.item
            return np.concatenate([self._rows[start_of(key) : start_of(key + 1)] for key in ordinals.tolist()])
        starts = self._starts[ordinals].astype(np.int64)
        lengths = self._starts[ordinals + 1] - starts
        ends = np.cumsum(lengths)
        ordinals = np.arange(int(ends[-1]) if len(ends) else 0) + repeat_in_chunks(starts - ends + lengths, lengths)
        return np.asarray(self._rows[ordinals])

    def sorted_rows(self, ordinals: KeyOrdinals) -> Rows:
        """Return the rows that hold any of the indexed values at the positions `ordinals`, sorted and distinct."""
        rows = self.rows(ordinals)
        return (rows if len(ordinals) == 1 else distinct(rows)).astype(np.int64)

    def _uses_complement(self, ordinals: KeyOrdinals, count: int) -> bool:
        return self._is_partition and isinstance(ordinals, range) and 2 * count > self._row_count


class Bitmaps:
    """One row bitmap per key: `bits` is uint8 (keys, ceil(rows / 8)) and `counts` has shape (keys,)."""

    def __init__(
        self, bits: npt.NDArray[Any], counts: npt.NDArray[Any], row_count: int, file: MappedFile | None = None
    ) -> None:
        """Wrap one row bitmap (`bits[i]`) and one row count (`counts[i]`) for each distinct value of an index.

        If `file` is given, `bits` is a view of it, and a bitmap's checksum is verified when the bitmap is read.
        """
        self._file = file
        self._bits = bits
        self._counts = counts
        self._row_count = row_count

    @staticmethod
    def arrays(indexed: IndexedValues, found: Distinct) -> dict[str, npt.NDArray[Any]]:
        """Return the file sections that store a row bitmap and a row count for each distinct value in `found`."""
        _, starts, rows = group_rows_by_label(found.ordinals, indexed.owners)
        bits = np.zeros((len(found.keys), -(-indexed.row_count // 8)), np.uint8)
        for position in range(len(found.keys)):  # at most `BITMAP_KEYS_MAX`
            mask = np.zeros(indexed.row_count, np.bool_)
            mask[rows[starts[position] : starts[position + 1]]] = True
            bits[position] = pack_bits(mask)
        return {"bits": bits, "counts": np.diff(starts).astype(np.uint32)}

    @classmethod
    def of(cls, file: MappedFile) -> Bitmaps:
        """Open the bitmaps of a file."""
        return cls(file.view("bits"), file.array("counts"), file.trailer.row_count, file)

    def count(self, ordinals: KeyOrdinals) -> int:
        return int(self._counts[_chosen(ordinals)].sum(dtype=np.int64))

    def cost(self, ordinals: KeyOrdinals) -> float:
        return self._row_count * (MASK_COST + _BITS_COST * len(ordinals))

    def mask(self, ordinals: KeyOrdinals) -> Mask:
        if (file := self._file) is not None:
            file.verify(file.locate("bits", ordinal, ordinal + 1) for ordinal in map(int, ordinals))
        joined: npt.NDArray[np.uint8] = np.bitwise_or.reduce(self._bits[_chosen(ordinals)], axis=0)
        return unpack_bits(joined, self._row_count)


def _chosen(ordinals: KeyOrdinals) -> slice | Rows:
    return slice(ordinals.start, ordinals.stop) if isinstance(ordinals, range) else ordinals


def posting_arrays(indexed: IndexedValues, found: Distinct, bitmap_keys_max: int) -> Mapping[str, npt.NDArray[Any]]:
    """Return the named arrays in which an index file stores the rows of each distinct value in `found`.

    They hold bitmaps if there are at most `bitmap_keys_max` distinct values, and otherwise posting lists.
    """
    postings_class = Bitmaps if len(found.keys) <= bitmap_keys_max else Postings
    return postings_class.arrays(indexed, found)


def open_postings(file: MappedFile) -> KeyPostings:
    """Open the file's bitmaps if it has them, and otherwise its posting lists."""
    return Bitmaps.of(file) if file.has("bits") else Postings.of(file)
