"""Reports on the query nodes' segments: the memory that they need, their moves, and caches that are too small."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from elanus.base.limits import MIB
from elanus.meta.records import Collection, LoadRecord
from elanus.model.channel import collection_id_of
from elanus.model.index import Warmup
from elanus.model.segment import Manifest
from elanus.model.status import JobSummary, StatusWarning
from elanus.nodes.coordinator.balance.load_orders import entries_to_load, field_warmup, index_warmup, searched_metrics
from elanus.nodes.coordinator.balance.segment_moves import Move
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.status.jobs import FAILING_MS_MIN, WARNINGS_MAX
from elanus.nodes.protocols.contracts import NodeStatus
from elanus.objects.transfers import is_local
from elanus.segment.cache.file_warmup import file_warmups
from elanus.segment.memory_estimate import file_footprints


class _ShardNeed(NamedTuple):
    """The footprint of one replica of a shard, and the part of it that has no warmup, with what they depend on."""

    inputs: tuple[Collection, LoadRecord, Manifest]
    total_bytes: int
    cold_bytes: int


class MemoryNeed:
    """Sums the memory that the open collections need, from their manifests, so that moves and failures do not show."""

    def __init__(self) -> None:
        self._shards: dict[str, _ShardNeed] = {}
        self._has_caches: bool | None = None
        """Whether all query nodes leave files without warmup in the object store. Retained while none answers."""

    def measure(self, leader: Leader, statuses: Mapping[int, NodeStatus]) -> int:
        """Return the footprint of all replicas. A file without warmup counts as far as its node has fetched it."""
        if statuses:
            self._has_caches = all(status.cache_bytes_max or status.cold_bytes for status in statuses.values())
        has_caches = not is_local(leader.context.objects) if self._has_caches is None else self._has_caches
        catalog, placement = leader.catalog, leader.placement
        known, self._shards = self._shards, {}
        fetched = {
            node_id: status.fetched_cold_bytes for node_id, status in statuses.items() if status.fetched_cold_bytes
        }
        needed_bytes = 0
        for collection_id in catalog.loads.keys() - placement.dormant:
            if collection_id not in catalog.collections or leader.quarantine.reason(collection_id):
                continue
            record, load = catalog.collections[collection_id].record, catalog.loads[collection_id].record
            for vchannel in leader.shards.keys() & record.vchannels:
                state, need = leader.shards[vchannel], known.get(vchannel)
                if need is None or need.inputs != (record, load, state.manifest):
                    need = _measure_shard(record, load, state.manifest)
                self._shards[vchannel] = need
                needed_bytes += load.replica_count * (need.total_bytes - (need.cold_bytes if has_caches else 0))
                for segment_id, node_ids in state.copies.shown.items() if fetched else ():
                    needed_bytes += sum(fetched[one].get(segment_id, 0) for one in node_ids if one in fetched)
        return needed_bytes


def _measure_shard(record: Collection, load: LoadRecord, manifest: Manifest) -> _ShardNeed:
    by_field, by_index = field_warmup(record), index_warmup(record)
    cold_fields = {index.field_id for index in record.indexes if by_index[index.index_id] is Warmup.DISABLE}
    warm_index_fields = searched_metrics(record).keys() - cold_fields
    total_bytes = cold_bytes = 0
    for entry in entries_to_load(manifest, load):
        warmups = file_warmups(entry, record.schema, by_field, by_index, warm_index_fields)
        for file, size_bytes in file_footprints(entry):
            total_bytes += size_bytes
            cold_bytes += size_bytes if warmups[file] is Warmup.DISABLE else 0
    return _ShardNeed((record, load, manifest), total_bytes, cold_bytes)


class MoveStatus:
    """The unfinished moves at the time of a report."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._moves: dict[int, list[Move]] = {}
        mover = leader.placement.mover
        for move in mover.list_unfinished(sorted(mover.shards)):
            collection_id = collection_id_of(move.order.manifest.vchannel)
            if leader.catalog.database_of(collection_id):
                self._moves.setdefault(collection_id, []).append(move)

    @property
    def remaining_bytes(self) -> int:
        """The size of the segments that have yet to arrive, including those in flight."""
        return sum(move.size_bytes for moves in self._moves.values() for move in moves)

    def jobs(self) -> Iterator[JobSummary]:
        """Yield a line for each collection that has moves."""
        for collection_id, moves in self._moves.items():
            database, name = self._name(collection_id)
            running = sum(move.job is not None for move in moves)
            yield JobSummary(
                kind="move",
                database=database,
                collection=name,
                running=running,
                waiting=len(moves) - running,
                retrying=sum(bool(move.error) for move in moves),
                detail=f"{_format_size(sum(move.size_bytes for move in moves))} left to move",
                error=next((move.error for move in moves if move.error), ""),
            )

    def warnings(self) -> list[StatusWarning]:
        """Return a warning for each of the first collections with a move that has been failing for a while."""
        since_s = self._leader.context.runtime.clock.monotonic_s() - FAILING_MS_MIN / 1000
        warnings = []
        for collection_id, moves in self._moves.items():
            move = next((move for move in moves if move.error and move.failing_since_s <= since_s), None)
            if move is not None:
                database, name = self._name(collection_id)
                message = f"segment {move.entry.segment_id} of {database}.{name} cannot move to query {move.target_id}"
                warnings.append(
                    StatusWarning(
                        kind="move_failing",
                        message=f"{message}: {move.error}",
                        advice="Another node serves it, and the move is retried. See the log of the node named here.",
                    )
                )
        return warnings[:WARNINGS_MAX]

    def _name(self, collection_id: int) -> tuple[str, str]:
        catalog = self._leader.catalog
        record = catalog.collections[collection_id].record
        return catalog.database_name(record.database_id), record.name


def warn_of_caches(statuses: Mapping[int, NodeStatus]) -> Iterator[StatusWarning]:
    """Yield a warning for each query node whose cache cannot hold the files that it is to keep warm."""
    for node_id, status in statuses.items():
        if 0 < status.cache_bytes_max < status.warm_bytes:
            yield StatusWarning(
                kind="cache_too_small",
                message=f"query {node_id} is to keep {_format_size(status.warm_bytes)} warm, but its cache holds "
                f"{_format_size(status.cache_bytes_max)}, so reads fetch from the object store"
                + _describe_graphs(status),
                advice="Raise cluster.cache_bytes_max, give the cache a larger volume, add query nodes, or disable "
                "the warmup of collections that are seldom read.",
            )


def _describe_graphs(status: NodeStatus) -> str:
    """Return the end of a message that says which smaller caches keep searches cheap."""
    if not status.graph_bytes:
        return ""
    codes, graphs = _format_size(status.code_bytes), _format_size(status.graph_bytes)
    return f"; searches need a cache of {codes} for the codes of its graphs, and make fewer requests from {graphs} on"


def _format_size(size_bytes: int) -> str:
    return f"{size_bytes / MIB:,.1f} MiB"
