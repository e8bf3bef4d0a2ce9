"""Caches the analyzed text of a column, so that filters do not analyze it again.

The column is append-only. It is covered by chunks, each with the term occurrences of a range of rows. New rows form a
new chunk, which absorbs the preceding chunks as long as they are no larger, so there are few chunks.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from elanus.base.limits import MIB
from elanus.model.columns import Column, Mask
from elanus.text.analyzer import Analyzer
from elanus.text.matching import TextTest, passing
from elanus.text.positions import Occurrences

PIECE_ROWS_MAX: Final = 1 << 17
PIECE_BYTES_MAX: Final = 64 * MIB
"""Limits on the text analyzed at once, since intermediate data is several times its size."""


def piece_rows(texts: Column) -> int:
    """Return the rows per chunk, based on the column's average text length."""
    return max(1, min(PIECE_ROWS_MAX, PIECE_BYTES_MAX * len(texts) // max(1, texts.nbytes)))


class _Piece(NamedTuple):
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

    They are replaced in a single assignment, so threads may share the cache; at worst rows are analyzed twice.
    """

    def __init__(self) -> None:
        self._pieces: tuple[_Piece, ...] = ()

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        return sum(piece.occurrences.nbytes for piece in self._pieces)

    def passing(self, test: TextTest, texts: Column, analyzer: Analyzer, first: int = 0) -> Mask:
        """Return the match mask for the rows from `first` on. `texts` is the whole column."""
        pieces = self._covering(texts, analyzer)
        masks = [passing(test, piece.occurrences) for piece in pieces if piece.stop > first]
        skipped = next((piece.first for piece in pieces if piece.stop > first), first)
        return np.concatenate([np.zeros(0, np.bool_), *masks])[first - skipped : len(texts) - skipped]

    def _covering(self, texts: Column, analyzer: Analyzer) -> tuple[_Piece, ...]:
        pieces = self._pieces
        stop = pieces[-1].stop if pieces else 0
        if stop >= len(texts):
            return pieces
        step = piece_rows(texts)
        for first in range(stop, len(texts), step):
            made = _Piece(first, Occurrences.of(analyzer.tokens(texts.slice(first, first + step).values)))
            while pieces and pieces[-1].row_count <= made.row_count <= PIECE_ROWS_MAX // 2:
                made = _Piece(pieces[-1].first, Occurrences.merged([pieces[-1].occurrences, made.occurrences]))
                pieces = pieces[:-1]
            pieces = (*pieces, made)
        self._pieces = pieces
        return pieces
