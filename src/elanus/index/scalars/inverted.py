"""The inverted scalar index: sorted distinct keys and the rows of each. `lookups` evaluates predicates on it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.base.cache_miss import FileBlocks
from elanus.expr.binding.bound_tree import (
    Between,
    Compare,
    Contains,
    Exists,
    InSet,
    IsNull,
    Like,
    Operand,
    OperandKind,
    RowLeaf,
)
from elanus.expr.execution.index_lookup import Lookup
from elanus.index.scalars.base import MappedIndex
from elanus.index.scalars.contract import IndexedValues
from elanus.index.scalars.dictionary import Distinct, distinct
from elanus.index.scalars.file import SOLID, trailer_of, value_arrays, write_scalar_index
from elanus.index.scalars.key_pages import KeyPages, KeyPredicate, build_fences
from elanus.index.scalars.lookups import KeyLookups, KeyType
from elanus.index.scalars.postings import BITMAP_KEYS_MAX, KeyPostings, open_postings, posting_arrays
from elanus.model.columns import Mask, Values

KEYS: Final = "keys"


def keyed_file(index_type: str, indexed: IndexedValues, *, has_bitmaps: bool = False) -> Sequence[memoryview]:
    """Build an inverted index file over these values."""
    dictionary = distinct(indexed.values)
    arrays = keyed_arrays(indexed, dictionary, BITMAP_KEYS_MAX if has_bitmaps else -1)
    return write_scalar_index(arrays | build_fences(KEYS, dictionary.keys), trailer_of(index_type, indexed), indexed)


def keyed_arrays(indexed: IndexedValues, found: Distinct, bitmap_keys_max: int = -1) -> dict[str, npt.NDArray[Any]]:
    """Return the named arrays of an inverted index file: the distinct values `found`, and the rows of each.

    The rows are stored as bitmaps if there are at most `bitmap_keys_max` values, and otherwise as posting lists.
    """
    return {**value_arrays(KEYS, found.keys), **posting_arrays(indexed, found, bitmap_keys_max)}


class KeyedIndex(MappedIndex):
    """A memory-mapped inverted index: sorted distinct values and their rows. Implements `contract.ScalarIndex`."""

    def __init__(self, data: memoryview, verifier: FileBlocks | None = None) -> None:
        super().__init__(data, verifier)
        file = self.file
        self._key_type = KeyType(file.value_type, of_json=self.trailer.path is not None)
        self._keys: KeyPages | tuple[Values, KeyPostings]
        if file.has("bits") or file.is_cached:
            self._keys = file.values(KEYS), open_postings(file)
        else:
            is_partition = not self.trailer.is_list and len(file.view("rows")) == self.row_count
            self._keys = KeyPages(file, KEYS, "", range(len(file.view("starts")) - 1), is_partition=is_partition)

    def lookups(self, leaf: KeyPredicate | None = None) -> KeyLookups:
        """Return an object that evaluates filter predicates on this index.

        If a predicate `leaf` is given, the object may hold only the indexed values that can match it. The object is not
        cached, because that would create a reference cycle that keeps the file mapped.
        """
        keys, postings = self._keys.read(leaf) if isinstance(self._keys, KeyPages) else self._keys
        return KeyLookups(self.index_type, self.row_count, *self._key_type, keys, postings, self.known)

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        match leaf:
            case IsNull():
                return self.flags(self.null_rows)
            case Exists(operand):
                return self.flags(self._solid_rows) if self._is_about(operand) and self.file.has(SOLID) else None
            case Compare(operand) | Between(operand) | InSet(operand) | Like(operand) if not self.trailer.is_list:
                is_same = operand.numeric_texts == self.trailer.numeric_texts and self._is_about(operand)
                if is_same and self._key_type.accepts(leaf):
                    return self.lookups(leaf).look_up_values(leaf)
            case Contains(operand, values) if self.trailer.is_list and values and self._is_about(operand):
                return self.lookups(leaf).of_lists(leaf) if self._key_type.accepts(leaf) else None
        return None

    def _is_about(self, operand: Operand) -> bool:
        if self.trailer.path is None:
            return operand.kind is OperandKind.FIELD
        return operand.kind is OperandKind.JSON and operand.path == self.trailer.path

    def _solid_rows(self) -> Mask:
        solid = self.file.mask(SOLID)
        return np.zeros(self.row_count, np.bool_) if solid is None else solid
