"""Mutation tests of the durability rules: with one component broken, the scenarios and invariants must fail."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

import msgspec
import numpy as np
import pytest

from elanus.app.server.roles import MakeRoles, ProcessContext, Roles
from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import advance_replay, fetch_channel
from elanus.meta.catalog import run as run_transaction
from elanus.meta.manifests import CommitResult, Manifests, ShardEdit
from elanus.meta.records import SHARDS
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import Column
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.timestamp import TIMESTAMP_MAX
from elanus.model.wal_records import WriteRecord
from elanus.nodes.coordinator.jobs.compaction.delete_resolution import DeleteResolver
from elanus.nodes.coordinator.jobs.garbage_collector import Collector, files_of
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import CompactTask, DeleteRange
from elanus.nodes.protocols.local_segments import LocalSegments
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.node import StreamingNode
from elanus.nodes.streaming.recovery import ChannelRecovery
from elanus.nodes.streaming.shard import Shard, View
from elanus.nodes.streaming.timestamp_allocator import TimestampAllocator
from elanus.nodes.streaming.wal_truncation import WalTruncator
from elanus.segment.sealed import SealedSegment
from elanus.testing.harness.standalone import Options, VirtualBackend, World
from elanus.wal.local.log import FileLog
from tests.nodes.node_calls import Client, at, row, rows, run


# --- scenarios ------------------------------------------------------------------------------------------------------
async def sealed_and_reopened(world: World) -> None:
    """Seal rows and deletes in turn, then restart twice with writes in between; a second collection is never sealed."""
    client, other = Client(world), Client(world, "d")
    await client.create()
    await other.create()
    await other.insert(rows(range(3)))
    await client.create_partition("p")
    for turn in range(3):
        await client.insert(rows(range(10 * turn, 10 * turn + 6)))
        await client.insert(rows(range(10 * turn, 10 * turn + 2), 1), partition="p")
        await client.delete_ids([10 * turn, 10 * turn + 3], partition="_default")
        await client.flush()
        await client.delete_ids([10 * turn + 1])
    await world.restart()
    await client.insert(rows([100, 101]))
    await client.flush()
    await client.upsert([row(100, 7)])
    await world.restart()
    assert (await client.values())[100] == 7
    assert await other.ids() == [0, 1, 2]


async def compacted(world: World) -> None:
    """Delete rows before, during and after a compaction, beside a partition that is compacted separately."""
    client = Client(world)
    await client.create()
    await client.create_partition("other")
    await client.insert(rows([100]), partition="other")
    for turn in range(3):
        await client.insert(rows(range(10 * turn, 10 * turn + 5)))
        await client.flush()
        await client.delete_ids([10 * turn])
    await client.flush()
    await client.compact()
    await client.delete_ids([1, 11])
    await client.flush()
    await world.settle()
    await world.restart()
    assert await client.count() == 11


async def read_while_sealed(world: World) -> None:
    """Check that readers never miss a row while it moves from a growing to a sealed segment."""
    client = Client(world)
    await client.create()
    for turn in range(4):
        await client.insert(rows(range(10 * turn, 10 * turn + 10)))
        flushing = asyncio.ensure_future(client.flush())
        for _ in range(200):
            assert await client.count() == 10 * turn + 10
            await asyncio.sleep(0)
        await flushing


async def deleted_in_files(world: World) -> None:
    """Flush a few deletes of sealed rows, too few to trigger a compaction."""
    client = Client(world)
    await client.create()
    await client.insert(rows(range(40)))
    await client.flush()
    await client.delete_ids([1, 2])
    await client.flush()
    await client.release()
    await client.load()
    assert await client.count() == 38


async def cut_off(world: World) -> None:
    """Cut the power after an acknowledged write."""
    client = Client(world)
    await client.create()
    for turn in range(4):
        await client.insert(rows(range(5 * turn, 5 * turn + 5)))
        await world.crash(power_seed=turn)
        assert await client.count() == 5 * turn + 5


async def at_once(world: World) -> None:
    """Insert and delete one key in the same batch."""
    client = Client(world)
    await client.create()
    for turn in range(10):
        await asyncio.gather(client.insert([row(turn)]), client.insert([row(turn, 1)]), client.delete_ids([turn]))
    await client.flush()


async def patched_by_two(world: World) -> None:
    """Let two clients update different fields of one row concurrently."""
    client = Client(world)
    await client.create()
    await client.insert([row(1)])
    for turn in range(5):
        await asyncio.gather(
            client.upsert([{"id": 1, "value": turn}], partial_update=True),
            client.upsert([{"id": 1, "name": f"t{turn}"}], partial_update=True),
        )
        assert await client.rows() == [row(1, turn, name=f"t{turn}")]


async def deletes_in_flight(world: World) -> None:
    """Check that every later read, on every node and also at an older timestamp, sees a delete of a sealed row."""
    client = Client(world)
    await client.create()
    before = (await client.insert(rows(range(20)))).timestamp
    await client.flush()
    for turn in range(10):
        await client.delete_ids([turn])
        assert await client.count() == 19 - turn
    assert await client.ids(consistency=at(before), iterator=True) == list(range(20))


SCENARIOS = (
    sealed_and_reopened,
    compacted,
    read_while_sealed,
    deleted_in_files,
    cut_off,
    at_once,
    patched_by_two,
    deletes_in_flight,
)


# --- broken components ----------------------------------------------------------------------------------------------
def nodes(
    streaming: type[StreamingNode] = StreamingNode,
    query: type[QueryNode] = QueryNode,
    data: type[DataNode] = DataNode,
) -> type[Roles]:
    """Return roles that use these node classes."""
    return type("Broken", (Roles,), {"streaming_kind": streaming, "query_kind": query, "data_kind": data})


class HastyShard(Shard):
    """Drops growing rows at commit, before the new manifest is served."""

    def install(self, manifest: Manifest) -> None:
        super().install(manifest)
        view = self.view
        if view is not None:
            growing = tuple(one for one in view.growing if one.last_position > manifest.flushed_through)
            self.view = View(view.manifest, view.locations, growing, view.partition_ids)


class UnscopedShard(Shard):
    """Deletes from all partitions regardless of the scope."""

    def apply(self, record: WriteRecord, position: Position) -> None:
        super().apply(
            WriteRecord(
                record.vchannel,
                record.timestamp,
                record.schema_version,
                record.batch,
                record.partition_ids,
                record.delete_keys,
                0,
            ),
            position,
        )


class CarelessShard(Shard):
    """Never detects a write conflict."""

    def written_since(self, keys: Column, timestamp: int) -> bool:
        return False


def shards(kind: type[Shard]) -> type[Roles]:
    """Return roles that use this shard class."""

    class Broken(StreamingNode):
        def new_shard(self, change: Any, before: Position) -> Shard:
            made = super().new_shard(change, before)
            return kind(made.manifest, made.schema, committed=False, replay_after=before)

    return nodes(streaming=Broken)


class EagerTruncator(WalTruncator):
    """Advances the replay start past all applied records, flushed or not."""

    async def truncate(self, owned: Any) -> None:
        record = await fetch_channel(self._storage.meta, owned.channel.pchannel)
        assert record is not None
        moved = advance_replay(record, owned.channel.applied, owned.channel.stamps.last)
        await run_transaction(self._storage.meta, moved, (owned.guard,))
        await self._log.truncate(owned.channel.pchannel, owned.channel.applied)


class RunningAhead(StreamingNode):
    """Truncates with `EagerTruncator`."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._truncator.__class__ = EagerTruncator


