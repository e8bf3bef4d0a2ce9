"""The damage matrix of a cluster on an object store, and the simulator's damage and apply errors."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any, cast

import pytest

from elanus.app.admin.check import StoppedStore, check_server, check_store
from elanus.app.admin.repair import plan_repair
from elanus.app.admin.repair_steps import Workspace
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.base.errors import QuarantinedError
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.sim.plan import plan_of
from elanus.testing.sim.run import LASTS_S_MAX, play
from elanus.testing.sim.slow_links import PATIENT_S_MAX, TOO_SLOW
from tests.containment.stores import LIVE_IDS, fill, keys_of
from tests.nodes.node_calls import refused

KINDS = ("scalars", "vectors", "deletes", "manifest", "index", "previous manifest")
DAMAGES = ("flipped", "truncated", "missing", "other file")
CELLS = [
    pytest.param(kind, damage, marks=[pytest.mark.extended, *([] if row % 4 == column else [pytest.mark.soak])])
    for row, kind in enumerate(KINDS)
    for column, damage in enumerate(DAMAGES)
]
SLOW_SEED = 32
"""Its query nodes have small caches behind a slow link, so it takes 120 virtual seconds instead of 19."""


def no_progress(done: int, total: int) -> None:
    assert 0 <= done <= total


@pytest.mark.parametrize(("kind", "damage"), CELLS)
def test_cell(kind: str, damage: str, tmp_path: Path) -> None:
    async def stop(world: ClusterWorld) -> None:
        for name in list(world.members):
            await world.kill(name)
        await world.sleep(2 * world.options.lease_s)

    async def scenario(world: ClusterWorld) -> None:
        objects, runtime = world.objects, world.process.runtime
        await settle_cluster_id(runtime, world.meta, objects, meta_name="meta")
        client, other = await fill(cast("Any", world))
        key = (await keys_of(cast("Any", world)))[kind]
        await stop(world)
        data = await objects.get(key)
        backups = [MemoryObjectStore()] if kind in KINDS[:3] else []
        for backup in backups:
            await backup.put(key, data)
        middle = len(data) // 2
        replacement = {
            "flipped": data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :],
            "truncated": data[:middle],
            "other file": await objects.get(min({*await objects.list("collection/")} - {key})),
        }
        await objects.delete(key)
        world.object_history.contents.pop(key)
        if damage != "missing":
            await objects.put(key, replacement[damage])
            world.object_history.contents.pop(key)

        store = StoppedStore(runtime, objects, world.meta)
        assert [problem.path for problem in (await check_store(store, no_progress)).problems] == [key]
        await world.start()
        assert await other.ids() == [1]
        if kind in KINDS[:4]:
            await refused(client.ids(), QuarantinedError, key)
            if kind == "manifest":  # A load reads it before any node does.
                await client.release()
                await refused(client.load(), QuarantinedError, key)
            online = await check_server(cast("Any", world.members[world.active].process.coordinator), no_progress)
            assert [problem.path for problem in online.problems] == [key]
            await stop(world)
            (step,) = await plan_repair(store, (await check_store(store, no_progress)).problems, backups)
            assert not step.loss
            await step.run(Workspace(runtime, objects, tmp_path, print, shared_meta=world.meta))
            await world.start()
            await client.load()
        assert await client.ids() == LIVE_IDS
        await world.sleep(10)
        assert (await check_store(store, no_progress)).problems == []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Workspace, "save_object", _save_nothing)  # The virtual runtime has no real disk.
        play_cluster(scenario, ClusterOptions())


async def _save_nothing(workspace: Workspace, key: str) -> None:
    pass


@pytest.mark.parametrize(
    "seed_count",
    [pytest.param(2, marks=pytest.mark.extended), pytest.param(100, marks=[pytest.mark.extended, pytest.mark.soak])],
)
def test_simulated_damage_and_apply_errors_break_no_guarantee(seed_count: int) -> None:
    struck: Counter[str] = Counter()
    for seed in range(1, seed_count + 20):
        if seed == SLOW_SEED:
            continue
        outcome = play(plan_of(seed, "damaged"))
        assert not outcome.failure, (seed, outcome.failure)
        struck.update(fault for fault, _ in outcome.struck)
        if seed >= seed_count and struck["damage"] and struck["apply_error"]:
            return
    pytest.fail(f"not every kind of fault struck: {struck}")


@pytest.mark.extended
@pytest.mark.soak
def test_simulated_damage_behind_a_slow_link_breaks_no_guarantee() -> None:
    outcome = play(plan_of(SLOW_SEED, "damaged"), lasts_s_max=PATIENT_S_MAX)
    assert not outcome.failure
    if outcome.virtual_s > LASTS_S_MAX:
        pytest.xfail(TOO_SLOW)
