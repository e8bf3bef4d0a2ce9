"""Delete files become deletion vectors: exact counts, no needless rewrite, and no delete lost on the way."""

import asyncio

import msgspec
import pytest

from elanus.meta.manifests import EditRefusal
from elanus.meta.records import encode
from elanus.model.requests import CreateCollectionRequest
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.coordinator.jobs.compaction import delete_resolution
from elanus.nodes.coordinator.jobs.compaction.policy import replace_segments
from elanus.nodes.coordinator.jobs.garbage_collector import SUPERSEDED_S, Collector
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import CompactTask
from elanus.testing.client import FIELDS, Client, rows
from elanus.testing.harness.standalone import Options, World, play
from elanus.testing.invariants import check_all

pytestmark = pytest.mark.slow
PURGING = Options(retention_ms=0)


async def manifest_of(world: World) -> Manifest:
    (vchannel,) = world.process.leader.placement.shards
    head = await world.process.leader.context.manifests.read(vchannel)
    assert head is not None
    return head.manifest


async def two_segments(world: World) -> Client:
    """Return a collection with the keys 0 to 99 in one segment, and 100 to 199 in another."""
    client = Client(world)
    await client.create()
    await client.create_partition("p")
    await client.insert(rows(range(100)))
    await client.insert(rows(range(100, 200)), partition="p")
    await client.flush()
    return client


async def delete(client: Client, keys: range) -> None:
    await client.delete_ids(list(keys))
    await client.flush()
    await client.world.sleep(3)


def format_of(manifest: Manifest) -> int:
    return int(msgspec.msgpack.decode(encode(manifest))[0])


@pytest.mark.parametrize("segments_max", [1, delete_resolution.SEGMENTS_MAX])
def test_a_segment_is_rewritten_only_for_its_own_rows(segments_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delete_resolution, "SEGMENTS_MAX", segments_max)

    async def scenario(world: World) -> None:
        client = await two_segments(world)
        first, second = (await manifest_of(world)).segments
        for keys in (range(15), range(10, 18), range(1000, 1500)):  # Repeated and unknown keys do not count.
            await delete(client, keys)
        manifest = await manifest_of(world)
        assert [(one.scalars, one.deleted_total) for one in manifest.segments] == [
            (first.scalars, 18),
            (second.scalars, 0),
        ]
        assert not manifest.deletes and format_of(manifest) == 3
        await world.crash()
        assert await client.ids() == list(range(18, 200))
        await delete(client, range(18, 25))
        manifest = await manifest_of(world)
        assert [one.row_count for one in manifest.segments] == [100, 75]
        assert manifest.segments[0].scalars == second.scalars and format_of(manifest) == 1

    play(scenario, PURGING, check=check_all)


def test_the_output_of_a_running_merge_receives_later_deletes(monkeypatch: pytest.MonkeyPatch) -> None:
    compact = DataNode.compact

    async def scenario(world: World) -> None:
        may_end = asyncio.Event()

        async def held(node: DataNode, task: CompactTask) -> tuple[SegmentEntry, ...]:
            outputs = await compact(node, task)
            await may_end.wait()
            return outputs

        monkeypatch.setattr(DataNode, "compact", held)
        monkeypatch.setattr("elanus.nodes.coordinator.jobs.compaction.merges.merge_s", lambda inputs: 60.0)
        client = await two_segments(world)
        await delete(client, range(30))
        await delete(client, range(95, 105))
        manifest = await manifest_of(world)
        assert [one.deleted_total for one in manifest.segments] == [30, 5] and len(manifest.deletes) == 1
        may_end.set()
        await world.sleep(3)
        manifest = await manifest_of(world)
        assert [(one.row_count, one.deleted_total) for one in manifest.segments] == [(100, 5), (70, 5)]
        assert not manifest.deletes

    play(scenario, PURGING, check=check_all)


def test_outdated_merges_and_resolutions_are_refused() -> None:
    async def scenario(world: World) -> None:
        client = await two_segments(world)
        old = (await manifest_of(world)).segments[0]
        await delete(client, range(5))
        manifest = await manifest_of(world)
        merge = replace_segments([old], [msgspec.structs.replace(old, segment_id=1)], 0)
        resolution = delete_resolution.add_deletion_vectors([old], manifest.flushed_through, {})
        assert isinstance(merge(manifest), EditRefusal) and isinstance(resolution(manifest), EditRefusal)

    play(scenario)


def test_files_that_came_and_went_between_two_collections_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def postponed(*_: object) -> bool:
        return False

    async def scenario(world: World) -> None:
        client = await two_segments(world)
        with monkeypatch.context() as patch:
            patch.setattr(Collector, "collect", postponed)
            for key in range(6):
                await delete(client, range(key, key + 1))
        await world.sleep(3 * SUPERSEDED_S)
        stored = {key for key in await world.process.objects.list("collection/") if "/deletes/" in key}
        assert stored == {one.file.key for one in (await manifest_of(world)).deletion_vectors}

    play(scenario, check=check_all)


@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_wholly_deleted_segment_gets_no_index(is_sealed: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.proxy.create_collection(CreateCollectionRequest(schema=CollectionSchema(name="c", fields=FIELDS)))
        await client.insert(rows(range(1100)))
        if is_sealed:
            await client.flush()
        await delete(client, range(1100))
        await client.index("vector", {"index_type": "IVF_FLAT", "metric_type": "L2"})
        await client.wait_indexed()
        await world.sleep(10)
        (entry,) = (await manifest_of(world)).segments
        assert entry.deleted_total == 1100 and not entry.indexes

    play(scenario)
