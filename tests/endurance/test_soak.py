"""Memory, WAL, disk and search cost follow the live data through the workload of `soak/workload.py`, and the soak
notices each release rule that is switched off."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import pytest

from elanus.base.limits import KIB
from elanus.base.process.memory_budget import MemoryFullError
from elanus.base.telemetry import events
from elanus.nodes.coordinator import leader
from elanus.nodes.coordinator.jobs import garbage_collector, scheduler
from elanus.nodes.coordinator.jobs.compaction import manual as manual_compaction
from elanus.nodes.coordinator.jobs.compaction import policy as compaction_policy
from elanus.nodes.coordinator.jobs.garbage_collector import DROPPED_MAX
from elanus.nodes.streaming.dropped_shards import DroppedShards
from elanus.nodes.streaming.flush_policy import FlushPolicy
from elanus.objects.posix import PosixObjectStore
from elanus.testing.harness.standalone import World
from tests.endurance.soak.bucket import soak_on_a_bucket
from tests.endurance.soak.real import RealServer
from tests.endurance.soak.virtual import VirtualServer, entries, play_for_days, roles_with
from tests.endurance.soak.workload import ROW_BYTES, Soak, grown

pytestmark = pytest.mark.extended

IDLE_DISK: Final = "idle disk bytes"
IDLE_OVERHEAD_BYTES: Final = 32 * KIB
"""Of the three collections' manifests and file headers."""
NEVER: Final = 1 << 50


@pytest.fixture(autouse=True)
def _short_histories(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the bounded histories, so that they fill up during the warm-up."""
    monkeypatch.setattr(events, "RECENT_EVENTS_MAX", 8)
    monkeypatch.setattr(manual_compaction, "RETAINED_REPLACED_MAX", 8)
    monkeypatch.setattr(manual_compaction, "RETAINED_ENDED_MAX", 8)
    monkeypatch.setattr(leader, "ANNOUNCED_LOADS_MAX", 8)
    monkeypatch.setattr(garbage_collector, "DROPPED_MAX", 1)
    monkeypatch.setattr(garbage_collector, "TRIM_EVERY", 1)


def _faults(hours: int, **limits: Any) -> Mapping[str, object]:
    """Soak in virtual time, then empty a collection and leave the store alone. Return the excessive measures."""
    found: dict[str, object] = {}

    async def scenario(world: World) -> None:
        server = VirtualServer(world)
        soak = Soak(server)
        found.update(grown(await soak.run(hours)))
        await server.set_snapshot("memory", present=False)
        await soak.empty("documents")
        await world.sleep(3600)
        live_bytes = ROW_BYTES * sum(map(len, soak.model.values()))
        if (disk_bytes := sum(entries(world, "objects/collection"))) > 1.3 * live_bytes + IDLE_OVERHEAD_BYTES:
            found[IDLE_DISK] = (live_bytes, disk_bytes)
        await server.crash()
        await soak.verify()

    try:
        play_for_days(scenario, roles_with(**{"log_obsolete_bytes_max": 64 * KIB, **limits}))
    except MemoryFullError as error:
        found["memory bytes"] = error.message
    return found


@pytest.mark.parametrize("hours", [30, pytest.param(30 * 24, marks=pytest.mark.soak)])
def test_every_measure_is_flat_in_virtual_time(hours: int) -> None:
    assert _faults(hours) == {}


def _grown_on_a_bucket(days: int, patch: pytest.MonkeyPatch) -> Mapping[str, object]:
    patch.setattr(leader, "LISTED_COLLECTIONS_MAX", 0)  # The store counts as large.
    patch.setattr(garbage_collector, "DROPPED_MAX", DROPPED_MAX)
    return grown(soak_on_a_bucket(days))


@pytest.mark.soak
@pytest.mark.parametrize("days", [20, 120])
def test_requests_of_a_start_and_of_an_idle_hour_level_off(days: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert _grown_on_a_bucket(days, monkeypatch) == {}


@pytest.mark.soak
def test_listing_every_dropped_collection_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collector, "RECENT_DROP_MS", NEVER)
    assert "requests of an idle hour" in _grown_on_a_bucket(20, monkeypatch)


class Rule(NamedTuple):
    """A release rule and the measure that it bounds. Rules back each other up: `alone` lifts the others' limits."""

    measure: str
    switch_off: Callable[[pytest.MonkeyPatch], None]
    alone: Mapping[str, Any] = {}


def _disabled(owner: object, name: str, result: object = None) -> Callable[[pytest.MonkeyPatch], None]:
    return lambda patch: patch.setattr(owner, name, lambda *_: result)


def _no_age_limit(patch: pytest.MonkeyPatch) -> None:
    flush_later = FlushPolicy._flush_later

    async def only_when_idle(self: Any, shard: Any, *ages_s: float) -> None:
        self._limits = msgspec.structs.replace(self._limits, log_age_s_max=NEVER)
        await flush_later(self, shard, *ages_s)

    patch.setattr(FlushPolicy, "_flush_later", only_when_idle)


def _no_purge(patch: pytest.MonkeyPatch) -> None:
    for module in (compaction_policy, scheduler):
        _disabled(module, "reclaimable_from", math.inf)(patch)


_NO_WAL_RULES: Final = {"log_age_s_max": NEVER, "log_obsolete_bytes_max": NEVER, "growing_idle_s": NEVER}
RULES: Final = {
    "wal-size": Rule("WAL bytes", _disabled(FlushPolicy, "_bound_wal"), {"log_age_s_max": NEVER}),
    "wal-age": Rule("WAL bytes", _no_age_limit, {"log_obsolete_bytes_max": NEVER, "log_age_s_max": 800.0}),
    "churn": Rule(
        "rows scanned", _disabled(FlushPolicy, "_is_mostly_hidden", False), {**_NO_WAL_RULES, "hidden_rows_min": 8}
    ),
    "memory": Rule(
        "memory bytes", _disabled(FlushPolicy, "_flush_largest", 0), {**_NO_WAL_RULES, "memory_bytes": 512 * KIB}
    ),
    "dropped-shards": Rule("shards", _disabled(DroppedShards, "add")),
    "purge": Rule(IDLE_DISK, _no_purge),
    "previous-manifest": Rule(IDLE_DISK, lambda patch: patch.setattr(garbage_collector, "SUPERSEDED_S", NEVER)),
    "empty-directories": Rule("files and directories", _disabled(PosixObjectStore, "_prune")),
}


@pytest.mark.soak
@pytest.mark.parametrize("name", RULES)
def test_rule_switched_off_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rule = RULES[name]
    assert rule.measure not in _faults(20, **rule.alone)
    rule.switch_off(monkeypatch)
    assert rule.measure in _faults(20, **rule.alone)


def test_real_server_agrees_with_the_model(tmp_path: Path) -> None:
    """Too short for the WAL, disk and CPU time to level off; `python -m tests.endurance.soak` checks those too."""
    with closing(RealServer(tmp_path, round_s=0.5)) as server:
        samples = asyncio.run(Soak(server).run(10))
    assert not grown(samples).keys() & {"memory bytes", "descriptors"}
