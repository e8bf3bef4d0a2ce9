"""On a small cache, a larger search makes a few requests for each hit, and loses none."""

from __future__ import annotations

import asyncio
import gc
from collections import defaultdict
from typing import Any
from weakref import WeakSet

import numpy as np
import pytest

from elanus.model.columns import Column
from elanus.model.reads import Grouping, Hits
from elanus.model.types import DataType, Metric
from elanus.nodes.query.sealed_reader import SealedReader
from elanus.objects.sparse_copy import SparseCopy
from elanus.search.grouping import collector
from elanus.testing.conformance.distributions import CORPUS, Distribution
from tests.nodes.query.test_small_cache import GROUP, KEYS, PLAIN, K, Node, _small_files

__all__ = ["_small_files"]
pytestmark = pytest.mark.extended

EUCLIDEAN = next(distribution for distribution in CORPUS if distribution.metric is Metric.L2)


async def search_counting(node: Node, numbers: np.ndarray, **options: Any) -> tuple[Hits, int]:
    searching = asyncio.ensure_future(node.search(numbers, **options))
    request_count = await node.count_requests(searching)
    return searching.result(), request_count


@pytest.mark.parametrize(("query_count", "k"), [(1, 100), (10, K)])
def test_a_search_that_outgrows_the_overdraft_keeps_its_scores(
    query_count: int, k: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(0.12)
    monkeypatch.setattr("elanus.index.rescoring.DIRECT_BYTES_FACTOR", 0)

    async def scenario() -> None:
        await node.settle()
        monkeypatch.delattr(SealedReader, "_read_in_turn")
        numbers = node.draw(query_count)
        before_bytes = node.bucket.read_bytes
        hits, request_count = await search_counting(node, numbers, k=k)
        assert node.bucket.read_bytes - before_bytes > 0.5 * node.cache_bytes
        assert request_count <= 7 * query_count * k
        truth = node.data.truth(node.metric).ranking[numbers, :k]
        assert np.mean(list(map(np.isin, truth, hits.keys.values.reshape(truth.shape)))) >= 0.98

    node.play(scenario)


def test_replaced_copies_are_unmapped_without_a_garbage_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deleted file takes disk space for as long as it is mapped."""
    node = Node(0.12)
    alive: WeakSet[SparseCopy] = WeakSet()
    adopt_tail = SparseCopy.adopt_tail
    monkeypatch.setattr(SparseCopy, "adopt_tail", lambda copy, start: alive.add(copy) or adopt_tail(copy, start))
    monkeypatch.setattr("elanus.index.rescoring.DIRECT_BYTES_FACTOR", 0)
    grouping = Grouping(field_id=GROUP, data_type=DataType.INT64, size=3, is_strict=True)

    async def scenario() -> None:
        await node.load()
        for options in ({"k": 60}, {"grouping": grouping}, {"radius": -2.0, "range_filter": 0.5}):
            await node.search(node.draw(3), **options)
            await asyncio.sleep(1)
            assert set(alive) <= {copy.sparse for copy in node.node._loaded.file_cache.ledger.copies}, options

    gc.disable()
    try:
        node.play(scenario)
    finally:
        gc.enable()


@pytest.mark.parametrize(("share", "distribution"), [(0.5, PLAIN), (0.12, PLAIN), (0.12, EUCLIDEAN)])
def test_pages_by_range_filter_lose_no_row(share: float, distribution: Distribution) -> None:
    node = Node(share, distribution)
    sign = 1 if node.metric.larger_is_better else -1

    async def scenario() -> None:
        await node.settle()
        numbers = node.draw()
        keys = []
        bound = 2.0 if node.metric.larger_is_better else 0.0
        for _ in range(15):
            hits = await node.search(numbers, k=20, radius=-sign * 1e30, range_filter=bound)
            keys += hits.keys.values.tolist()
            bound = float(hits.scores[-1])
        scores = node.data.scores(node.metric)[numbers[0]]
        assert set(KEYS[sign * (scores - bound) > 1e-5 * abs(bound)]) <= set(keys) and len(set(keys)) > 250

    node.play(scenario)


def test_a_batch_with_a_range_filter_reads_no_column_twice() -> None:
    node = Node(0.12)

    async def scenario() -> None:
        await node.settle()
        numbers = node.draw(10)
        scores = node.data.scores(node.metric)[numbers]
        bound = float(np.sort(scores[0])[-300])
        before_bytes = node.bucket.read_bytes
        hits = await node.search(numbers, radius=-2.0, range_filter=bound)
        assert node.bucket.read_bytes - before_bytes < 1.5 * node.cache_bytes / 0.12
        best = np.sort(np.where(scores <= bound, scores, -2.0))[:, : -K - 1 : -1]
        assert hits.scores == pytest.approx(best.ravel(), abs=1e-2)

    node.play(scenario)


MEMBER_RANK_MAX = 256
"""A group that need not be full has at least its members among this many nearest rows."""
GROUPINGS = {
    "one": {},
    "three": {"size": 3},
    "strict": {"size": 3, "is_strict": True},
    "among": {"size": 2, "is_strict": True, "among": Column(np.arange(0, 100, 3))},
}


@pytest.mark.parametrize(
    ("name", "share", "variant"),
    [
        *((name, 0.12, "") for name in GROUPINGS),
        ("three", 0.5, ""),
        ("strict", 0.12, "in turns"),
        ("strict", 0.12, "few groups"),
        ("strict", 0.45, "one cached segment"),
    ],
)
def test_groups_have_their_best_members(name: str, share: float, variant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(share)
    grouping = Grouping(field_id=GROUP, data_type=DataType.INT64, **GROUPINGS[name])
    tenant_count = 7 if variant == "few groups" else 100
    passes = tenant_count > KEYS % 100
    if grouping.among is not None:
        passes &= np.isin(KEYS % 100, grouping.among.values)
    if variant == "in turns":
        monkeypatch.setattr(collector, "ENTRIES_MAX", 600)

    def check_hits(number: int, keys: np.ndarray, scores: np.ndarray) -> None:
        exact = node.data.scores(node.metric)[number]
        ranking = KEYS[passes][np.argsort(-exact[passes])]
        members = defaultdict[int, list[int]](list)
        for key in ranking.tolist():
            members[key % 100].append(key)
        best = np.concatenate([own[: grouping.size] for own in members.values()][:K])
        needed = best if grouping.is_strict or grouping.size == 1 else best[np.isin(best, ranking[:MEMBER_RANK_MAX])]
        assert set(needed) <= set(keys) <= set(best)
        assert scores == pytest.approx(exact[keys], abs=1e-5)

    async def scenario() -> None:
        await node.load()
        for _ in range(12 if variant == "one cached segment" else 0):
            await node.search(node.draw(), segments=(2,))
            await asyncio.sleep(2)
        for numbers in map(node.draw, (1, 1, 3)):
            filter_text = f"tenant < {tenant_count}"
            hits, request_count = await search_counting(node, numbers, grouping=grouping, filter_text=filter_text)
            assert request_count <= 12 * len(numbers) * K * grouping.size
            for number, line in zip(numbers, np.split(np.arange(len(hits.scores)), hits.counts.cumsum()), strict=False):
                check_hits(number, hits.keys.values[line], hits.scores[line])

    node.play(scenario)
