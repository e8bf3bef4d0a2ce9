"""Rescores estimated hits as a search does, and returns them in the form that an exact search has."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from elanus.index.contract import BestRows, Floats
from elanus.index.rescoring import EstimatedRows, rescore_queries
from elanus.index.scan.brute_force import best_of
from elanus.index.vectors import Vectors
from elanus.model.types import Metric


def rescore(
    columns: Sequence[Vectors], estimates: Sequence[BestRows], queries: Floats, k: int, metric: Metric
) -> dict[int, BestRows]:
    """Return, by position, the columns' rows that are among a query's overall top k or tie with them."""
    rescored = rescore_queries(list(map(EstimatedRows, columns, estimates)), queries, k, metric)
    by_position = {}
    for position in np.unique(np.concatenate([line.owners for line in rescored])).tolist():
        own = [(line.scores[line.owners == position], line.rows[line.owners == position]) for line in rescored]
        lines = [best_of(scores, rows, k, metric) for scores, rows in own]
        by_position[position] = BestRows(*map(np.concatenate, zip(*lines, strict=True)))
    return by_position
