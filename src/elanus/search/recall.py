"""Compares a search's hits with those of the exact search."""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa

from elanus.model.reads import Hits
from elanus.search.merging.reduce import key_ranks

TIE_TOLERANCE: Final = 1e-6
"""The largest relative difference between two scores that count as a tie. Kernels round equal vectors differently."""


def recalls_of(found: Hits, truth: Hits, larger_is_better: bool) -> np.ndarray:
    """Return the share of each query's true hits that were found, as float32; 1 if it has none.

    Among rows with equal scores the exact search picks by key, so a row that ties with its last hit counts as well.
    """
    count = len(truth.counts)
    if not len(found.scores) or not len(truth.scores):
        return np.asarray(truth.counts == 0, np.float32)
    queries = np.concatenate([np.repeat(np.arange(count), hits.counts) for hits in (found, truth)])
    keys = [hits.keys.values for hits in (found, truth)]
    parts = [queries, key_ranks(np.concatenate(keys) if isinstance(keys[0], np.ndarray) else pa.concat_arrays(keys))]
    if found.elements is not None and truth.elements is not None:
        parts.append(np.concatenate((found.elements, truth.elements)))
    identities = np.unique(np.stack(parts, axis=1), axis=0, return_inverse=True)[1].ravel()
    size = len(found.scores)
    is_true = np.isin(identities[:size], identities[size:])
    if truth.groups is None:  # The last hit of a grouping search is not its worst.
        last = truth.scores[np.maximum(np.cumsum(truth.counts) - 1, 0)][queries[:size]]
        ahead = found.scores - last if larger_is_better else last - found.scores
        is_true |= ahead >= -TIE_TOLERANCE * np.abs(last)
    matches = np.minimum(np.bincount(queries[:size][is_true], minlength=count), truth.counts)
    return np.where(truth.counts > 0, matches / np.maximum(truth.counts, 1), 1.0).astype(np.float32)
