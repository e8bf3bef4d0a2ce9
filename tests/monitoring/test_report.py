"""The status report agrees with what was written, in a standalone server and in a cluster with failures."""

from __future__ import annotations

import random

import pytest

from elanus.model.requests import CollectionRequest
from elanus.model.status import CollectionSummary
from elanus.testing.client import Client, rows
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import Options, World, play


async def summary_of(world: World | ClusterWorld) -> CollectionSummary:
    (found,) = (await world.proxy.status_report()).collections
    return found


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_rows_equal_count_after_any_writes(seed: int) -> None:
    async def scenario(world: World) -> None:
        rng, client, inserted = random.Random(seed), Client(world), 0
        await client.create(shard_count=2)
        for _ in range(25):
            match rng.choice(["insert", "insert", "upsert", "delete", "flush", "compact", "restart"]):
                case "insert":
                    await client.insert(rows(range(inserted, inserted + 20)))
                    inserted += 20
                case "upsert":
                    await client.upsert(rows(range(inserted // 2, inserted + 5), 1))
                    inserted += 5
                case "delete":
                    await client.delete_ids([rng.randrange(inserted + 10) for _ in range(8)])
                case "flush":
                    await client.flush()
                case "compact":
                    await client.compact()
                case _:
                    await world.restart()
            await world.settle()
            count, summary = await client.count(), await summary_of(world)
            segments = (await world.proxy.segment_list(CollectionRequest(collection="c"))).segments
            assert summary.rows == count == sum(one.rows - one.deleted_rows for one in segments)
            assert summary.sealed_segments == await client.segment_count()
            assert summary.growing_rows == sum(one.rows for one in segments if one.state == "growing")

    play(scenario, Options(codec=True), seed=seed)


def test_wal_names_the_collection_that_pins_most_of_it() -> None:
    async def scenario(world: World) -> None:
        large, small = Client(world, "large"), Client(world, "small")
        await large.create()
        await small.create()
        await large.insert(rows(range(2000)))
        await small.insert(rows(range(2)))
        report = await world.proxy.status_report()
        (channel,) = report.channels
        assert (channel.pinned_by, channel.shards, channel.owner) == ("default.large", 2, 1)
        assert channel.wal_bytes >= report.collections[0].wal_bytes >= report.collections[0].growing_bytes // 2 > 0
        assert (report.health, report.warnings, report.totals.rows) == ("ok", (), 2002)
        assert report.nodes[0].memory.consumers["growing rows"] >= report.totals.growing_bytes
        await large.drop()
        assert (await world.proxy.status_report()).channels[0].pinned_by in ("default.small", "")

    play(scenario, Options(codec=True, pchannel_count=1))


def test_released_collection_keeps_its_size_after_a_restart() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(load=False)
        await client.insert(rows(range(30)))
        await client.flush()
        await world.restart()
        summary = await summary_of(world)
        assert (summary.state, summary.rows, summary.sealed_segments, summary.growing_rows) == ("released", 30, 1, 0)

    play(scenario)


@pytest.mark.slow
def test_cluster_reports_missing_nodes_and_the_jobs_that_wait_for_them() -> None:
    async def scenario(world: ClusterWorld) -> None:
        client = Client(world)
        await client.create(index_type="HNSW")
        report = await world.proxy.status_report()
        roles = ["coordinator", "data", "proxy", "query", "query", "streaming", "streaming"]
        assert (sorted(one.roles[0] for one in report.nodes), report.health, report.warnings) == (roles, "ok", ())
        assert [one.roles for one in report.nodes if one.leader] == [("coordinator",)]

        await world.kill("data 1")
        report = await world.proxy.status_report()
        assert [one.roles for one in report.nodes if one.state == "silent"] == [("data",)]
        assert [one.kind for one in report.warnings] == ["node_silent"]
        await client.insert(rows(range(3000)))
        await client.flush()
        await world.sleep(10)
        report = await world.proxy.status_report()
        assert [(one.kind, one.advice) for one in report.warnings] == [
            ("role_missing", "Start one with `elanus run data`.")
        ]
        assert [(one.kind, one.running, one.waiting, one.progress) for one in report.jobs] == [("index", 0, 1, 0.0)]

        await world.join("data")
        await client.wait_indexed()
        await world.sleep(10)
        report = await world.proxy.status_report()
        (segment,) = (await world.proxy.segment_list(CollectionRequest(collection="c"))).segments
        assert (report.jobs, report.warnings, report.collections[0].indexed_rows) == ((), (), 3000)
        assert (segment.state, segment.indexes) == ("indexed", ("HNSW",))
        assert segment.nodes == tuple(one.id for one in report.nodes if one.segments)

        await world.proxy.log_level("error")
        assert {one.log_level for one in (await world.proxy.status_report()).nodes} == {"error"}

        await world.kill(world.active)
        report = await world.proxy.status_report()
        assert (report.health, [one.kind for one in report.warnings]) == ("unavailable", ["coordinator_silent"])

    play_cluster(scenario, ClusterOptions())
