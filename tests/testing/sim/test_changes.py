"""A node that lacks what a change builds on is sent everything. Mutants show that both checks are needed."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from elanus.nodes.protocols import target_changes
from elanus.nodes.query.node import QueryNode
from elanus.testing.client import rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.outages import client_via, owner, streaming

pytestmark = [pytest.mark.slow, pytest.mark.extended]


async def flush_repairs_both_nodes(cluster: VirtualCluster) -> None:
    """A query node has lost a segment, and the delegator's last target is not the one that the coordinator sent."""
    client = client_via(cluster)
    await cluster.sleep(1)
    await client.create()
    await client.insert(rows(range(20)))
    await client.flush()
    await cluster.sleep(1)
    (shard,) = streaming(cluster, owner(cluster)).shards()
    assert shard.last_target is not None
    (segment_id,) = shard.last_target.locations
    shard.last_target = replace(shard.last_target, locations={segment_id: (999,)})
    nodes = [one.query for one in cluster.shape.processes.values() if one.query is not None]
    for node in nodes:
        node._loaded.unload(segment_id)
    await client.insert(rows([20]))
    await client.flush()
    await cluster.sleep(0.3)
    assert shard.view is not None and (999,) not in shard.view.locations.values(), "wrong base"
    assert any(segment_id in node.held for node in nodes), "not loaded"
    assert await client.count() == 21


async def _claim_all(self: QueryNode, *positional: Any, **named: Any) -> tuple[int, ...]:
    return ()


MUTANTS = {
    "change-applied-to-another-target": ((target_changes, "identify_target", lambda _: (0, "", 0)), "wrong base"),
    "advanced-without-the-segment": ((QueryNode, "advance", _claim_all), "not loaded"),
}


def test_rules_hold() -> None:
    simulate(flush_repairs_both_nodes)


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutation, failure = MUTANTS[name]
    monkeypatch.setattr(*mutation)
    with pytest.raises(AssertionError, match=failure):
        simulate(flush_repairs_both_nodes)
