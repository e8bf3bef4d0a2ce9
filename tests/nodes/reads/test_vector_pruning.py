"""Pruning segments by vector distance skips many segments and does not change results."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

from elanus.model.reads import Hits, QueryResult, VectorQuery
from elanus.model.requests import CompactRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.search.vector_pruning import ByNode, PruningPlan, SegmentRegions
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import ID, VALUE, Client, Row, run

DIMENSION = 8
KEY = FieldSchema(0, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}, is_clustering_key=True)
FIELDS = (ID, KEY, VALUE)
TOPICS = 12
MAJOR = CompactRequest(collection="c", major=True)


class History:
    """Inserts, updates and deletes rows clustered around a few topics."""

    def __init__(self, client: Client, seed: int, spread: float) -> None:
        self.client = client
        self.rng = np.random.default_rng(seed)
        self.topics = self.rng.normal(size=(TOPICS, DIMENSION))
        self.spread = spread
        self.keys = 0

    def vector(self) -> list[float]:
        topic = self.topics[self.rng.integers(TOPICS)]
        return np.float32(topic + self.spread * self.rng.normal(size=DIMENSION)).tolist()

    def rows(self, keys: range) -> list[Row]:
        return [{"id": key, "v": self.vector(), "value": key % 10} for key in keys]

    async def step(self, kind: str) -> None:
        some = int(self.rng.integers(0, max(1, self.keys - 40)))
        match kind:
            case "insert":
                await self.client.insert(self.rows(range(self.keys, self.keys + 120)))
                self.keys += 120
            case "upsert":
                await self.client.upsert(self.rows(range(some, some + 30)))
            case "delete":
                await self.client.delete_ids(list(range(some, some + 30)))
            case "flush":
                await self.client.flush()
            case "compact" | "cluster":
                await self.client.compact(major=kind == "cluster")
            case "restart":
                await self.client.world.restart()  # type: ignore[attr-defined]

    async def answers(self) -> list[Any]:
        """Return results of a plain search, one larger than a topic, a filtered search and a range search."""
        found = []
        for query in [self.vector() for _ in range(2)]:
            found.append(await self.client.search(query, 5))
            found.append(await self.client.search(query, 150))
            found.append(await self.client.search(query, 5, filter="value == 3"))
            found.append(await self.client.search(query, 100, params={"radius": "0.5"}))
        return found


FIRST = ("insert", "insert", "flush", "insert", "flush", "delete", "upsert", "flush", "cluster")
FURTHER = (("COSINE", 0.05), ("IP", 0.05), ("L2", 1.0))
LATER = ("insert", "upsert", "delete", "flush", "compact", "cluster", "restart")


def noted(patch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """Record the opened and total segment counts of each search that prunes."""
    opened: list[tuple[int, int]] = []
    left = PruningPlan.left

    def noting(self: PruningPlan, parts: Sequence[Hits | QueryResult], vector: VectorQuery) -> ByNode:
        found = left(self, parts, vector)
        count = sum(map(len, self.requested.values()))
        opened.append((count - len(self.others) + sum(map(len, found.values())), count))
        return found

    patch.setattr(PruningPlan, "left", noting)
    return opened


@pytest.mark.slow
@pytest.mark.parametrize(
    ("metric", "spread"), [("L2", 0.05), *(pytest.param(*one, marks=pytest.mark.extended) for one in FURTHER)]
)
def test_pruning_does_not_change_results(metric: str, spread: float, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = noted(monkeypatch)

    async def scenario(world: World) -> None:
        history = History(Client(world, fields=FIELDS), int(10 * spread), spread)
        await history.client.create(metric=metric)
        for step in (*FIRST, *LATER):
            await history.step(step)
            if step in ("insert", "flush"):
                continue
            state = history.rng.bit_generator.state
            found = await history.answers()
            history.rng.bit_generator.state = state
            with monkeypatch.context() as patch:
                patch.setattr(SegmentRegions, "plan_phases", lambda *_: None)
                assert await history.answers() == found, step

    run(scenario, Options(segment_bytes_max=6000, codec=metric == "COSINE"))
    assert opened


@pytest.mark.slow
def test_few_segments_are_opened_and_fewer_with_approximate_pruning(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = noted(monkeypatch)

    async def scenario(world: World) -> None:
        history = History(Client(world, fields=FIELDS), 1, 0.05)
        await history.client.create()
        for _ in range(20):
            await history.step("insert")
        await history.step("flush")
        await history.step("cluster")
        assert (await history.client.proxy.compact(MAJOR)).compaction_id == -1
        queries = [history.vector() for _ in range(20)]
        for query in queries:
            await history.client.search(query, 10)
        shares = [few / count for few, count in opened]
        assert min(count for _, count in opened) >= 20 and len(shares) == 20 and np.mean(shares) < 0.2
        opened.clear()
        for owned in world.process.streaming._channels.values():
            owned.delegator.services.segment_ratio = 0.4
        for query in queries:
            assert len(await history.client.search(query, 10)) == 10
            assert len(await history.client.search(query, 1500)) == 1500
        assert max(few for few, _ in opened[::2]) <= 2 and min(few for few, _ in opened[1::2]) > 10
        # An iterator must search all segments: a row missed in one batch would never be returned.
        iterates = {"params": {"iterator": "true"}}
        between = [(0.5 * (one + other)).tolist() for one, other in pairwise(history.topics)]
        found = [await history.client.search(query, 20, **iterates) for query in between]
        monkeypatch.setattr(SegmentRegions, "plan_phases", lambda *_: None)
        assert [await history.client.search(query, 20, **iterates) for query in between] == found

    run(scenario, Options(segment_bytes_max=3500))
