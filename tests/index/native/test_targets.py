"""The graph kernel compiles for every instruction set, and gives the same bits on each."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping

import numpy as np
import pytest

from elanus.base.native.program import load
from elanus.base.native.targets import TARGETS, usable_targets
from elanus.index.contract import RowMask
from elanus.index.graphs.walk_codes import allocate_codes, encode_block
from elanus.index.native.builder import build_graph
from elanus.index.native.graph import KERNEL, KernelGraph, Widths
from elanus.index.scan.faiss_kernels import faiss_metric, library
from elanus.index.scan.refine import quantizer
from elanus.index.vectors import Vectors, normalize
from elanus.model.types import Metric

pytestmark = pytest.mark.extended

ROWS = 150
DIMENSION = 384 + 32 + 16 + 8 + 3
"""It has a part for each width of the kernel's loops."""


def digest_of(entries: Mapping[str, Callable[..., int]]) -> str:
    """Return a hash of the graphs, rows and scores that these entry points give for each metric and vector type."""
    digest, rng, faiss = hashlib.sha256(), np.random.default_rng(3), library()
    vectors, queries = np.split((40 * rng.normal(size=(ROWS + 3, DIMENSION))).astype(np.float32), [ROWS])
    queries[0] *= 50
    halves = (vectors.view(np.uint32) >> 16).astype(np.uint16)
    columns = vectors, vectors.astype(np.float16), halves, vectors.clip(-128, 127).astype(np.int8)
    mask = RowMask.of(np.arange(ROWS) % 3 == 0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KERNEL, "entries", entries)
        for metric in (Metric.L2, Metric.IP, Metric.COSINE):
            values = normalize(vectors) if metric is Metric.COSINE else vectors
            coded = faiss.IndexHNSWSQ(DIMENSION, quantizer("BYTE"), 4, faiss_metric(metric))
            for index in (coded, faiss.IndexHNSWFlat(DIMENSION, 4, faiss_metric(metric))):
                index.train(values)
                build_graph(index, values, metric, 1)
                digest.update(faiss.serialize_index(index))
                graph = KernelGraph.of(index, index.storage, metric, index)
                assert graph is not None
                codes = allocate_codes(len(values), values)
                encode_block(codes, 0, values)
                digest.update(codes.rows.tobytes())
                for one in (
                    graph,
                    graph.on_two_bits(*codes),
                    *(graph.scored_by(Vectors(column)) for column in columns),
                ):
                    searches = [one.walk(5, None, Widths.fixed(9)), one.walk(5, mask, Widths(9, 1.5, 20, 9, ROWS))]
                    for search in searches + ([one.scan(5, mask, 1e3)] if one.has_codes else []):
                        found, short = search.run(queries)
                        assert not short
                        digest.update(found.rows.tobytes() + found.scores.tobytes())
    return digest.hexdigest()


def test_all_targets_compile_and_those_of_this_cpu_give_the_same_bits() -> None:
    pytest.importorskip("numba", reason="numba is not installed: nothing is compiled")
    assert KERNEL.compile(list(TARGETS.values())) is not None
    digests = {}
    for target in usable_targets():
        image = KERNEL.compile([target])
        assert image is not None
        digests[target.name] = digest_of(load(image))
    assert len(set(digests.values())) == 1, digests
