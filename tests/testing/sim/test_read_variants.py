"""Filtered, limited and ordered reads of a cluster under crashes, with the thresholds of a few rows."""

from __future__ import annotations

import random
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import msgspec
import pytest

from elanus.nodes.streaming.shard_reader import ShardReader
from elanus.search import masks
from elanus.search.plan import queries
from elanus.segment import access_paths
from elanus.testing.client import REPEATED_KEYS, Client, row
from elanus.testing.sim import scenario
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.testing.thresholds import TINY
from tests.testing.sim.timeouts import answered

THRESHOLDS = msgspec.structs.replace(
    TINY, block_rows_max=2, sorted_rows_max=1000, listed_rows_max=4, derived_bytes_max=1 << 20, bundle_members_min=100
)
VARIANTS = (
    (access_paths, "_list_rows"),
    (masks.GrowingTail, "__init__"),
    (queries, "scan_in_key_order"),
    (queries, "scan_in_field_order"),
    (queries.SegmentQueryPlan, "_locate_keys"),
    (ShardReader, "_merge_in_order"),
)
FAULTS = ("streaming-1", "streaming-2", "query-1", "query-2")


async def write_and_read(rng: random.Random, cluster: VirtualCluster) -> None:
    client, written = Client(cluster), list[tuple[int, int]]()
    await client.create(properties={"collection.autocompaction.enabled": "false"} | REPEATED_KEYS)
    for number in range(9):
        batch = [(key, key + rng.randrange(20)) for key in rng.sample(range(60), 40 if number % 3 == 0 else 6)]
        await answered(cluster, client.count)  # The insert is not repeated, so the cluster must be up.
        await client.insert([row(*pair) for pair in batch])
        written += batch
        if number % 3 == 2:
            await answered(cluster, client.flush)
            cluster.crash(rng.choice(FAULTS))
        elif number == 0:
            await answered(cluster, client.flush)
        low = rng.randrange(70)
        for text, values in (("", range(99)), ("value > 9", range(10, 99)), (f"value == {low}", [low])):
            newest = {key: value for key, value in written if value in values}
            for order, rank in ((None, lambda pair: pair), ("value:desc", lambda pair: (-pair[1], pair[0]))):
                more = {"order_by_fields": order} if order else {}
                found = await answered(cluster, partial(client.rows, text, ("id", "value"), limit=3, **more))
                assert [(one["id"], one["value"]) for one in found] == sorted(newest.items(), key=rank)[:3]


@pytest.mark.extended
def test_every_way_to_the_first_rows_runs_and_agrees(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scenario, "Plan", partial(Plan, thresholds=THRESHOLDS))
    with ExitStack() as stack:
        spies = {
            name: stack.enter_context(patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)))
            for owner, name in VARIANTS
        }
        for seed in range(2):
            simulate(partial(write_and_read, random.Random(seed)), seed=seed)
    assert [name for name, spy in spies.items() if not spy.called] == []
