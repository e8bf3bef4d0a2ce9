"""The full-text match index: all terms of a field, with their rows and positions.

A field with `enable_match` gets it automatically. Its definition is derived from the schema, and its id changes with
the analyzer's version. So files whose terms the current analyzer would not produce are dropped and rebuilt; until then
the text is analyzed at query time.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec
import numpy as np

from elanus.expr.binding.bound_tree import MatchText, RowLeaf
from elanus.expr.execution.index_lookup import Lookup
from elanus.index.scalars.base import MASK_COST, MappedIndex
from elanus.index.scalars.contract import IndexedValues
from elanus.index.scalars.file import trailer_of, value_arrays, write_scalar_index
from elanus.index.scalars.postings import SCATTER_COST
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.text.errors import AnalyzerError
from elanus.text.fields import blank_nulls, field_analyzer, is_matched
from elanus.text.matching import FuzzyMatch
from elanus.text.positions import Occurrences
from elanus.text.token_cache import chunk_rows

WORDS: Final = "WORDS"
"""The type name of the text match index."""
TERMS: Final = "terms"
FIRST_ID: Final = 1 << 62
"""The lowest id that a text match index can have.

These indexes follow from the schema, so their ids are computed instead of allocated, and lie above all allocated ids.
"""
FUZZY_EFFORT: Final = 10
"""The cost of comparing one indexed term with one word of a fuzzy text match. Setting one row of a mask costs 1."""
FUZZY_ROW_EFFORT_MAX: Final = 100
"""The cap on the estimated cost per row of answering a fuzzy text match from the index.

Setting one row of a mask costs 1. The cap makes the planner prefer the index to a scan, which would compare the same
terms and also have to tokenize every text.
"""
SPAN_CACHE_MAX: Final = 1 << 12
"""The most terms for which each index caches where their postings are. Filters tend to repeat their terms."""


def word_indexes(schema: CollectionSchema) -> tuple[IndexDefinition, ...]:
    """Return the implicit text index definitions of a schema.

    A field gets none if its analyzer needs a library that is missing here; its text is analyzed at query time.
    """
    definitions = []
    for field in schema.fields:
        if is_matched(field):
            with suppress(AnalyzerError):
                identity = f"{field.field_id} {field_analyzer(field).version}".encode()
                number = int.from_bytes(hashlib.blake2b(identity, digest_size=8).digest()) % FIRST_ID
                definitions.append(
                    IndexDefinition(FIRST_ID + number, "", field.field_id, field.name, {"index_type": WORDS})
                )
    return tuple(definitions)


def invert_texts(field: FieldSchema, column: Column) -> Occurrences:
    """Tokenize a text column, and return the rows and positions at which each term occurs. NULLs have no terms."""
    analyzer = field_analyzer(field)
    count = len(column)
    step = chunk_rows(column)
    chunks = (blank_nulls(column.slice(first, first + step)) for first in range(0, max(1, count), step))
    return Occurrences.merged([Occurrences.of(analyzer.tokens(texts)) for texts in chunks])


def words_file(index_type: str, field: FieldSchema, column: Column) -> Sequence[memoryview]:
    """Build the text match index file for a segment of a format version before 4.

    Later segments use `inverted_index.text_format` instead.
    """
    analyzer = field_analyzer(field)
    count = len(column)
    occurrences = invert_texts(field, column)
    indexed = IndexedValues(
        count, field.data_type, occurrences.terms, np.arange(count), is_list=True, valid=column.valid
    )
    trailer = msgspec.structs.replace(trailer_of(index_type, indexed), analyzer=analyzer.version)
    arrays = {"starts": occurrences.starts, "texts": occurrences.texts, "positions": occurrences.positions}
    return write_scalar_index({**value_arrays(TERMS, occurrences.terms), **arrays}, trailer, indexed)


class TextMatchIndex(MappedIndex):
    """A memory-mapped index of a text field's terms, rows and positions. Implements `contract.ScalarIndex`."""

    def __init__(self, data: memoryview) -> None:
        super().__init__(data)
        file = self.file
        self._occurrences = Occurrences(
            file.texts(TERMS), file.array("starts"), file.array("texts"), file.array("positions"), self.row_count
        )
        self._spans: dict[str, slice] = {}

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        """Look up a text match, unless the index was built by another analyzer version, whose terms may differ."""
        if not isinstance(leaf, MatchText) or leaf.analyzer.version != self.trailer.analyzer:
            return None
        test = leaf.test
        occurrences = self._occurrences
        spans = self._spans_of(test.terms)
        work = test.effort(spans)
        if isinstance(test, FuzzyMatch):
            comparisons = FUZZY_EFFORT * len(test.words) * len(occurrences.terms)
            work = min(self.row_count + comparisons, FUZZY_ROW_EFFORT_MAX * self.row_count)
        cost = MASK_COST * self.row_count + SCATTER_COST * work
        rows = min(work, self.row_count)
        return Lookup(self.index_type, cost, rows, lambda: test.passing(occurrences, spans), self.known)

    def _spans_of(self, terms: Sequence[str]) -> list[slice]:
        """Return, for each term, the slice of the index's arrays that holds its rows and positions.

        The slices are cached. Threads need no lock, since at worst two of them look up the same term.
        """
        cached = self._spans
        uncached = [term for term in terms if term not in cached]
        if uncached:
            if len(cached) + len(uncached) > SPAN_CACHE_MAX:
                cached = {}
                uncached = list(terms)
                self._spans = cached
            cached.update(zip(uncached, self._occurrences.spans(uncached), strict=True))
        return [cached[term] for term in terms]
