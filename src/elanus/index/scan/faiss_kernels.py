"""The only module that imports faiss: typed wrappers for its distance kernels, and its thread settings.

Every kernel that takes row numbers computes a *pair score* from the two vectors alone, with the same instructions as
faiss's own indexes, so the score does not depend on the rest of the batch. `scan` sums in a different order for some
dimensions and may differ in the last bits; callers select with it and report the pair score.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import ModuleType
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt

from elanus.base.limits import MIB
from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.base.runtime.thread_pools import lower_thread_priority, run_long_step
from elanus.index.contract import Bytes, Floats, RowMask, Rows
from elanus.index.progress import is_low_priority, stop_if_abandoned
from elanus.model.types import Metric

LONG_BYTES: Final = 16 * MIB
"""The total size of the vectors, in bytes, at which an index build starts to take seconds.

A build of at least this size runs in steps, and chooses its thread count and priority again for each step.
"""


class FaissIndex(Protocol):
    """What Elanus uses of a faiss index, which has `ntotal` vectors of `d` dimensions. faiss has no type stubs."""

    d: int
    ntotal: int
    metric_type: int

    def add(self, vectors: np.ndarray) -> None: ...

    def search(self, queries: np.ndarray, k: int, params: object = None) -> tuple[np.ndarray, Rows]: ...


class FaissGraph(FaissIndex, Protocol):
    """A faiss HNSW index. `hnsw` holds the links, and `storage` is the index that holds the vectors or their codes."""

    hnsw: Any
    storage: Any


@cache
def library() -> ModuleType:
    """Import faiss on first use (about 60 ms).

    Its threads are set to sleep at barriers. Spinning on shared cores stretches a build with many small steps, such as
    product quantization, from seconds to minutes.
    """
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    import faiss

    return faiss


def disable_signal_polling() -> None:
    """Stop faiss from polling Python for signals. A server receives its signals on the event loop.

    The poll takes the GIL in every search and periodically on every build thread. A thread that yields the GIL to a
    build thread has to wait until that thread gets a core.
    """
    library().InterruptCallback.clear_instance()


def initialize_thread(threads: int = 1) -> None:
    """Set the number of OpenMP threads that faiss uses for the calling thread.

    Serving threads call this once at startup; builds set it for their duration.
    """
    library().omp_set_num_threads(threads)


def thread_limit() -> int:
    """Return the number of OpenMP threads that faiss uses for the calling thread."""
    return int(library().omp_get_max_threads())


@contextmanager
def threads_set(threads: int) -> Iterator[None]:
    """Set the calling thread's faiss thread count for the duration of the block."""
    before = thread_limit()
    initialize_thread(threads)
    try:
        yield
    finally:
        initialize_thread(before)


def fill_graph(index: FaissGraph, vectors: Floats | Bytes) -> None:
    """Add all vectors to an empty faiss graph, as one step of a build."""
    run_build_step(partial(index.add, vectors), vectors.nbytes)


def run_build_step[T](step: Callable[[], T], vector_bytes: int) -> T:
    """Run a step of a build over `vector_bytes`. It must release the GIL, and use at most `thread_limit()` threads.

    The threads and the priority of a large build are chosen again for each step, so it adapts when searches begin.
    """
    stop_if_abandoned()
    if vector_bytes < LONG_BYTES:
        return step()
    threads = LONG_WORK.limit_threads(thread_limit())
    yields = is_low_priority()

    def run() -> T:
        if yields:
            lower_thread_priority()
        initialize_thread(threads)
        return step()

    return run_long_step(run)


def faiss_metric(metric: Metric) -> int:
    """Return faiss's enum for the metric. COSINE is inner product over normalized vectors."""
    return int(library().METRIC_L2 if metric is Metric.L2 else library().METRIC_INNER_PRODUCT)


def selector(mask: RowMask) -> Any:
    """Return a faiss `IDSelectorBitmap` of the mask's rows. The selector keeps the mask's cached bitmap alive."""
    return library().IDSelectorBitmap(mask.bits)


def scan(query: Floats, vectors: Floats, squared_distance: bool) -> Floats:
    """Return the inner products or squared distances (n,) of one query (dim,) with all vectors."""
    faiss = library()
    count, dimension = vectors.shape
    out = np.empty(count, np.float32)
    kernel = faiss.fvec_L2sqr_ny if squared_distance else faiss.fvec_inner_products_ny
    kernel(faiss.swig_ptr(out), faiss.swig_ptr(query), faiss.swig_ptr(vectors), dimension, count)
    return out


def scan_rows(query: Floats, vectors: Floats, rows: Rows, squared_distance: bool) -> Floats:
    """Return the inner products or squared distances (m,) of one query (dim,) with `vectors[rows]`, without a copy."""
    faiss = library()
    out = np.empty(len(rows), np.float32)
    kernel = faiss.fvec_L2sqr_by_idx if squared_distance else faiss.fvec_inner_products_by_idx
    pointer = faiss.swig_ptr
    kernel(pointer(out), pointer(query), pointer(vectors), pointer(rows), vectors.shape[1], 1, len(rows))
    return out


def score_pairs(queries: Floats, positions: Rows, vectors: Floats, rows: Rows, squared_distance: bool) -> Floats:
    """Return the inner product or squared distance (m,) of each `queries[positions[i]]` with `vectors[rows[i]]`."""
    faiss = library()
    out = np.empty(len(rows), np.float32)
    kernel = faiss.pairwise_indexed_L2sqr if squared_distance else faiss.pairwise_indexed_inner_product
    pointer = faiss.swig_ptr
    kernel(
        vectors.shape[1], len(rows), pointer(queries), pointer(positions), pointer(vectors), pointer(rows), pointer(out)
    )
    return out


def hamming(query: Bytes, vectors: Bytes) -> npt.NDArray[np.int32]:
    """Return the Hamming distances (n,) of one query (width,) to the vectors (n, width)."""
    faiss = library()
    out = np.empty(len(vectors), np.int32)
    pointer = faiss.swig_ptr
    try:
        faiss.hammings(pointer(query), pointer(vectors), 1, len(vectors), vectors.shape[1], pointer(out))
    except RuntimeError:  # faiss 1.14 takes only multiples of 64 bits
        np.bitwise_count(vectors ^ query).sum(axis=1, dtype=np.int32, out=out)
    return out
