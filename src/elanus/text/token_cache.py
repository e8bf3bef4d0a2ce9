"""What is kept of the texts of a column, so that a filter does not analyse them again.

The column may grow at its end; its rows never change. It is covered by pieces, each with the occurrences of terms in
some rows. Rows that came since make a new piece, which takes in the last ones while these are not larger: so pieces are
few.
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
"""So much of a column is analysed at once: what is made of texts on the way takes several times their room."""


def piece_rows(texts: Column) -> int:
    """How many rows of a column that is, as long as its texts are on average."""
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


class KeptTexts:
    """Pieces are replaced in one assignment, so that threads may share them; at worst rows are analysed twice."""

    def __init__(self) -> None:
        self._pieces: tuple[_Piece, ...] = ()

    @property
    def nbytes(self) -> int:
        """Size in memory."""
        return sum(piece.occurrences.nbytes for piece in self._pieces)

    def passing(self, test: TextTest, texts: Column, analyzer: Analyzer, first: int = 0) -> Mask:
        """Which of these texts, the whole column, pass from row `first` on."""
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
