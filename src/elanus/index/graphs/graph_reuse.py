"""Decides whether the HNSW graph of a rewritten segment starts from that of an input, as Lucene's and Qdrant's do.

Links depend only on the vectors, so rows are matched by a hash of their vector. That needs no record of the merge, and
also keeps the links of a row that was upserted with the same vector. A collision could only cost one row good links.

Only the links among the rows that remain are taken over. The quantizer, the codes and the calibration are computed from
the new vectors, so nothing of an erased row reaches the new file.

Insertions build a graph as a full build does, but each repair of a removed row's neighbours lowers the recall a little.
So a graph is built in full once `REMOVED_SHARE_MAX` of its rows were deleted or replaced. Until then, each build's
calibration makes up for what the graph has lost.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.index.contract import BaseIndex, Floats
from elanus.index.duplicates import hash_rows
from elanus.index.file import INNER_BYTES, Trailer, map_faiss, read_trailer, split_nested
from elanus.index.native.builder import BaseGraph
from elanus.index.scan_only import SCAN_ONLY
from elanus.index.vectors import BLOCK_FLOATS, as_float32, prepare
from elanus.model.types import Metric

REMOVED_SHARE_MAX: Final = 0.5


class ReusedGraph(NamedTuple):
    """The links to start from, and the new graph's trailer with the history of those links. `alive` owns the former."""

    base: BaseGraph
    trailer: Trailer
    alive: object


def find_reusable_graph(base: BaseIndex | None, values: Floats, trailer: Trailer) -> ReusedGraph | None:
    """Return what a graph over `values`, which are normalized for COSINE, takes from `base`; None for a full build."""
    if base is None:
        return None
    data, old = base.data, read_trailer(base.data)
    if INNER_BYTES in old.params:
        data = split_nested(data, old)[0]
        old = read_trailer(data)
    if SCAN_ONLY in old.params or not old.efforts or _shape(old) != _shape(trailer):
        return None
    old_hashes = _hash_indexed_rows(base, trailer.metric)
    if len(old_hashes) != old.row_count:
        return None
    # These are the first rows with each vector, which alone are linked.
    _, old_rows, rows = np.intersect1d(old_hashes, hash_rows(values), return_indices=True)
    removed_share = old.removed_share + 1 - len(rows) / len(np.unique(old_hashes))
    if removed_share >= REMOVED_SHARE_MAX:
        return None
    trailer = msgspec.structs.replace(trailer, reused_rows=len(rows))
    new_rows = np.full(old.row_count, -1, np.int64)
    new_rows[old_rows] = rows
    graph, alive = map_faiss(data)
    trailer = msgspec.structs.replace(
        trailer, removed_share=removed_share, full_build_efforts=old.full_build_efforts or old.efforts
    )
    return ReusedGraph(BaseGraph(graph, new_rows), trailer, alive)


def _shape(trailer: Trailer) -> tuple[object, ...]:
    """Return what two graphs must have in common to share links."""
    params = trailer.params
    return trailer.index_type, trailer.metric, trailer.dimension, params.get("M"), params.get("efConstruction")


def _hash_indexed_rows(base: BaseIndex, metric: Metric) -> npt.NDArray[np.uint64]:
    """Hash the vectors as the base's build saw them, a block at a time."""
    step = math.ceil(BLOCK_FLOATS / base.vectors.shape[1])
    blocks = (as_float32(base.vectors[start : start + step]) for start in range(0, len(base.vectors), step))
    hashes = np.concatenate([hash_rows(prepare(block, metric)) for block in blocks])
    return hashes if base.non_null is None else hashes[base.non_null]
