"""Row policies under faults, and detection of mutants of their rules."""

from __future__ import annotations

from math import inf
from typing import Any

import pytest

from elanus.app.admin.rebuild import rebuild_meta
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.store import MetaStore
from elanus.model.row_policies import PutRowPolicyRequest, RowAction, SetTagsRequest
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyPropagator
from elanus.nodes.proxy import row_security
from elanus.nodes.streaming.shard import Shard
from elanus.objects.store import ObjectStore
from elanus.search import execute
from elanus.testing.client import Client, row
from elanus.testing.sim.row_isolation import play_row_isolation
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.wal.object_store.log import ObjectLog


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 3), marks=pytest.mark.extended),
        pytest.param(range(3, 200), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["few", "more", "many"],
)
def test_principals_stay_isolated(seeds: range) -> None:
    for seed in seeds:
        play_row_isolation(seed)


async def _returns_at_once(*_: Any) -> None:
    """Mutant: a change does not wait for leases."""


RESTRICT = execute.restrict


def _trusts_the_proxy(filter_: Any, policy: bytes, schema: Any) -> Any:
    """Mutant: a read without a policy is served."""
    return RESTRICT(filter_, policy, schema) if policy else filter_


MUTANTS: dict[str, tuple[str, range, Any, str, Any]] = {
    "a change waits for leases": ("A2", range(30), PolicyPropagator, "wait_for_leases", _returns_at_once),
    "a lease expires": ("A2", range(30), row_security, "POLICY_TTL_S", inf),
    "a shard requires a policy": ("A2", range(4, 150, 5), execute, "restrict", _trusts_the_proxy),
    "a read is restricted": ("A", range(3), execute, "restrict", lambda filter_, *_: filter_),
    "a write is guarded": ("A3", range(30), Shard, "written_since", lambda *_: False),
}
"""For each rule: the guarantee that fails without it, the seeds to try, and the patch that disables it."""


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.parametrize("rule", MUTANTS)
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    guarantee, seeds, owner, name, instead = MUTANTS[rule]
    monkeypatch.setattr(owner, name, instead)
    with pytest.raises(AssertionError, match=guarantee):
        for seed in seeds:
            print(f"seed {seed}")
            play_row_isolation(seed)


@pytest.mark.extended
def test_policies_and_tags_survive_the_loss_of_the_metadata() -> None:
    async def rebuild(runtime: Runtime, meta: MetaStore, objects: ObjectStore) -> None:
        await rebuild_meta(runtime, meta, objects, ObjectLog(runtime, objects, merges_slots=False), lambda _: None)

    async def scenario(cluster: VirtualCluster) -> None:
        client, text = Client(cluster), "value == $current_principal_tags['value']"
        await client.create(properties={"rls.enabled": "true"})
        await client.insert([row(key, key % 2) for key in range(4)], skip_rls=True)
        await cluster.proxy.put_row_policy(
            PutRowPolicyRequest(collection="c", name="p", actions=(RowAction.QUERY,), using=text)
        )
        for value in (0, 1):  # The last change is only in the WAL.
            await cluster.proxy.set_principal_tags(
                SetTagsRequest(collection="c", principal="ada", tags={"value": value})
            )
        await cluster.stop()
        cluster.lose_metadata()
        await cluster.operate(rebuild)
        await cluster.start()
        assert (await client.ids(principal="ada"), await client.ids(principal="bo")) == ([1, 3], [])

    simulate(scenario)