class RepeatingRecovery(ChannelRecovery):
    """Replays records that the manifest already holds."""

    async def load_shards(self, channel: Any) -> None:
        await super().load_shards(channel)
        for shard in channel.shards.values():
            shard.manifest = msgspec.structs.replace(shard.manifest, flushed_through=ORIGIN)


class Repeating(StreamingNode):
    recovery_kind = RepeatingRecovery


class OneStampPerMillisecond(TimestampAllocator):
    """Gives all records of a batch the same timestamp."""

    def draw(self) -> int:
        return max(self._last, super().draw() >> 18 << 18)


class Stamping(StreamingNode):
    """Uses `OneStampPerMillisecond`."""

    def _new_channel(self, pchannel: str) -> Any:
        owned = super()._new_channel(pchannel)
        owned.channel.stamps = OneStampPerMillisecond(self._storage.runtime.clock, self._coordinator)
        return owned


class Forgetful(QueryNode):
    """Loads a segment without its pending deletes."""

    async def _fold_deletes(self, segment: SealedSegment, manifest: Manifest) -> None:
        segment.deletes_through = max(segment.deletes_through, manifest.flushed_through)


class Deaf(QueryNode):
    """Acknowledges deletes without applying them."""

    apply_deletes_now = LocalSegments.apply_deletes_now

    async def apply_deletes(self, deletes: DeleteRange, segment_ids: tuple[int, ...]) -> None:
        nothing = msgspec.structs.replace(
            deletes,
            keys=deletes.keys.slice(0, 0),
            timestamps=np.empty(0, np.uint64),
            partition_ids=np.empty(0, np.int64),
        )
        await super().apply_deletes(nothing, segment_ids)


