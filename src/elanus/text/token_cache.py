"""Caches the analyzed text of a column, so that filters do not analyze it again.

The column is append-only. It is covered by chunks, each with the term occurrences of a range of rows. New rows form a
new chunk, which absorbs the preceding chunks as long as they are less than twice as large, so there are few chunks.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.base.limits import MIB
from elanus.base.runtime.thread_pools import thread_lock
from elanus.model.columns import Column, Mask
from elanus.text.analyzer import Analyzer
from elanus.text.matching import TextTest, passing
from elanus.text.positions import Occurrences

CHUNK_ROWS_MAX: Final = 1 << 17
CHUNK_BYTES_MAX: Final = 64 * MIB
"""Limits on the text analyzed at once, since intermediate data is several times its size."""


def chunk_rows(texts: Column) -> int:
    """Return the rows per chunk, based on the column's average text length."""
    return max(1, min(CHUNK_ROWS_MAX, CHUNK_BYTES_MAX * len(texts) // max(1, texts.nbytes)))


class _Chunk(NamedTuple):
    first: int
    occurrences: Occurrences

    @property
    def row_count(self) -> int:
        return self.occurrences.text_count

    @property
    def stop(self) -> int:
        return self.first + self.row_count


class AnalyzedTextCache:
    """The cached chunks of one column.

    They are replaced in a single assignment, so a match of cached rows takes no lock. One thread at a time adds rows,
    and the others wait for it instead of analyzing the same texts.
    """

    def __init__(self) -> None:
        self._chunks: tuple[_Chunk, ...] = ()
        self._extending = thread_lock()

    @property
    def row_count(self) -> int:
        """The number of cached rows, which are the column's first."""
        chunks = self._chunks
        return chunks[-1].stop if chunks else 0

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        return sum(chunk.occurrences.nbytes for chunk in self._chunks)

    def passing(self, test: TextTest, texts: Column, analyzer: Analyzer, first: int = 0) -> Mask:
        """Return the match mask for the rows from `first` on. `texts` is the whole column."""
        if self.row_count < len(texts):
            with self._extending:
                self._extend(texts, analyzer)
        chunks = self._chunks
        masks = [passing(test, chunk.occurrences) for chunk in chunks if chunk.stop > first]
        skipped = next((chunk.first for chunk in chunks if chunk.stop > first), first)
        return np.concatenate([np.zeros(0, np.bool_), *masks])[first - skipped : len(texts) - skipped]

    def _extend(self, texts: Column, analyzer: Analyzer) -> None:
        chunks = self._chunks
        step = chunk_rows(texts)
        for first in range(self.row_count, len(texts), step):
            made = _Chunk(first, Occurrences.of(analyzer.tokens(texts.slice(first, first + step).values)))
            while chunks and chunks[-1].row_count // 2 < made.row_count <= CHUNK_ROWS_MAX // 4:
                made = _Chunk(chunks[-1].first, Occurrences.merged([chunks[-1].occurrences, made.occurrences]))
                chunks = chunks[:-1]
            chunks = (*chunks, made)
        self._chunks = chunks
