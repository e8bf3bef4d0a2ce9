"""Reduces dense vectors, sparse vectors and texts to a few dense dimensions, in which neighbours are cheap to find."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

type Matrix = npt.NDArray[np.float32]
DIMENSIONS: Final = 96
LATENT_DIMENSIONS: Final = 48
_COVARIANCE_ROWS_MAX: Final = 10_000


def normalize(vectors: Matrix) -> Matrix:
    """Scale each row to unit length. Zero rows stay zero."""
    lengths = np.sqrt(np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64))[:, None]
    divisors: Matrix = np.where(lengths > 0, lengths, 1).clip(max=np.finfo(np.float32).max).astype(np.float32)
    return vectors / divisors


def principal_components(vectors: Matrix, count: int = DIMENSIONS) -> Matrix:
    """Return the coordinates along the `count` axes of largest variance, largest first, in arbitrary units."""
    centered = np.nan_to_num(vectors)
    centered /= max(float(centered.max()), -float(centered.min())) or 1.0  # Squares must not overflow.
    centered -= centered.mean(axis=0, dtype=np.float64).astype(np.float32)
    sample = centered[:: -(-len(centered) // _COVARIANCE_ROWS_MAX)]
    _, axes = np.linalg.eigh((sample.T @ sample).astype(np.float64))
    return centered @ np.ascontiguousarray(axes[:, ::-1][:, :count], np.float32)


class SparseMatrix(NamedTuple):
    """A matrix as the row, column and value of each nonzero entry."""

    row_count: int
    rows: npt.NDArray[np.int64]
    columns: npt.NDArray[np.int64]
    values: npt.NDArray[Any]

    @staticmethod
    def stacked(parts: Sequence[SparseMatrix]) -> SparseMatrix:
        """Return the rows of all parts as one matrix."""
        starts = np.cumsum([0, *(part.row_count for part in parts)])
        return SparseMatrix(
            int(starts[-1]),
            np.concatenate([part.rows + start for part, start in zip(parts, starts, strict=False)]),
            np.concatenate([part.columns for part in parts]),
            np.concatenate([part.values for part in parts]),
        )

    def latent_vectors(self) -> Matrix:
        """Return a dense unit vector for each row, whose angles approximate those of the rows.

        It is a random projection after one power iteration, which favours the directions that many rows share.
        """
        distinct, columns = np.unique(self.columns, return_inverse=True)
        lengths = np.sqrt(np.bincount(self.rows, np.square(self.values, dtype=np.float64), self.row_count))
        values = self.values / np.maximum(lengths, 1e-30)[self.rows]
        random = np.random.default_rng(0)
        basis = np.empty((len(distinct), LATENT_DIMENSIONS), np.float32, order="F")
        for axis in basis.T:
            axis[:] = np.bincount(columns, values * random.standard_normal(self.row_count)[self.rows], len(distinct))
        basis = np.linalg.qr(basis)[0] if len(distinct) > LATENT_DIMENSIONS else basis
        latent = [np.bincount(self.rows, values * axis[columns], self.row_count) for axis in basis.T.copy()]
        return normalize(np.stack(latent, axis=1, dtype=np.float32))


def term_weights(texts: pa.Array) -> SparseMatrix:
    """Return the TF-IDF weights of the words that occur in more than one text. A Han character counts as a word."""
    spaced = pc.replace_substring_regex(pc.utf8_lower(texts), r"(\p{Han})", r" \1 ")
    words = pc.split_pattern_regex(spaced, r"[^\pL\pM\pN]+")
    flat = pc.list_flatten(words)
    is_word = pc.not_equal(flat, "")
    terms = pc.dictionary_encode(flat.filter(is_word))
    term_count = max(1, len(terms.dictionary))
    pairs = np.asarray(pc.list_parent_indices(words).filter(is_word)) * term_count + np.asarray(terms.indices)
    distinct, frequencies = np.unique(pairs, return_counts=True)
    rows, columns = np.divmod(distinct, term_count)
    text_counts = np.bincount(columns, minlength=term_count)[columns]
    weights = (1 + np.log(frequencies)) * np.log(1 + len(texts) / text_counts)
    shared = text_counts > 1
    return SparseMatrix(len(texts), rows[shared], columns[shared], weights[shared])