class Blind(QueryNode):
    """Ignores the deletes attached to a read."""

    apply_deletes_now = LocalSegments.apply_deletes_now

    async def apply_deletes(self, deletes: DeleteRange, segment_ids: tuple[int, ...]) -> None:
        return

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        find_ready = self._loaded.find_ready
        self._loaded.find_ready = lambda read: find_ready(msgspec.structs.replace(read, deletes_through=ORIGIN))


class Timeless(QueryNode):
    """Ignores the read timestamp and reads the latest state."""

    def start_read(self, read: Any, filter_: Any, visibility: Any, *rest: Any) -> Any:
        return super().start_read(read, filter_, dataclasses.replace(visibility, timestamp=TIMESTAMP_MAX), *rest)

    async def query(self, read: Any) -> Any:
        late = msgspec.structs.replace(read.read, at_timestamp=TIMESTAMP_MAX)
        return await super().query(msgspec.structs.replace(read, read=late))


class Boastful(DataNode):
    """Claims that its output also reflects later deletes."""

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        made = await super().compact(task)
        ahead = Position(1 << 30, 0, 0)
        return tuple(msgspec.structs.replace(one, deletes_through=ahead) for one in made)


class Purging(DataNode):
    """Purges deleted rows that must stay readable at older timestamps."""

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        return await super().compact(msgspec.structs.replace(task, purge_before=1 << 62))


class Doubling(DataNode):
    """Copies a row into its output that also remains in another segment."""

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        every = tuple(entry.segment_id for entry in task.manifest.segments)
        return await super().compact(msgspec.structs.replace(task, inputs=every))


class Greedy(Collector):
    """Keeps manifests but deletes the files they reference."""

    async def _live(self, manifest: Manifest, pointer: Any) -> set[str]:
        return await super()._live(manifest, pointer) - files_of(manifest)


class Sweeping(Roles):
    """Collects too much."""

    def leader(self, *arguments: Any) -> Leader:
        leader = super().leader(*arguments)
        leader.collector = Greedy(leader.context, leader.guard, leader.channels.open_term)
        return leader


class _Unsynced:
    """An append file whose sync does nothing."""

    def __init__(self, file: Any) -> None:
        self.append, self.gather, self.close = file.append, file.gather, file.close

    def sync(self) -> None:
        return


class _UnsyncedFiles:
    """A file system that returns `_Unsynced` files."""

    def __init__(self, files: Any) -> None:
        self._files = files

    def create(self, path: str) -> Any:
        return _Unsynced(self._files.create(path))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)


