"""A placement round after one flush costs what has changed, also with 100 query nodes and 30,000 segments."""

from __future__ import annotations

import pytest
from bench.parts.planning import SHARDS, SyntheticCluster

from elanus.base.runtime.interfaces import Runtime
from elanus.testing.fakes.virtual_time import run


@pytest.mark.parametrize(("nodes", "segments"), [(20, 800), pytest.param(100, 30_000, marks=pytest.mark.extended)])
def test_round_after_a_flush_plans_one_shard_and_sends_one_segment(nodes: int, segments: int) -> None:
    async def main(runtime: Runtime) -> None:
        cluster = SyntheticCluster(runtime, nodes, segments, encodes=False)
        await cluster.settle()
        assert cluster.loading_nodes_max > nodes * 0.8, "shards load concurrently"
        counts = [len(held) for held in cluster.placement.copies.held.values()]
        assert sum(counts) == segments and max(counts) <= 1.3 * segments / nodes
        cluster.work.clear()
        cluster.flush()
        assert await cluster.reconcile()
        work = cluster.work
        assert work["planned segments"] == segments // SHARDS + 1
        assert work["entries to query nodes"] == work["entries to delegators"] == 1
        assert work["calls"] <= 2 * nodes / SHARDS + 4

    run(main)
