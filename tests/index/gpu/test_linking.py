"""A device's graphs are as good as the kernel's. With `TEST_DEVICE=cuda`, they are larger and linked on a GPU."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.index import registry
from elanus.index.autoindex import HNSW_PARAMS
from elanus.index.contract import ResolvedIndex, RowMask, VectorIndex
from elanus.index.declaration import FLOAT_METRICS
from elanus.index.gpu.job import TORCH_CPU
from elanus.index.native import builder
from elanus.index.native.graph import KERNEL
from elanus.index.progress import BuildProgress
from elanus.index.segment_build import build_for_segment
from elanus.index.vectors import Residency
from elanus.model.types import Metric
from elanus.nodes.data.device import BuildDevice, DeviceLease
from elanus.testing.conformance import index as conformance
from elanus.testing.conformance.datasets import Data
from elanus.testing.conformance.distributions import CORPUS, EMBEDDING_CORPUS, Distribution
from elanus.testing.conformance.recall import check_recall, measure_served_recall, search_counting
from tests.support.devices import DEVICE, running_device
from tests.support.embeddings import read_demo_embeddings

pytestmark = pytest.mark.extended

ROWS = 3000 if DEVICE == TORCH_CPU else 20_000
EFS = (10, 14, 20, 28, 40, 56, 80)
RECALL_LOSS_MAX = 0.003
KNOWN_LOSSES = ("one frequent vector, COSINE", "foreign queries, COSINE", "another modality, COSINE")


@pytest.fixture(scope="module")
def device() -> Iterator[BuildDevice]:
    assert KERNEL.wait()
    with running_device() as running:
        yield running


def build(
    stored: np.ndarray, metric: Metric, lease: DeviceLease | None, non_null: np.ndarray | None = None, **params: int
) -> VectorIndex:
    resolved = ResolvedIndex("HNSW", metric, HNSW_PARAMS | params, True, linker=lease)
    return registry.load(memoryview(b"".join(build_for_segment(resolved, stored, 1, non_null).parts)))


@pytest.mark.parametrize("metric", [Metric.COSINE, Metric.L2, Metric.IP])
def test_nulls_copies_and_far_rows_keep_their_treatment(device: BuildDevice, metric: Metric) -> None:
    random, lease = np.random.default_rng(0), DeviceLease(device, BuildProgress())
    stored, queries = np.split(read_demo_embeddings()[:2650, :70] + np.float32(0.02), [2600])
    stored, non_null = (stored * random.uniform(0.7, 1.3, (2600, 1))).astype(np.float16), random.random(2600) > 0.1
    stored[::40] = stored[0]
    index = build(stored, metric, lease, non_null, M=8, efConstruction=48)
    assert (lease.linked_on, lease.failure) == (DEVICE, "")
    assert measure_served_recall(index, Data(stored, queries), 10, RowMask.of(non_null), Residency.MEMORY) >= 0.95
    assert not index.walks_column
    reached = index.search(queries[:1], 2600, None, {"ef": 2600}).rows[0]
    assert non_null[reached[reached >= 0]].all()
    assert np.count_nonzero(reached >= 0) >= 0.99 * non_null.sum()


def test_distances_that_could_overflow_are_left_to_the_cpu(device: BuildDevice) -> None:
    random, lease = np.random.default_rng(0), DeviceLease(device, BuildProgress())
    stored = random.standard_normal((1100, 8), np.float32) @ random.standard_normal((8, 64), np.float32)
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(builder, "INT32_MAX", 2 * 128**2 * 64)
        index = build(stored, Metric.IP, lease)
    assert (lease.linked_on, lease.failure) == ("", "")
    assert measure_served_recall(index, Data(stored, stored[:50]), 10, None, Residency.MEMORY) >= 0.95


@pytest.mark.soak
@pytest.mark.parametrize("distribution", [*CORPUS, *EMBEDDING_CORPUS], ids=lambda one: one.label)
def test_the_corpus_has_the_kernels_recall_for_as_many_distances(
    device: BuildDevice, distribution: Distribution
) -> None:
    if distribution in EMBEDDING_CORPUS:
        data = distribution.draw(min(ROWS, 5500), 1000, 384, real=read_demo_embeddings())
    else:
        data = distribution.draw(ROWS, 2000, 72)
    lease = DeviceLease(device, BuildProgress())
    index = build(data.stored, distribution.metric, lease)
    if index.walks_column:
        pytest.skip("SQ8 codes do not suit these vectors")
    assert lease.linked_on == DEVICE
    check_recall(index, distribution, data)
    points = np.array([search_counting(index, data, {"ef": ef}) for ef in EFS])
    recalls, distances = points[points[:, 1].argsort()].T  # A narrow walk that gives up costs more than a wider one.
    kernel = build(data.stored, distribution.metric, None)
    expected, spent = np.array([search_counting(kernel, data, {"ef": ef}) for ef in EFS[2:-1]]).T
    loss = (expected - np.interp(spent, distances, np.maximum.accumulate(recalls))).mean()
    if distribution.label in KNOWN_LOSSES and RECALL_LOSS_MAX < loss <= 2 * RECALL_LOSS_MAX:
        pytest.xfail(f"its rows have more links, so for as many distances it finds {loss:.4f} less")
    assert loss <= RECALL_LOSS_MAX


@pytest.mark.soak
@pytest.mark.parametrize(
    "case",
    [one for one in conformance.index_cases() if one.index_type.startswith("HNSW") and one.metric in FLOAT_METRICS],
    ids=lambda case: case.label,
)
def test_every_graph_type_conforms(
    device: BuildDevice, case: conformance.IndexCase, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease, resolve = DeviceLease(device, BuildProgress()), registry.resolve
    monkeypatch.setattr(registry, "resolve", lambda *given: replace(resolve(*given), linker=lease))
    monkeypatch.setattr(conformance, "_FILES", {})
    for check in set(conformance.CHECKS) - {conformance.check_time}:
        check(case)
    assert (lease.linked_on, lease.failure) == (DEVICE, "")


@pytest.mark.skipif(DEVICE == TORCH_CPU, reason="Triton needs a GPU: set TEST_DEVICE=cuda")
@pytest.mark.parametrize("dimension", [128, 768])
def test_the_triton_kernel_equals_the_plain_code(dimension: int) -> None:
    import torch

    from elanus.index.gpu import linking, nearest

    generator = torch.Generator(DEVICE).manual_seed(dimension)
    codes = torch.randint(-128, 128, (20_480, dimension), dtype=torch.int8, device=DEVICE, generator=generator)
    codes[5000:9000] = codes[:4000]  # Their distances tie.
    terms = codes.int().square().sum(1).int()
    for start, stop in (0, 128), (1920, 2304), (16_384, 20_480):
        (best, rows), (plain_best, plain_rows) = (
            module.find_best_of_bins(codes, terms, start, stop, linking.BINS) for module in (nearest, linking)
        )
        is_found = best != linking.NO_DISTANCE
        assert torch.equal(best, plain_best)
        assert torch.equal(rows[is_found].long(), plain_rows[is_found])
