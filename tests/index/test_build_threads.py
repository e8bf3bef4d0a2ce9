"""Index builds use the threads they are given, measured by the CPU time of threads other than the caller.

BLAS threads are disabled, so any work on another thread was assigned by the build.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from elanus.index import registry
from elanus.index.scan import faiss_kernels
from elanus.index.scan.faiss_kernels import library
from elanus.testing.conformance.index import IndexCase, index_cases

SHARE_MIN = 0.02
"""On a busy machine the second thread starts late; on an idle one its share is 0.1 to 0.5."""
BUILDS_MAX = 10
CASES = {case.index_type: case for case in reversed(list(index_cases()))}
CHEAP = ("SPARSE_INVERTED_INDEX", "SPARSE_WAND")
"""Types that build in milliseconds per thousand rows on one thread."""


@pytest.fixture(autouse=True)
def _matrices_in_one_thread() -> Iterator[None]:
    library()
    with threadpool_limits(1, "blas"):
        yield


def share_of_others(case: IndexCase, threads: int) -> float:
    """Return the fraction of a build's CPU time spent outside the calling thread."""
    all_s, own_s = time.process_time(), time.thread_time()
    registry.build(case.resolved, case.data.buildable, threads)
    all_s, own_s = time.process_time() - all_s, time.thread_time() - own_s
    return (all_s - own_s) / all_s


@pytest.mark.parametrize("long_bytes", [0, faiss_kernels.LONG_BYTES])
def test_graph_build_uses_callers_thread_limit_at_any_priority(
    monkeypatch: pytest.MonkeyPatch, long_bytes: int
) -> None:
    class Graph:
        def add(self, vectors: np.ndarray) -> None:
            seen.append((len(vectors), faiss_kernels.thread_limit(), threading.get_ident() == caller))

    seen: list[tuple[int, int, bool]] = []
    caller = threading.get_ident()
    monkeypatch.setattr(faiss_kernels, "LONG_BYTES", long_bytes)
    with faiss_kernels.threads_set(3):
        faiss_kernels.fill_graph(Graph(), np.ones((5, 4), np.float32))
    assert seen == [(5, 3, long_bytes > 0)]


def test_faiss_signal_polling_can_be_disabled() -> None:
    faiss = library()
    faiss.PythonInterruptCallback.reset()
    assert faiss.InterruptCallback.get_period_hint(1 << 40) == 1
    faiss_kernels.disable_signal_polling()
    assert faiss.InterruptCallback.get_period_hint(1 << 40) > 1 << 20


@pytest.mark.extended
@pytest.mark.parametrize(
    "case", [case for name, case in CASES.items() if name not in CHEAP], ids=lambda case: case.label
)
@pytest.mark.sampled(2)
def test_threads_share_a_build(case: IndexCase) -> None:
    registry.build(case.resolved, case.data.buildable, 1)
    # Threads of earlier work, such as spinning OpenMP workers, only ever add to the share, so the lowest one counts.
    assert any(share_of_others(case, 1) < SHARE_MIN for _ in range(BUILDS_MAX))
    assert any(share_of_others(case, 2) > SHARE_MIN for _ in range(BUILDS_MAX))
