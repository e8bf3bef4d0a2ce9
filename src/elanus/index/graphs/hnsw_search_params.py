"""How faiss walks a graph: the parameters of its searches.

It keeps the rows that it is going to visit in a list, and looks through all of it at each step, or in a heap. A list is
as quick while it is short; when it is long, it costs time that grows with the square of its length. Both find the same.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import numpy as np

from elanus.index.scan.faiss_kernels import library

WIDE_EF: Final = 1000
"""From here on a heap is quicker."""


def walk(ef: int, chosen: Any = None) -> Any:
    """Parameters of a search that keeps the `ef` nearest rows in mind, and finds only those that are `chosen`
    (`kernels.selector`)."""
    faiss = library()
    if chosen is None:
        return faiss.SearchParametersHNSW(efSearch=ef, bounded_queue=ef < WIDE_EF)
    return faiss.SearchParametersHNSW(efSearch=ef, sel=chosen, bounded_queue=ef < WIDE_EF or not _heap_minds_choice())


@cache
def _heap_minds_choice() -> bool:
    """Whether this faiss has a heap and finds chosen rows only. Older ones find all."""
    faiss = library()
    origin = np.zeros((1, 1), np.float32)
    graph = faiss.IndexHNSWFlat(1, 2)
    graph.add(np.repeat(origin, 2, axis=0))
    asked = faiss.SearchParametersHNSW(efSearch=2, sel=faiss.IDSelectorRange(1, 2), bounded_queue=False)
    return 0 not in graph.search(origin, 2, params=asked)[1]
