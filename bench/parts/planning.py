"""The coordinator's CPU time for placement rounds, on the synthetic state of a large cluster.

  python -m bench.parts.planning [--nodes N] [--segments N] [--replicas N]

The real `Placement` serves one collection of 16 shards with segments of 1 GiB. The nodes are stubs, which encode the
calls that they get as the coordinator's transport would.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

from bench.support.results import print_row, print_table
from elanus.base.limits import GIB, MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET
from elanus.meta.records import Collection, LoadRecord, NodeRecord
from elanus.model.channel import ORIGIN, Position, pchannel_name
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.segment import FileRef, IndexFile, Manifest, SegmentEntry, ValueRange
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.contracts import Query, SegmentLoad, ShardTarget, Streaming, TargetChange
from elanus.testing.fakes.virtual_time import run

SHARDS = 16
ROUNDS_MAX = 100
DELEGATOR_ID = 1_000_000


class SyntheticCluster:
    """A `Placement`, and stubs for all that it calls. `work` counts what it plans and sends."""

    def __init__(self, runtime: Runtime, nodes: int, segments: int, replicas: int = 1, *, encodes: bool = True) -> None:
        self.work = Counter[str]()
        self.loading_nodes_max = 0
        self.query: dict[int, Any] = {node_id: _Node(self, Query) for node_id in range(1, nodes + 1)}
        self.loading = Counter[object]()
        self.encodes = encodes
        self._segment_count = segments
        self._delegators = tuple(range(DELEGATOR_ID, DELEGATOR_ID + replicas))
        vchannels = tuple(f"{pchannel_name(number)}_1v{number}" for number in range(SHARDS))
        self._manifests = {
            name: Manifest(name, 1, 1, "token", 1, segments=tuple(map(_entry, range(number, segments, SHARDS))))
            for number, name in enumerate(vchannels)
        }
        fields = (
            FieldSchema(field_id=100, name="id", data_type=DataType.INT64, is_primary=True),
            FieldSchema(field_id=101, name="vector", data_type=DataType.FLOAT_VECTOR, type_params={"dim": "768"}),
        )
        self._collection = Collection(
            collection_id=1,
            database_id=1,
            name="large",
            schema=CollectionSchema(name="large", fields=fields),
            vchannels=vchannels,
            partitions=(),
            consistency_level=ConsistencyLevel.BOUNDED,
            created_timestamp=0,
            updated_timestamp=0,
        )
        self._load = LoadRecord(collection_id=1).with_replicas((DEFAULT_RESOURCE_GROUP,) * replicas)
        stub: Any = SimpleNamespace
        context = stub(runtime=runtime, events=QUIET, manifests=stub(recent=self))
        catalog = stub(loads={1: self._load}, load_id=lambda _: 1)
        peers = Peers(query=self.query, records={0: NodeRecord(role="coordinator", node_id=0)})
        groups = stub(nodes_of=lambda _: tuple(self.query))
        self.placement = _CountingPlacement(context, catalog, cast("Any", self), peers, groups, 1, lambda *_: None)
        self.placement.work = self.work

    def newest(self, vchannel: str) -> Any:
        """Stand in for the cache of manifests."""
        return SimpleNamespace(manifest=self._manifests[vchannel], pointer=SimpleNamespace(record=_POINTER))

    def delegators(self, pchannel: str) -> tuple[int, ...]:
        """Stand in for the channel assignment."""
        return self._delegators

    async def call_node(self, node_id: int, call: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        """Stand in for the channel assignment."""
        return await call(_Node(self, Streaming))

    def flush(self) -> None:
        """Commit a manifest of the first shard with one more segment."""
        name, old = next(iter(self._manifests.items()))
        # New objects, as if the manifest had been read from the store: equal entries must be compared field by field.
        segments = tuple(map(_entry, (*(one.segment_id for one in old.segments), self._segment_count + old.version)))
        through = Position(1, old.version, 0)
        self._manifests[name] = replace(old, version=old.version + 1, flushed_through=through, segments=segments)

    async def reconcile(self) -> bool:
        """Run one round, and return whether it left no work."""
        return await self.placement.reconcile(self._collection, self._load)

    async def settle(self) -> int:
        """Run rounds until no work is left, and return their number."""
        for count in range(1, ROUNDS_MAX):
            if await self.reconcile():
                return count
            while any(self.placement.mover.list_unfinished(self._manifests)):
                await self.placement.mover.wait_for_progress()
        raise AssertionError("placement does not settle")


class _CountingPlacement(Placement):
    work: Counter[str]

    def _plan(self, state: Any, target: Any, others: Any, groups: Any) -> Any:
        self.work["planned segments"] += len(target) + len(others)
        return super()._plan(state, target, others, groups)


class _Node:
    """A query or streaming node that accepts everything."""

    def __init__(self, cluster: SyntheticCluster, protocol: type) -> None:
        self._cluster = cluster
        self._methods = methods(protocol)

    def _receive(self, name: str, *arguments: object) -> None:
        self._cluster.work["calls"] += 1
        if self._cluster.encodes:
            self._methods[name].encode_call(arguments, {})

    async def load(self, load: SegmentLoad) -> None:
        cluster = self._cluster
        self._receive("load", load)
        cluster.work["entries to query nodes"] += len(load.manifest.segments)
        cluster.loading[self] += 1
        cluster.loading_nodes_max = max(cluster.loading_nodes_max, len(cluster.loading))
        await asyncio.sleep(1)
        cluster.loading -= Counter([self])

    async def advance(self, *arguments: object) -> tuple[int, ...]:
        self._receive("advance", *arguments)
        return ()

    async def release(self, *arguments: object) -> None:
        self._receive("release", *arguments)

    async def list_cached_files(self) -> tuple[int, ...]:
        return ()

    async def set_target(self, target: ShardTarget) -> None:
        self._receive("set_target", target)
        self._cluster.work["entries to delegators"] += len(target.manifest.segments)

    async def change_target(self, change: TargetChange) -> bool:
        self._receive("change_target", change)
        self._cluster.work["entries to delegators"] += len(change.target.manifest.segments)
        return True

    async def status(self, vchannel: str) -> Any:
        return SimpleNamespace(pinned_version=-1)


_POINTER = SimpleNamespace(dropped=False)


def _entry(segment_id: int) -> SegmentEntry:
    def file(name: str, size_bytes: int) -> FileRef:
        return FileRef(f"collections/1/shard/segments/{segment_id}/{name}", size_bytes, segment_id)

    return SegmentEntry(
        *(segment_id, 1, 350_000, 0, ORIGIN, 1, 2, file("scalars", 4 * MIB)),
        vectors={101: file("vectors", GIB)},
        indexes=(IndexFile(1, 101, "HNSW", "L2", file("index", 300 * MIB)),),
        ranges={100: ValueRange(segment_id, segment_id + 1, False)},
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--segments", type=int, default=30_000)
    parser.add_argument("--replicas", type=int, default=1)
    args = parser.parse_args()

    async def measure(runtime: Runtime) -> None:
        cluster = SyntheticCluster(runtime, args.nodes, args.segments, args.replicas)

        async def cpu_ms(step: Callable[[], Coroutine[Any, Any, object]]) -> float:
            begun_s = time.process_time()
            await step()
            return 1000 * (time.process_time() - begun_s)

        print_table([f"{args.nodes} query nodes, {args.segments:,} segments", "CPU ms"])
        print_row("The first load", f"{await cpu_ms(cluster.settle):,.0f}")
        flushes = []
        for _ in range(9):
            cluster.flush()
            flushes.append(await cpu_ms(cluster.reconcile))
        print_row("A round after one flush", f"{statistics.median(flushes):.1f}")
        del cluster.query[1]
        print_row("A round after a node is lost", f"{await cpu_ms(cluster.reconcile):,.0f}")

    run(measure)


if __name__ == "__main__":
    main()
