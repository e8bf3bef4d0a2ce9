"""Evaluates `text_match` and `phrase_match` on columns, analyzing each text once and caching its terms."""

from __future__ import annotations

from typing import Final, Protocol, runtime_checkable

import numpy as np

from elanus.expr.binding.bound_tree import MatchText
from elanus.expr.column_source import Scope, ShredCache, Source, find_cache
from elanus.model.columns import Column, Mask
from elanus.text.matching import TermMatch
from elanus.text.matching import passing as test_texts
from elanus.text.positions import Occurrences
from elanus.text.token_cache import AnalyzedTextCache

FEW_SHARE: Final = 64
"""If at most one row in this many is needed, just those rows are analyzed, unless the match `is_quick`."""
QUICK_ROWS_MAX: Final = 400_000
"""The most rows, counted once for each term, whose match in the cache is quick."""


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


def count_unanalyzed_rows(leaf: MatchText, source: Source) -> int:
    """Return how many texts must be analyzed before the source's cache can answer this match."""
    cache, first = find_cache(source)
    cached = None if cache is None else cache.get(_key_of(leaf), AnalyzedTextCache)
    cached_count = 0 if cached is None else cached.row_count
    return max(0, first + source.row_count - cached_count)


def is_quick(leaf: MatchText, source: Source) -> bool:
    """Return whether the source's cache answers the match for all rows in about a millisecond, without any analysis."""
    if not isinstance(leaf.test, TermMatch) or len(leaf.test.terms) * source.row_count > QUICK_ROWS_MAX:
        return False
    return not count_unanalyzed_rows(leaf, source)


def matching_rows(leaf: MatchText, scope: Scope) -> Mask:
    """Return the rows of the scope whose text matches. The result is meaningless where the field is NULL."""
    source, rows, field_id = scope.source, scope.rows, leaf.operand.field_id
    cache, first = find_cache(source)
    is_few = rows is not None and len(rows) * FEW_SHARE <= source.row_count
    if cache is None or (is_few and not is_quick(leaf, source)):
        return test_texts(leaf.test, Occurrences.of(leaf.analyzer.tokens(scope.column(field_id).values)))
    column = getattr(source, "whole_column", source.column)(field_id)
    cached = cache.get_or_create(_key_of(leaf), AnalyzedTextCache)
    cached_count = cached.row_count
    found = cached.passing(leaf.test, column, leaf.analyzer, first)
    if cached_count < len(column):
        cache.put(_key_of(leaf), cached)  # It has grown.
    return found if rows is None else np.asarray(found[rows])


def _key_of(leaf: MatchText) -> tuple[object, ...]:
    return "texts", leaf.operand.field_id, leaf.analyzer.version