class Unsynced(Roles):
    """Roles whose WAL acknowledges writes before they are durable."""

    def __init__(self, context: ProcessContext) -> None:
        runtime, lying = context.runtime, cast("Any", _UnsyncedFiles(context.runtime.files))
        careless = Runtime(runtime.clock, runtime.random, runtime.tasks, runtime.compute, lying)
        super().__init__(replace(context, log=FileLog(careless, f"{VirtualBackend.folder}/wal")))


@pytest.mark.extended
def test_the_scenarios_hold_when_nothing_is_broken() -> None:
    for scenario in (
        sealed_and_reopened,
        compacted,
        read_while_sealed,
        cut_off,
        at_once,
        patched_by_two,
        deletes_in_flight,
    ):
        run(scenario, Options(query_nodes=2, pchannel_count=1))
        run(scenario, Options(codec=True), seed=5)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scenario", "parts"),
    [
        pytest.param(read_while_sealed, shards(HastyShard), id="growing-released-before-the-swap"),
        pytest.param(sealed_and_reopened, shards(UnscopedShard), id="delete-without-its-scope"),
        pytest.param(patched_by_two, shards(CarelessShard), id="partial-upsert-without-guard"),
        pytest.param(sealed_and_reopened, nodes(RunningAhead), id="checkpoint-ahead-of-data"),
        pytest.param(sealed_and_reopened, nodes(Repeating), id="flushed-records-replayed"),
        pytest.param(at_once, nodes(Stamping), id="one-timestamp-per-batch"),
        pytest.param(deleted_in_files, nodes(query=Forgetful), id="segment-loaded-without-deletes"),
        pytest.param(deletes_in_flight, nodes(query=Deaf), id="deletes-claimed-and-not-applied"),
        pytest.param(deletes_in_flight, nodes(query=Blind), id="read-before-its-deletes"),
        pytest.param(deletes_in_flight, nodes(query=Timeless), id="read-at-another-time"),
        pytest.param(compacted, nodes(data=Boastful), id="compaction-claims-later-deletes"),
        pytest.param(compacted, nodes(data=Purging), id="purge-within-the-retention"),
        pytest.param(compacted, nodes(data=Doubling), id="compaction-of-more-than-its-inputs"),
        pytest.param(compacted, Sweeping, id="collected-while-still-named"),
        pytest.param(cut_off, Unsynced, id="acknowledged-before-sync"),
    ],
)
def test_a_broken_rule_is_noticed(scenario: Callable[[World], Any], parts: MakeRoles) -> None:
    with pytest.raises((AssertionError, ElanusError)):
        run(scenario, Options(pchannel_count=1), parts=parts)


def test_a_delete_dropped_from_the_manifest_too_early_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeleteResolver, "start_due", lambda *_: math.inf)  # so that the delete file stays

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(5)))
        await client.flush()
        await client.delete_ids([1])
        await client.flush()
        process = world.process
        vchannel = (await world.meta.range(SHARDS))[0].key.removeprefix(SHARDS)
        edit = ShardEdit(vchannel, lambda manifest: msgspec.structs.replace(manifest, deletes=()))
        done = await Manifests(process.runtime, process.meta, process.objects).commit((edit,), (process.leader.guard,))
        assert isinstance(done, CommitResult)

    with pytest.raises(AssertionError, match="T7"):
        run(scenario)


def test_a_segment_committed_twice_is_noticed() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(5)))
        await client.flush()
        process = world.process
        vchannel = (await world.meta.range(SHARDS))[0].key.removeprefix(SHARDS)

        def twice(manifest: Manifest) -> Manifest:
            copies = tuple(msgspec.structs.replace(entry, segment_id=1) for entry in manifest.segments)
            return msgspec.structs.replace(manifest, segments=manifest.segments + copies)

        edit = ShardEdit(vchannel, twice)
        await Manifests(process.runtime, process.meta, process.objects).commit((edit,), (process.leader.guard,))

    with pytest.raises(AssertionError, match="T4"):
        run(scenario)
