"""The index of words: the terms of all texts of a field, and where each stands.

A field with `enable_match` has it without being asked. Its definition is made of the schema: the id changes with the
analyzer's version, so that files whose terms the present analyzer would not make are dropped and built again; until
then the texts are analysed where they are searched.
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
from elanus.index.scalars.contract import Indexed
from elanus.index.scalars.file import trailer_of, value_arrays, written
from elanus.index.scalars.postings import SCATTER_COST
from elanus.model.columns import Column
from elanus.model.index import IndexDefinition
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.text.errors import AnalyzerError
from elanus.text.fields import field_analyzer, is_matched
from elanus.text.positions import Occurrences
from elanus.text.token_cache import piece_rows

WORDS: Final = "WORDS"
"""The type's name."""
TERMS: Final = "terms"
FIRST_ID: Final = 1 << 62
"""Ids of these definitions begin here, far above those that are handed out."""
SPANS_KEPT_MAX: Final = 1 << 12
"""Terms of which an index remembers where they stand: the words of filters come again."""


def word_indexes(schema: CollectionSchema) -> tuple[IndexDefinition, ...]:
    """The definitions that follow from a schema. A field has none where a library for its analyzer is missing here: its
    texts are analysed where they are searched."""
    found = []
    for field in schema.fields:
        if is_matched(field):
            with suppress(AnalyzerError):
                identity = f"{field.field_id} {field_analyzer(field).version}".encode()
                number = int.from_bytes(hashlib.blake2b(identity, digest_size=8).digest()) % FIRST_ID
                found.append(IndexDefinition(FIRST_ID + number, "", field.field_id, field.name, {"index_type": WORDS}))
    return tuple(found)


def words_file(index_type: str, field: FieldSchema, column: Column) -> Sequence[memoryview]:
    """The file of the words of these texts; those of NULLs are none."""
    analyzer = field_analyzer(field)
    count, step = len(column), piece_rows(column)
    pieces = (column.slice(first, first + step).values for first in range(0, max(1, count), step))
    found = Occurrences.merged([Occurrences.of(analyzer.tokens(texts)) for texts in pieces])
    indexed = Indexed(count, field.data_type, found.terms, np.arange(count), is_list=True, valid=column.valid)
    trailer = msgspec.structs.replace(trailer_of(index_type, indexed), analyzer=analyzer.version)
    arrays = {"starts": found.starts, "texts": found.texts, "positions": found.positions}
    return written({**value_arrays(TERMS, found.terms), **arrays}, trailer, indexed)


class WordIndex(MappedIndex):
    """A mapped file of `words_file`; implements `contract.ScalarIndex`."""

    def __init__(self, data: memoryview) -> None:
        super().__init__(data)
        file = self.file
        self._occurrences = Occurrences(
            file.texts(TERMS), file.array("starts"), file.array("texts"), file.array("positions"), self.row_count
        )
        self._spans: dict[str, slice] = {}

    def lookup(self, leaf: RowLeaf) -> Lookup | None:
        """See `contract.ScalarIndex`. Another version of the analyzer might have made other terms."""
        if not isinstance(leaf, MatchText) or leaf.analyzer.version != self.trailer.analyzer:
            return None
        test, occurrences = leaf.test, self._occurrences
        spans = self._spans_of(test.terms)
        effort = test.effort(spans)
        cost = MASK_COST * self.row_count + SCATTER_COST * effort
        rows = min(effort, self.row_count)
        return Lookup(self.index_type, cost, rows, lambda: test.passing(occurrences, spans), self.known)

    def _spans_of(self, terms: Sequence[str]) -> list[slice]:
        """See `Occurrences.spans`. Threads may ask at once: at worst a term is looked for twice."""
        known = self._spans
        unknown = [term for term in terms if term not in known]
        if unknown:
            if len(known) + len(unknown) > SPANS_KEPT_MAX:
                known, unknown = {}, list(terms)
                self._spans = known
            known.update(zip(unknown, self._occurrences.spans(unknown), strict=True))
        return [known[term] for term in terms]
