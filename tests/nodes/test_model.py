"""The standalone server checked against a dict.

After any sequence of writes, flushes, compactions, releases, restarts and power cuts, Strong reads match the model
(counts include duplicate keys), and older timestamps remain readable.
"""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from elanus.base.thresholds import Thresholds
from elanus.index.scalars import default_indexes, lookups
from elanus.model.requests import Comparison, SearchRequest, WriteCondition
from elanus.model.types import DataType
from elanus.nodes.coordinator.jobs import index_builds
from elanus.nodes.coordinator.jobs.compaction import policy as compaction_policy
from elanus.nodes.query import bundles
from elanus.testing.client import REPEATED_KEYS, STRONG
from elanus.testing.harness.standalone import Options, World
from elanus.testing.thresholds import as_environment
from tests.nodes.node_calls import Client, at, python_values, row, run
from tests.nodes.reads.test_merged_searches import open_dispatcher, search

PARTITIONS = ("_default", "p")
KEYS = st.integers(0, 11)
SOME = st.sets(KEYS, min_size=1, max_size=5).map(sorted)
PARTITION = st.sampled_from(PARTITIONS)
MOST_PAST = 6
NEWER = WriteCondition("value", Comparison.GREATER)


class Version(NamedTuple):
    partition: str
    value: int


class Model:
    """Rows by key, oldest first."""

    def __init__(self) -> None:
        self.rows: dict[int, list[Version]] = {}

    def copy(self) -> Model:
        made = Model()
        made.rows = {key: list(versions) for key, versions in self.rows.items()}
        return made

    def insert(self, keys: list[int], partition: str, value: int) -> None:
        for key in keys:
            self.rows.setdefault(key, []).append(Version(partition, value))

    def delete(self, keys: list[int], partition: str) -> None:
        for key in keys:
            retained = [one for one in self.rows.get(key, []) if partition and one.partition != partition]
            self.rows[key] = retained
            if not retained:
                del self.rows[key]

    def newest(self, partition: str = "") -> dict[int, int]:
        found = {
            key: [one.value for one in versions if partition in ("", one.partition)]
            for key, versions in self.rows.items()
        }
        return {key: values[-1] for key, values in sorted(found.items()) if values}

    def count(self) -> int:
        return sum(map(len, self.rows.values()))


WRITES = st.one_of(
    st.tuples(st.just("insert"), SOME, PARTITION),
    st.tuples(st.just("upsert"), SOME, PARTITION),
    st.tuples(st.just("patch"), SOME, PARTITION),
    st.tuples(st.just("raise"), st.tuples(SOME, st.integers(0, 25)), PARTITION),
    st.tuples(st.just("delete"), SOME, st.sampled_from(("", *PARTITIONS))),
    st.tuples(st.just("delete_where"), st.integers(0, 30), st.just("")),
)
UPKEEP = st.sampled_from(["flush", "flush", "compact", "rest", "restart", "crash", "power", "reload", "burst"])
STEPS = st.lists(st.one_of(WRITES, WRITES, UPKEEP), min_size=3, max_size=22)


