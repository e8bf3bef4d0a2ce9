"""Per-row TTL under concurrent reads and crashes: rows are visible exactly until they expire, then purged."""

from __future__ import annotations

import asyncio
import math
import random
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from elanus.base.errors import ElanusError
from elanus.meta.manifests import EditRefusal
from elanus.model.requests import CollectionRequest, Consistency
from elanus.model.schema import FieldSchema
from elanus.model.ttl import TTL_FIELD_PROPERTY
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.coordinator.jobs.compaction import merges
from elanus.nodes.data import node as data_node
from elanus.search import masks, selection
from elanus.testing.client import FIELDS, Client, row
from elanus.testing.fakes.virtual_time import EPOCH_MS
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.timeouts import answered

ROWS = 12
WRITES = 25
LIVES_S_MAX = 3.0
RETENTION_S = 60.0
"""How long the simulated cluster keeps deleted and expired rows readable at older timestamps."""
COMPACTIONS_MAX = 10
FAULTS = ("coordinator-1", "coordinator-2", "streaming-1", "streaming-2", "query-1", "query-2", "data-1")
LEVELS = (ConsistencyLevel.STRONG, ConsistencyLevel.BOUNDED, ConsistencyLevel.SESSION, ConsistencyLevel.EVENTUALLY)
UNTIL = FieldSchema(0, "until", DataType.TIMESTAMPTZ, nullable=True)


@dataclass
class Version:
    """A row version, with the start and end time of the call that wrote it. Without `until_ms` it never expires."""

    value: int
    until_ms: int | None
    begun_ms: int
    ended_ms: float = math.inf

    def incarnations(self, at_ms: int) -> bool:
        return self.until_ms is None or self.until_ms > at_ms


class Census:
    """One writer that tracks the expected rows, and readers at every consistency level."""

    def __init__(self, cluster: VirtualCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._client = Client(cluster, fields=(*FIELDS, UNTIL))
        self._versions: dict[int, list[Version]] = {key: [] for key in range(ROWS)}
        self._is_over = False

    @property
    def _now_ms(self) -> int:
        return EPOCH_MS + int(self._cluster.now_s() * 1000)

    async def run(self) -> None:
        """Write rows under faults while they expire, then stay idle for a long time."""
        await self._client.create(shard_count=2, properties={TTL_FIELD_PROPERTY: "until"})
        readers = [asyncio.ensure_future(self._read()) for _ in range(2)]
        for number in range(WRITES):
            await self._write(number)
            await self._cluster.sleep(self._rng.uniform(0, 0.3))
            if self._rng.random() < 0.3:
                await answered(self._cluster, self._client.flush)
                await answered(self._cluster, self._client.compact)
            if self._rng.random() < 0.1:
                self._cluster.crash(self._rng.choice(FAULTS))
        self._is_over = True
        await asyncio.gather(*readers)
        await self._cluster.sleep(RETENTION_S + LIVES_S_MAX)
        left = {key: versions[-1].value for key, versions in self._versions.items() if _is_eternal(versions)}
        assert await answered(self._cluster, self._client.values) == left, (
            "rows are there after their time, or not before it"
        )
        await answered(self._cluster, self._client.flush)
        for _ in range(COMPACTIONS_MAX):
            await answered(self._cluster, self._client.compact)
            if await answered(self._cluster, self._stored) == len(left):
                return
        raise AssertionError("rows stay in the files after their time")

    async def _write(self, number: int) -> None:
        """Write some rows with one expiry time, which may already have passed."""
        now_ms = self._now_ms
        until_ms = None if self._rng.random() < 0.2 else now_ms + int(1000 * self._rng.uniform(-0.5, LIVES_S_MAX))
        until_us = None if until_ms is None else 1000 * until_ms
        keys = self._rng.sample(range(ROWS), self._rng.randint(1, 4))
        written = Version(number, until_ms, now_ms)
        for key in keys:
            self._versions[key].append(written)
        rows = [row(key, number, until=until_us) for key in keys]
        await answered(self._cluster, lambda: self._client.upsert(rows))
        written.ended_ms = self._now_ms

    async def _read(self) -> None:
        while not self._is_over:
            level, begun_ms = self._rng.choice(LEVELS), self._now_ms
            try:
                found = await self._client.values(consistency=Consistency(level=level))
            except ElanusError:
                found = None
            if found is not None:
                for key, versions in self._versions.items():
                    check_row(found.get(key), versions, level, begun_ms, self._now_ms)
            await self._cluster.sleep(0.02)

    async def _stored(self) -> int:
        segments = await self._client.proxy.list_segments(CollectionRequest(collection="c"))
        return sum(segment.row_count for segment in segments)


def _is_eternal(versions: list[Version]) -> bool:
    return bool(versions) and versions[-1].until_ms is None


def check_row(
    value: int | None, versions: list[Version], level: ConsistencyLevel, begun_ms: int, ended_ms: int
) -> None:
    """Check one row as returned by a read that ran between the given times."""
    if value is not None:
        (seen,) = [one for one in versions if one.value == value]
        assert seen.incarnations(begun_ms), f"a row is seen after its time, at {level.name}"
    if level is not ConsistencyLevel.STRONG or not versions or versions[-1].ended_ms >= begun_ms:
        return
    newest = versions[-1]
    if newest.incarnations(ended_ms):
        assert value == newest.value, "a row is missed before its time"
    elif not newest.incarnations(begun_ms):
        assert value is None, "a row is seen after its time: an older one in its place"


def play(seed: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await Census(cluster, random.Random(seed)).run()

    simulate(scenario, seed=seed)


@pytest.mark.extended
def test_rows_are_visible_until_they_expire() -> None:
    play(0)


def remembered_for_ever(*arguments: Any) -> Any:
    """Mutant: rows of sealed segments never expire."""
    return living_now(*arguments)._replace(since=-(1 << 62), until=1 << 62)


def gone_an_hour_early(parts: Any, schema: Any, purge_before: int, expire_before: int, gone: Any) -> Any:
    """Mutant: rows are purged an hour before they expire."""
    early = None if gone is None else msgspec.structs.replace(gone, now_us=gone.now_us + 3600 * 10**6)
    return merged_rows(parts, schema, purge_before, expire_before, early)


def untold(*arguments: Any) -> Any:
    """Mutant: the purge horizon is not recorded."""

    def edit(manifest: Any) -> Any:
        edited = replace_segments(*arguments)(manifest)
        return edited if isinstance(edited, EditRefusal) else msgspec.structs.replace(edited, expired_us=0)

    return edit


living_now, merged_rows, replace_segments = selection.compute_live_mask, data_node.merged_rows, merges.replace_segments
SWITCHED_OFF: dict[str, tuple[Any, str, Any]] = {
    "living-rows-remembered-beyond-the-next-time": (selection, "compute_live_mask", remembered_for_ever),
    "purged-before-its-time": (data_node, "merged_rows", gone_an_hour_early),
    "purged-and-not-told": (merges, "replace_segments", untold),
}


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("rule", SWITCHED_OFF)
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*SWITCHED_OFF[rule])
    monkeypatch.setattr(selection, "plan_listing", lambda *_: None)  # Listed rows are tested one by one.
    monkeypatch.setattr(masks, "LISTED_SHARE", 1 << 30)
    with pytest.raises(AssertionError, match=r"(its|their) time|T4"):
        for seed in range(3):
            play(seed)
