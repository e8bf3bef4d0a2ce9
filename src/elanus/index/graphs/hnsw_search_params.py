"""faiss search parameters for HNSW traversal.

faiss keeps the nodes to visit either in a list that it scans at every step, or in a heap. A short list is as fast as a
heap, but its cost grows quadratically with its length. Both give the same results.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import numpy as np

from elanus.index.scan.faiss_kernels import library

WIDE_EF: Final = 1000
"""The smallest `ef` at which faiss's HNSW search is faster with a heap of candidates than with a list."""


def hnsw_search_parameters(ef: int, chosen: Any = None) -> Any:
    """Return faiss parameters for `ef` candidates, restricted to the rows in the selector `chosen`."""
    faiss = library()
    if chosen is None:
        return faiss.SearchParametersHNSW(efSearch=ef, bounded_queue=ef < WIDE_EF)
    return faiss.SearchParametersHNSW(
        efSearch=ef, sel=chosen, bounded_queue=ef < WIDE_EF or not _heap_honours_selector()
    )


@cache
def _heap_honours_selector() -> bool:
    """Return whether this faiss version applies an ID selector when `bounded_queue` is off. Older ones ignore it."""
    faiss = library()
    origin = np.zeros((1, 1), np.float32)
    graph = faiss.IndexHNSWFlat(1, 2)
    graph.add(np.repeat(origin, 2, axis=0))
    search_params = faiss.SearchParametersHNSW(efSearch=2, sel=faiss.IDSelectorRange(1, 2), bounded_queue=False)
    return 0 not in graph.search(origin, 2, params=search_params)[1]
