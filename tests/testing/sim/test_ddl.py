"""DDL of every kind survives losing and rebuilding the meta store at any time."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Any

import pytest

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.rebuild import rebuild_meta
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import MetaStore, Transaction
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import CreateSnapshotRequest
from elanus.model.wal_records import DdlOperation
from elanus.nodes.coordinator.metadata import ddl
from elanus.nodes.coordinator.metadata.ddl_log import DdlLog
from elanus.nodes.streaming.channel import Channel
from elanus.objects.store import ObjectStore
from elanus.testing.client import Client, row
from elanus.testing.harness.ddl_workload import DdlWorkload
from elanus.testing.sim.run import MakeShape
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectLog

LOSSES = 2
ACTS_S_MAX = 3.0
SNAPSHOT_S = 3.0
FAULTS = ("meta_full", "meta_full", "meta_full", "meta_lost", "crash")
COORDINATORS = ("coordinator-1", "coordinator-2")


async def rebuild(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
    made = await rebuild_meta(runtime, meta, objects, ObjectLog(runtime, objects, merges_slots=False), lambda _: None)
    assert not made.lost, made.lost


async def lose_and_rebuild(cluster: VirtualCluster) -> None:
    await cluster.stop()
    cluster.lose_metadata()
    assert await cluster.operate(rebuild)
    await cluster.start()


def play(seed: int, make: MakeShape | None = None) -> None:
    rng = random.Random(seed)

    async def define(definer: DdlWorkload) -> None:
        while True:
            await definer.act()

    async def failure(cluster: VirtualCluster) -> None:
        while True:
            await cluster.sleep(rng.uniform(0.1, 1.0))
            cluster.inject(rng.choice(FAULTS), rng.choice(COORDINATORS), rng.uniform(0.1, 0.5))

    async def scenario(cluster: VirtualCluster) -> None:
        definer = DdlWorkload(cluster, rng)
        for _ in range(LOSSES):
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(0.1, ACTS_S_MAX)):
                    await asyncio.gather(define(definer), failure(cluster))
            await lose_and_rebuild(cluster)
            await definer.check()

    simulate(scenario, seed=seed, make=make)


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(3))
def test_ddl_survives_meta_store_loss(seed: int) -> None:
    play(seed)


@pytest.mark.slow
def test_collection_snapshot_survives_meta_store_loss() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = Client(cluster)
        await client.create()
        await client.upsert([row(1, 10)])
        await cluster.proxy.create_snapshot(CreateSnapshotRequest(collection=client.name, name="kept"))
        await lose_and_rebuild(cluster)
        (found,) = await cluster.proxy.list_snapshots(CollectionRequest(collection=client.name))
        assert found.name == "kept"

    simulate(scenario)


async def committed_alone(self: Any, transaction: Transaction, vchannel: str = "") -> Transaction:
    """Mutant: commit to the meta store without logging to the WAL."""
    return transaction


def all_of_them(self: Any, since: int, newest: int) -> list[DdlOperation]:
    """Mutant: also replay DDL operations that were rejected."""
    return [one for number, one in sorted(self._ddl_records.items()) if number > since]


SWITCHED_OFF: dict[str, tuple[int, Any, str, Any]] = {
    "definition-committed-and-not-logged": (2, DdlLog, "logged", committed_alone),
    "definition-truncated-before-its-snapshot": (2, Channel, "ddl_records_after", lambda self, saved: self.applied),
    "definition-that-was-refused": (16, CatalogDraft, "_list_committed", all_of_them),
    "definition-that-some-shards-heard-of": (2, ddl, "encode", lambda intent: b""),
}
"""For each rule: the typical number of seeds until its mutant is detected, and the patch that disables it."""
SEEDS_MAX = 60
"""Leaves a margin, because any code change alters the run that a seed produces."""


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("rule", SWITCHED_OFF)
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    _, target, name, replacement = SWITCHED_OFF[rule]
    monkeypatch.setattr(target, name, replacement)
    for seed in range(SEEDS_MAX):
        try:
            play(seed)
        except AssertionError as error:
            print(f"seed {seed}: {error}")
            return
    raise AssertionError(f"not found in {SEEDS_MAX} seeds")
