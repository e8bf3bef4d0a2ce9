"""`elanus rebuild` on a replica that lacks random objects gives the rows of the point that it prints, or refuses."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from functools import cache

import numpy as np
import pytest

from elanus.app.admin.rebuild import DataLossError, RebuildReport, rebuild_meta
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import MetaStore
from elanus.model.channel import hash_keys
from elanus.objects import paths
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, row
from elanus.testing.sim.cluster import Cluster
from elanus.testing.sim.scenario import VirtualCluster, simulate, simulate_unchecked
from elanus.wal.object_store.log import ObjectLog
from tests.testing.sim.mutants import with_short_runs

SHARD_COUNTS = {"a": 2, "b": 1}


@dataclass
class Primary:
    """What a lost cluster did. A write is (timestamp, collection, key, value or None for a delete)."""

    writes: list[tuple[int, str, int, int | None]] = field(default_factory=list)
    ever_stored: dict[str, bytes] = field(default_factory=dict)
    live_keys: list[str] = field(default_factory=list)
    ended_s: float = 0.0

    def values(self, name: str, points: tuple[int | None, ...]) -> dict[int, int]:
        """Return the rows of the shards that have a recovery point, at that point."""
        values = {
            key: value
            for timestamp, collection, key, value in self.writes
            if collection == name and timestamp <= (points[shard_of(name, key)] or 0)
        }
        return {key: value for key, value in values.items() if value is not None}


def shard_of(name: str, key: int) -> int:
    return int(hash_keys(np.array([key], np.int64))[0]) % SHARD_COUNTS[name]


@cache
def run_primary(seed: int) -> Primary:
    rng, primary = random.Random(seed), Primary()

    async def scenario(cluster: VirtualCluster) -> None:
        bucket = cluster.shape.bucket
        primary.ever_stored |= {name: bucket.look(name) or b"" for name in bucket.stored_keys()}
        put = bucket.put

        async def replicate(key: str, content: bytes) -> None:
            await put(key, content)
            if not primary.ended_s:
                primary.ever_stored[key] = content

        bucket.put = replicate  # type: ignore[method-assign]
        for name, shard_count in SHARD_COUNTS.items():
            await Client(cluster, name).create(shard_count=shard_count)
        for step in range(70):
            client, key = Client(cluster, rng.choice("aab")), rng.randrange(20)
            value = step if rng.random() < 0.8 else None
            reply = await (client.delete_ids([key]) if value is None else client.upsert([row(key, value)]))
            primary.writes.append((reply.timestamp, client.name, key, value))
            if rng.random() < 0.12 and step < 55:
                await client.flush()
                await cluster.sleep(1)
            if step == 30 and seed % 2:
                await cluster.stop()
                await cluster.start()
        primary.live_keys, primary.ended_s = bucket.stored_keys(), cluster.now_s()

    merges = seed >= 2
    simulate(scenario, seed=seed, make=(lambda plan, *rest: Cluster(with_short_runs(plan), *rest)) if merges else None)
    assert any(map(paths.parse_log_merged, primary.ever_stored)) == merges
    return primary


def check_replica(primary: Primary, keys: set[str]) -> RebuildReport:
    """Rebuild from these objects, accepting a loss only after a refusal, and compare the rows with the model's."""
    reports = []

    async def rebuild(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
        log = ObjectLog(runtime, objects, merges_slots=False)
        try:
            reports.append(await rebuild_meta(runtime, meta, objects, log, print))
            assert all(None not in points for points in reports[0].recovery_points.values())
            assert len(reports[0].recovery_points) == len(SHARD_COUNTS)
        except DataLossError:
            assert set(await objects.list("")) == keys and await meta.range("") == []
            reports.append(await rebuild_meta(runtime, meta, objects, log, print, allow_data_loss=True))
            assert reports[0].lost

    async def scenario(cluster: VirtualCluster) -> None:
        await cluster.sleep(primary.ended_s)
        for key in sorted(keys):
            await cluster.shape.bucket.put(key, primary.ever_stored[key])
        await cluster.operate(rebuild)
        await cluster.start()
        served = {}
        has_lost_ddl = any(loss.startswith("DDL operations after") for loss in reports[0].lost)
        for collection, points in reports[0].recovery_points.items():
            name = collection.removeprefix("default/")
            if has_lost_ddl:  # which may include the collection's index and its load
                await Client(cluster, name).index("vector", {"index_type": "FLAT", "metric_type": "L2"})
                await Client(cluster, name).load()
            values = await Client(cluster, name).values()
            with_point = {key: value for key, value in values.items() if points[shard_of(name, key)] is not None}
            assert with_point == primary.values(name, points)
            await Client(cluster, name).upsert([row(key, -1) for key in range(4)])
            served[name] = values | dict.fromkeys(range(4), -1)
        for name in list(served)[:1]:  # The other new rows stay in the WAL.
            await Client(cluster, name).flush()
        await cluster.stop()
        await cluster.start()
        assert {name: await Client(cluster, name).values() for name in served} == served

    simulate_unchecked(scenario)
    return reports[0]


@pytest.mark.extended
@pytest.mark.sampled(5)
@pytest.mark.parametrize("seed", range(200))
def test_rows_are_those_of_the_recovery_point(seed: int) -> None:
    rng, primary = random.Random(seed), run_primary(seed % 4)
    undeleted_share = rng.choice((0, 0.5, 1))
    keys = {*primary.live_keys, *(key for key in primary.ever_stored if rng.random() < undeleted_share)}
    kind = rng.choice(("", "wal/", "/merged/", "/truncated/", "/manifests/", "/segments/", "catalog/"))
    first_checkpoint = min(key for key in keys if key.startswith("catalog/"))
    candidates = [key for key in primary.live_keys if kind in key and key != first_checkpoint]
    check_replica(primary, keys - set(rng.sample(candidates, min(len(candidates), rng.choice((1, 1, 2, 5))))))


@pytest.mark.extended
def test_the_truncated_wal_replaces_a_missing_file_if_it_is_still_there() -> None:
    primary = run_primary(0)
    missing = {key for key in primary.live_keys if "/vector-" in key}
    assert check_replica(primary, set(primary.live_keys) - missing).lost
    whole = check_replica(primary, set(primary.ever_stored) - missing)
    assert not whole.lost
    assert max(max(filter(None, points)) for points in whole.recovery_points.values()) >= primary.writes[-1][0]
