"""A simulated cluster stays correct under faults while its query nodes constantly evict and fetch files.

`tests/segment/test_file_cache.py` shows what breaks without the rules of `segment.cache.file_cache`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest import mock

import msgspec
import numpy as np
import pytest

from elanus.base.errors import ElanusError
from elanus.model.schema import FieldSchema
from elanus.model.segment import FileRef
from elanus.model.types import DataType
from elanus.nodes.query.node import QueryNode
from elanus.objects.sparse_copy import SparseCopy
from elanus.segment.cache.ledger import CacheLedger, FileCopy
from elanus.segment.formats.mapped_column import MappedColumn
from elanus.testing.fakes.small_cache import CachingRoles, OverwritingCache
from elanus.testing.sim import scenario
from elanus.testing.sim.hosts import SimCompute
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.run import make_cluster, play
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.testing.sim.slow_links import TOO_SLOW, needs_only_more_time
from tests.nodes.node_calls import ID, Client
from tests.support.small_blocks import by_block, shrink_blocks
from tests.testing.sim.mutants import many, with_indexes


@pytest.mark.extended
def test_nothing_is_lost_under_constant_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    left: list[str] = []
    give_back = OverwritingCache.give_back

    def noted(cache: OverwritingCache, file: FileRef) -> None:
        left.append(file.key)
        give_back(cache, file)

    monkeypatch.setattr(OverwritingCache, "give_back", noted)
    cluster = many(CachingRoles, with_indexes("flush"))
    assert play(cluster.plan(1), cluster.make).failure == ""
    assert len(left) > 100


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(1, 41))
def test_nothing_is_lost_while_files_are_cached_by_block(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, 64)
    cluster = many(CachingRoles, with_indexes("flush"))
    plan = msgspec.structs.replace(cluster.plan(seed), thresholds=by_block(64))
    failure = play(plan, cluster.make).failure
    if failure and needs_only_more_time(plan, cluster.make):
        pytest.xfail(TOO_SLOW)
    assert failure == ""


VECTORS = np.random.default_rng(1).random((600, 32), np.float32)
WIDE = FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "32"})


class SparseRoles(CachingRoles):
    """Roles whose cache holds about one of the scenario's three segments."""

    cache_bytes_max = 40_000

    def query(self) -> QueryNode:
        self.execution.inline_us_max = 0.0  # A step that waits for its thread views files meanwhile.
        return super().query()


async def run_late(compute: SimCompute, function: Any, *arguments: Any) -> Any:
    await asyncio.sleep(1)
    return function(*arguments)


async def read_by_block(cluster: VirtualCluster) -> None:
    """Read rows during an eviction, from a slow bucket, and then from one whose vector files are damaged."""
    client, bucket, rng = Client(cluster, fields=(ID, WIDE)), cluster.shape.bucket, random.Random(1)
    await client.create(load=False)
    for number, keys in enumerate(np.split(np.arange(len(VECTORS)), 3)):
        await client.create_partition(f"p{number}")  # They are never merged.
        await client.insert(
            [{"id": key, "vector": VECTORS[key].tolist()} for key in keys.tolist()], partition=f"p{number}"
        )
    await client.flush()
    await client.load()

    async def get(keys: Sequence[int]) -> None:
        expected = [{"id": key, "vector": VECTORS[key].tolist()} for key in sorted(keys)]
        assert await client.rows(f"id in {list(keys)}") == expected, "wrong rows"

    async def get_and_search() -> None:
        for _ in range(3):
            keys = rng.sample(range(len(VECTORS)), 4)
            await asyncio.gather(get(keys), get(keys))
            hits = await client.search(VECTORS[keys[0]].tolist(), 1, filter=f"id in {keys}" * rng.randrange(2))
            assert [key for key, _ in hits] == keys[:1], "wrong rows"

    async def search_partition(number: int) -> None:
        key = number * len(VECTORS) // 3 + 7
        hits = await client.search(VECTORS[key].tolist(), 1, partitions=(f"p{number}",))
        assert hits == [(key, 0.0)], "wrong rows"

    # A search of a cached segment stalls on its thread, while those of the others need its space.
    await search_partition(0)
    with mock.patch.object(SimCompute, "run", run_late):
        stalled = asyncio.ensure_future(search_partition(0))
        await cluster.sleep(0.2)
    await asyncio.gather(stalled, search_partition(1), search_partition(2))
    for name in ("query-1", "query-2"):
        bucket.faults(name).slow_s = 0.05
    await asyncio.gather(*(get_and_search() for _ in range(3)))
    bucket.damaged.update({key: "flipped" for key in bucket.stored_keys() if key.endswith(".arrow")})
    with pytest.raises(ElanusError, match="is damaged"):
        await get(range(len(VECTORS)))
    bucket.damaged.clear()
    await cluster.sleep(70)  # The quarantine ends once the files are found intact.
    await get(range(len(VECTORS)))


def read_absent_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MappedColumn, "verify_rows", lambda *_: None)


def read_blocks_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch_run = SparseCopy._fetch_run

    async def mark_first(copy: SparseCopy, run: range) -> None:
        copy._is_pending[run.start : run.stop] = False
        await fetch_run(copy, run)

    monkeypatch.setattr(SparseCopy, "_fetch_run", mark_first)


def keep_damaged_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SparseCopy, "_check", lambda *_: None)


def free_files_under_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    retire = CacheLedger.retire

    def free_now(ledger: CacheLedger, copy: FileCopy) -> None:
        reads, ledger._reads = ledger._reads, {}
        retire(ledger, copy)
        ledger._reads = reads

    monkeypatch.setattr(CacheLedger, "retire", free_now)


@pytest.mark.extended
@pytest.mark.parametrize(
    "mutate", [None, read_absent_rows, read_blocks_in_flight, keep_damaged_blocks, free_files_under_readers]
)
def test_missing_slow_damaged_and_evicted_blocks(mutate: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, 256)
    monkeypatch.setattr(scenario, "Plan", partial(Plan, thresholds=by_block(256)))
    if mutate is not None:
        mutate(monkeypatch)
    with nullcontext() if mutate is None else pytest.raises(AssertionError, match="wrong rows"):
        simulate(read_by_block, make=make_cluster(SparseRoles))
