"""Evaluates `text_match` and `phrase_match` on columns, analyzing each text once and caching its terms."""

from __future__ import annotations

from typing import Final, Protocol, runtime_checkable

import numpy as np

from elanus.expr.binding.bound_tree import MatchText
from elanus.expr.column_source import Scope, ShredCache, ShredSource
from elanus.model.columns import Column, Mask
from elanus.text.matching import passing as test_texts
from elanus.text.positions import Occurrences
from elanus.text.token_cache import AnalyzedTextCache

FEW_SHARE: Final = 64
"""If at most one row in this many is needed, those rows are analyzed directly, bypassing the cache."""


@runtime_checkable
class GrowingSource(Protocol):
    """A view of append-only columns, starting at `first_row`."""

    @property
    def first_row(self) -> int:
        """The offset of the view's first row in the columns."""
        ...

    @property
    def texts(self) -> ShredCache:
        """The cache of analyzed text and shredded JSON paths for the columns."""
        ...

    def whole_column(self, field_id: int) -> Column:
        """Return all rows of a field, including those before `first_row`."""
        ...


def matching_rows(leaf: MatchText, scope: Scope) -> Mask:
    """Return the rows of the scope whose text matches. The result is meaningless where the field is NULL."""
    source, rows, field_id = scope.source, scope.rows, leaf.operand.field_id
    is_few = rows is not None and len(rows) * FEW_SHARE <= source.row_count
    if not is_few and isinstance(source, GrowingSource):
        column, first, cache = source.whole_column(field_id), source.first_row, source.texts
    elif not is_few and isinstance(source, ShredSource):
        column, first, cache = source.column(field_id), 0, source.shreds
    else:
        return test_texts(leaf.test, Occurrences.of(leaf.analyzer.tokens(scope.column(field_id).values)))
    key = ("texts", field_id, leaf.analyzer.version)
    cached = cache.get(key, AnalyzedTextCache) or AnalyzedTextCache()
    found = cached.passing(leaf.test, column, leaf.analyzer, first)
    cache.put(key, cached)
    return found if rows is None else np.asarray(found[rows])
