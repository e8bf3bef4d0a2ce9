"""A query node's handover takes a minute, and flushes and changes of other nodes do not wait for it."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from elanus.nodes.coordinator.balance.placement import Placement
from elanus.testing.client import Client, rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.outages import client_via, leader, other, owner, slowest_s, streaming

pytestmark = pytest.mark.slow

SEGMENTS, SEGMENT_ROWS = 3, 2000
HANDOVER_S = 60.0
CHANGES: dict[str, Callable[[VirtualCluster], None]] = {
    "streaming-stops": lambda cluster: cluster.shape.terminate(owner(cluster)),
    "streaming-dies": lambda cluster: cluster.crash(owner(cluster)),
    "coordinator-stops": lambda cluster: cluster.shape.terminate(leader(cluster)),
}


async def begin_handover(cluster: VirtualCluster, client: Client) -> Callable[[], bool]:
    """Stop the query node that has all segments. Return a function that tells whether it still runs."""
    await cluster.sleep(1)
    await client.create(properties={"collection.autocompaction.enabled": "false"})
    for number in range(SEGMENTS):
        await client.insert(rows(range(number * SEGMENT_ROWS, (number + 1) * SEGMENT_ROWS)))
        await client.flush()
    await cluster.sleep(1)
    shape = cluster.shape
    old = max(shape.links, key=lambda name: shape.links[name].carried_bytes)
    shape.links[other(old)].bytes_per_s = shape.links[old].carried_bytes / HANDOVER_S
    process = shape.processes[old]
    shape.terminate(old)
    await cluster.sleep(1)
    return lambda: shape.processes.get(old) is process


async def overlap(cluster: VirtualCluster, change: str) -> None:
    client, keys = client_via(cluster), itertools.count(SEGMENTS * SEGMENT_ROWS)
    is_handing_over = await begin_handover(cluster, client)
    CHANGES[change](cluster)
    assert await slowest_s(cluster, client.count, 6) < 5, "held up: a read"
    await client.insert(rows([next(keys)]))
    await client.flush()
    await cluster.sleep(10)
    (shard,) = streaming(cluster, owner(cluster)).shards()
    assert shard.view is not None and len(shard.view.locations) == SEGMENTS + 1, "held up: a flush"
    assert is_handing_over()
    await cluster.sleep(HANDOVER_S)
    assert not is_handing_over() and await client.count() == next(keys)


@pytest.mark.parametrize(
    "change", [pytest.param(name, marks=[pytest.mark.extended] * (number > 0)) for number, name in enumerate(CHANGES)]
)
def test_reads_and_flushes_go_on_during_a_handover(change: str) -> None:
    simulate(lambda cluster: overlap(cluster, change))


@pytest.mark.extended
def test_round_that_waits_for_its_moves_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def plan_no_moves(*_: Any) -> Any:
        return {}, []

    monkeypatch.setattr(Placement, "_plan_moves", plan_no_moves)
    with pytest.raises(AssertionError, match=r"held up|ShardLoadingError"):
        simulate(lambda cluster: overlap(cluster, "streaming-stops"))
