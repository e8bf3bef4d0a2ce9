"""The few passing rows of several segments, copied into one column so that a batch scans them together.

A brute-force search scores and sorts k rows for each query, however few it compares. For a few hundred rows, that costs
several times as much as the matrix product, and most of each segment's hits then lose in the merge.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from elanus.index.vectors import Vectors
from elanus.model.columns import Rows
from elanus.search.candidates import Source
from elanus.search.locations import ROW_BITS

SOURCE_ROWS_MAX: Final = 2048
"""The most passing rows that are gathered from one segment. With more, its own top k adds under a fifth to its scan."""
GATHERED_FLOATS_MAX: Final = 1 << 22
"""The most vector values that one search gathers at a time. Further segments are searched by themselves."""


class GatheredRows(NamedTuple):
    """Row i of `vectors` is a copy of the row at `locations[i]`."""

    vectors: Vectors
    locations: Rows


def gather_rows(sources: Sequence[Source]) -> GatheredRows:
    """Copy the passing rows of segments with dense vectors. Runs on any thread."""
    values, squares, locations = [], [], []
    for source in sources:
        vectors = source.scorer.planner.vectors
        assert isinstance(vectors, Vectors)
        rows = np.arange(len(vectors)) if source.mask is None else source.mask.rows
        values.append(vectors.take(rows))
        squares.append(vectors.squares_of(rows))
        locations.append(rows | source.position << ROW_BITS)
    return GatheredRows(Vectors(np.concatenate(values), np.concatenate(squares)), np.concatenate(locations))
