"""Finds the terms of a vocabulary that are within a few edits of some words.

An edit inserts, deletes or replaces one code point, or swaps two neighbours, and no substring is edited twice: the
optimal string alignment distance. The dynamic program runs for all terms at once, in the band of 2k + 1 diagonals that
k edits can reach. A term leaves it as soon as its whole band exceeds k, which is true of most after k + 1 steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Rows

CHUNK_TERMS: Final = 1 << 16
"""Terms compared at a time, which bounds the working memory."""


def find_similar_terms(terms: pa.Array, words: Sequence[str], edits_max: int) -> Rows:
    """Return the ascending positions of the `terms` (large_string) that are within `edits_max` of any word."""
    lengths = np.asarray(pc.utf8_length(terms), np.int64)
    near_lengths = [len(word) + change for word in words for change in range(-edits_max, edits_max + 1)]
    candidates = np.flatnonzero(np.isin(lengths, near_lengths))
    is_similar = np.zeros(len(terms), np.bool_)
    for first in range(0, len(candidates), CHUNK_TERMS):
        chunk = candidates[first : first + CHUNK_TERMS]
        points, sizes = _code_points(terms.take(chunk)), lengths[chunk]
        starts = np.cumsum(sizes) - sizes
        for word in words:
            near = np.flatnonzero(np.abs(sizes - len(word)) <= edits_max)
            is_similar[chunk[near[_within(points, starts[near], sizes[near], word, edits_max)]]] = True
    return np.flatnonzero(is_similar)


def _code_points(terms: pa.Array) -> npt.NDArray[np.uint32]:
    """Return the code points of all terms, concatenated, and a last one so that the array is never empty."""
    joined = pc.binary_join(pa.LargeListArray.from_arrays([0, len(terms)], terms), pa.scalar("", terms.type))
    return np.frombuffer(f"{joined[0].as_py()} ".encode("utf-32-le"), "<u4")


def _within(points: npt.NDArray[np.uint32], starts: Rows, sizes: Rows, word: str, edits_max: int) -> Rows:
    """Return the positions of the terms within `edits_max` of `word`. Their sizes differ from its by at most that."""
    alive = np.arange(len(starts))
    diagonals = np.arange(-edits_max, edits_max + 1)[:, None]
    too_far = edits_max + 1
    # band[d, t] is the distance between the word's first i code points and the first i + diagonals[d] of term t. Cells
    # past a term's end compare whatever follows it, but no cell within the term depends on them.
    band = np.where(diagonals < 0, too_far, diagonals).astype(np.int8).repeat(len(alive), axis=1)
    earlier_band, earlier_point = np.full_like(band, too_far), -1
    for i, point in enumerate(map(ord, word), 1):
        if not len(alive):
            break
        last = starts[alive] + (i - 1) + diagonals
        term_points = points.take(last, mode="clip")
        new = band + (term_points != point)
        is_swap = (term_points == earlier_point) & (points.take(last - 1, mode="clip") == point)
        np.minimum(new, earlier_band + 1, out=new, where=is_swap)
        np.minimum(new[:-1], band[1:] + 1, out=new[:-1])
        new[: max(0, edits_max - i)] = too_far  # before the term's start
        for diagonal in range(1, len(new)):
            np.minimum(new[diagonal], new[diagonal - 1] + 1, out=new[diagonal])
        stays = new.min(axis=0) <= edits_max
        alive, earlier_band, band = alive[stays], band[:, stays], np.minimum(new[:, stays], too_far)
        earlier_point = point
    distances = band[sizes[alive] - len(word) + edits_max, np.arange(len(alive))]
    return np.asarray(alive[distances <= edits_max])