class Player:
    """Applies steps to both the server and the model."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.client = Client(world)
        self.model = Model()
        self.past: list[tuple[int, dict[int, int]]] = []
        self.turn = 0

    async def write(self, kind: str, what: Any, partition: str) -> None:
        client, model, value = self.client, self.model, self.turn
        await self.world.sleep(0.002)
        match kind:
            case "insert":
                reply = await client.insert([row(key, value) for key in what], partition=partition)
                model.insert(what, partition, value)
            case "upsert":
                reply = await client.upsert([row(key, value) for key in what], partition=partition)
                model.delete(what, partition)
                model.insert(what, partition, value)
            case "patch":
                known = model.newest(partition)
                keys = [key for key in what if key in known]
                if not keys:
                    return
                patch = [{"id": key, "value": value} for key in keys]
                reply = await client.upsert(patch, partition=partition, partial_update=True)
                model.delete(keys, partition)
                model.insert(keys, partition, value)
            case "raise":
                (sent, value), known = what, model.newest(partition)
                reply = await client.upsert([row(key, value) for key in sent], partition=partition, condition=NEWER)
                keys = [key for key in sent if value > known.get(key, -1)]
                assert reply.written.tolist() == [sent.index(key) for key in keys]
                model.delete(keys, partition)
                model.insert(keys, partition, value)
            case "delete":
                reply = await client.delete_ids(what, partition=partition)
                model.delete(what, partition)
            case _:
                reply = await client.delete(f"value < {what}")
                matches = {(key, one.partition) for key, rows in model.rows.items() for one in rows if one.value < what}
                for key, home in matches:
                    model.delete([key], home)
        if reply.timestamp:
            self.past = [*self.past, (reply.timestamp, model.newest())][-MOST_PAST:]

    async def upkeep(self, kind: str) -> None:
        match kind:
            case "flush":
                await self.client.flush()
            case "compact":
                await self.client.compact()
            case "rest":
                await self.world.settle()
            case "restart":
                await self.world.restart()
            case "crash":
                await self.world.crash()
            case "power":
                await self.world.crash(power_seed=self.turn)
            case "reload":
                await self.client.release()
                await self.client.load()
            case "burst":
                await self.search_at_once()

    async def search_at_once(self) -> None:
        """Send searches that the proxy merges. One of them is invalid, and one is cancelled."""
        calls = open_dispatcher(self.world)
        request = SearchRequest(
            collection="c",
            queries=np.zeros((1, 2), np.float32),
            query_type=DataType.FLOAT_VECTOR,
            params={"topk": "50"},
            consistency=STRONG,
            partitions=("p",),
        )
        requests = [replace(request, queries=request.queries + offset) for offset in (0, 1, 2, 3, np.nan, 5, 6)]
        searches = [asyncio.ensure_future(search(calls, 0, request)) for request in requests]
        for _ in range(self.turn % 8):
            await asyncio.sleep(0)
        searches.pop().cancel()
        code, _ = await searches.pop(4)
        assert code == 1100
        for _, keys, _, _ in await asyncio.gather(*searches):
            assert sorted(keys) == list(self.model.newest("p"))

    async def compare(self) -> None:
        client, expected = self.client, self.model.newest()
        assert await client.values() == expected
        assert await client.count() == self.model.count()
        keys = list(expected)
        assert await client.ids('name in ["n1", "n4"]') == [key for key in keys if key in (1, 4)]
        assert await client.ids(limit=4, offset=3) == keys[3:7]
        reply = await client.search_reply([0, 0], 50, output_fields=("value",))
        found = dict(zip(python_values(reply.keys), python_values(reply.fields[0].column), strict=True))
        assert sorted(found) == keys
        assert await client.values(partitions=("p",)) == self.model.newest("p")
        for timestamp, then in self.past:
            assert await client.values(consistency=at(timestamp), iterator=True) == then

    async def play(self, steps: list[Any]) -> None:
        await self.client.create(shard_count=2, properties=REPEATED_KEYS)
        await self.client.create_partition("p")
        for step in steps:
            self.turn += 1
            if isinstance(step, str):
                await self.upkeep(step)
            else:
                await self.write(*step)
            await self.compare()


stories = given(steps=STEPS, codec=st.booleans(), seed=st.integers(0, 1000))


@pytest.mark.slow
@settings(max_examples=20, suppress_health_check=[HealthCheck.too_slow])
@stories
def test_any_sequence_of_steps_equals_the_model(steps: list[Any], codec: bool, seed: int) -> None:
    play(steps, codec, seed)


@pytest.mark.soak
@pytest.mark.extended
@settings(max_examples=100, suppress_health_check=[HealthCheck.too_slow])
@stories
def test_many_more_sequences_equal_the_model(steps: list[Any], codec: bool, seed: int) -> None:
    play(steps, codec, seed)


@pytest.mark.extended
@pytest.mark.parametrize("feature", ["default indexes", "bundles"])
def test_features_of_larger_collections_equal_the_model(feature: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other stories have too few rows and segments for them."""
    if feature == "bundles":
        for name, value in as_environment(Thresholds(bundle_members_min=1, segment_visit_us=1e9)).items():
            monkeypatch.setenv(name, value)
        spy = patch.object(bundles, "BundleReader", wraps=bundles.BundleReader)
    else:
        needs_index = compaction_policy.needs_index
        monkeypatch.setattr(default_indexes, "ROWS_MIN", 1)
        monkeypatch.setattr(default_indexes, "INTEGER_ROWS_MIN", 1)
        for module in (compaction_policy, index_builds):
            monkeypatch.setattr(module, "needs_index", lambda *arguments: needs_index(*arguments[:3], rows_min=1))
        spy = patch.object(lookups, "members", wraps=lookups.members)

    @settings(max_examples=15, suppress_health_check=[HealthCheck.too_slow])
    @stories
    def check(steps: list[Any], codec: bool, seed: int) -> None:
        play([("insert", list(range(12)), "p"), "flush", "rest", *steps], codec, seed)

    with spy as uses:
        check()
    assert uses.called


def play(steps: list[Any], codec: bool, seed: int) -> None:
    async def scenario(world: World) -> None:
        await Player(world).play(steps)

    run(scenario, Options(codec=codec, query_nodes=1 + seed % 2, log_file_bytes_max=8192), seed=seed)
