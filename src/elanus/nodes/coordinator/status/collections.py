"""Summarizes collections, their segments and their jobs for the status report."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from elanus.index.scalars.default_indexes import is_default_index, list_requested_indexes
from elanus.meta.records import Collection
from elanus.model.channel import pchannel_of
from elanus.model.segment import Manifest, SegmentEntry
from elanus.model.status import CollectionSummary, JobSummary, SegmentSummary, StatusWarning
from elanus.nodes.coordinator.jobs.index_backlog import GROWTH_S
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.status.backfills import BackfillStatus
from elanus.nodes.coordinator.status.leases import oldest_lease, warn_of_lease
from elanus.nodes.coordinator.status.models import warn_of_prompts
from elanus.nodes.coordinator.status.plugins import plugin_warnings
from elanus.nodes.coordinator.status.retention import first_death_ms, overdue_erasure, warn_of_erasure
from elanus.nodes.protocols.monitoring import ProcessReport, ShardUsage

PARTITIONS_SHOWN_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class NodeCounts:
    """What only the nodes know.

    `growing`: unflushed data by vchannel. `deleted`: the deleted rows of loaded segments by their id. `built`: the rows
    that running builds have indexed, by index id.
    """

    growing: Mapping[str, ShardUsage] = field(default_factory=dict)
    deleted: Mapping[int, int] = field(default_factory=dict)
    built: Counter[int] = field(default_factory=Counter)


def summed_built_rows(reports: Iterable[ProcessReport]) -> Counter[int]:
    """Return the rows that the running builds of all processes have indexed, by index id."""
    return sum((Counter(report.built_rows) for report in reports), Counter[int]())


def pending_after(pending_rows: int, built_rows: int) -> int:
    """Return the rows that running builds have yet to index. At least one is pending until the builds are committed."""
    return max(min(pending_rows, 1), pending_rows - built_rows)


class SealedSums(NamedTuple):
    """Sums over one manifest, which hold while it and the collection's `record` stay the same.

    `unindexed`: the rows that lack an index. `lacking`: each missing index file, as segment id and index id.
    """

    record: Collection
    manifest: Manifest
    entries: tuple[SegmentEntry, ...]
    rows: int
    unindexed: int
    data_bytes: int
    index_bytes: int
    lacking: tuple[tuple[int, int], ...]
    death_ms: float = math.inf
    """See `first_death_ms`."""


class CollectionStatus:
    """One collection at the time of a report. `cache` keeps the sums of unchanged shards between reports."""

    def __init__(self, leader: Leader, record: Collection, counts: NodeCounts, cache: dict[str, SealedSums]) -> None:
        self._leader = leader
        self._record = record
        self._counts = counts
        self._sealed: list[SealedSums] = []
        for vchannel in record.vchannels:
            if (state := leader.shards.get(vchannel)) is not None:
                sums = cache.get(vchannel)
                if sums is None or sums.record is not record or sums.manifest is not state.manifest:
                    sums = cache[vchannel] = self._sum(state.manifest)
                self._sealed.append(sums)
        self.summary = self._summarize()
        entries = [entry for one in self._sealed for entry in one.entries] if record.schema.functions else []
        self._backfills = BackfillStatus(leader.background.backfills, record, self.summary, entries)

    def _sum(self, manifest: Manifest) -> SealedSums:
        record, needs_index = self._record, self._leader.background.needs_index
        partition_ids = {one.partition_id for one in record.partitions}
        entries = tuple(one for one in manifest.segments if one.partition_id in partition_ids)
        lacking = tuple(
            (entry.segment_id, index.index_id)
            for entry in entries
            for index in record.built_indexes
            if not is_default_index(index.index_id) and needs_index(record, entry, index)
        )
        waiting = {segment_id for segment_id, _ in lacking}
        return SealedSums(
            record,
            manifest,
            entries,
            sum(one.row_count for one in entries),
            sum(one.row_count for one in entries if one.segment_id in waiting),
            sum(one.size_bytes for one in entries)
            + sum(one.file.size_bytes for one in manifest.deletes)
            + sum(one.file.size_bytes for one in manifest.deletion_vectors),
            sum(map(_index_bytes, entries)),
            lacking,
            first_death_ms(self._leader, record, manifest),
        )

    def _deleted(self, entry: SegmentEntry) -> int:
        return self._counts.deleted.get(entry.segment_id, entry.deleted_total)

    def _summarize(self) -> CollectionSummary:
        leader, record, sealed = self._leader, self._record, self._sealed
        growing = [usage for one in record.vchannels if (usage := self._counts.growing.get(one))]
        is_loaded = record.collection_id in leader.catalog.loads
        percent = leader.placement.percentage(record) if is_loaded else 0
        state = "released" if not is_loaded else "loaded" if percent == 100 else "loading"
        sealed_rows, unindexed = sum(one.rows for one in sealed), sum(one.unindexed for one in sealed)
        growing_rows = sum(sum(one.rows.values()) for one in growing)
        deleted = sum(self._deleted(entry) for one in sealed for entry in one.entries)
        deleted += sum(one.deleted_rows for one in growing)
        death_ms = min((sums.death_ms for sums in sealed), default=math.inf)
        return CollectionSummary(
            id=str(record.collection_id),
            database=leader.catalog.database_name(record.database_id),
            name=record.name,
            state="quarantined" if leader.quarantine.reason(record.collection_id) else state,
            loaded_percent=percent,
            shards=len(record.vchannels),
            partitions=len(record.partitions),
            rows=max(0, sealed_rows + growing_rows - deleted),
            growing_rows=growing_rows,
            deleted_rows=deleted,
            indexed_rows=sealed_rows - unindexed if record.indexes else 0,
            unindexed_rows=unindexed,
            growing_segments=sum(one.segment_count for one in growing),
            sealed_segments=sum(len(one.entries) for one in sealed),
            growing_bytes=sum(one.growing_bytes for one in growing),
            data_bytes=sum(one.data_bytes for one in sealed),
            index_bytes=sum(one.index_bytes for one in sealed),
            wal_bytes=sum(one.wal_bytes for one in growing),
            oldest_lease=oldest_lease(leader, record),
            overdue_erasure=overdue_erasure(leader, record, [sums.manifest for sums in sealed], death_ms),
        )

    def jobs(self) -> Iterator[JobSummary]:
        """Yield the collection's load, index builds, compactions and backfills that are in progress."""
        summary = self.summary
        if summary.state == "loading":
            yield self._job("load", 1, 0, summary.loaded_percent / 100, self._leader.load_failure(int(summary.id)))
        tasks = Counter(self._leader.background.tasks_of(self._record.collection_id))
        if tasks[True, True] or tasks[True, False] or (summary.unindexed_rows and not self._build_failure()):
            total = summary.indexed_rows + summary.unindexed_rows
            built = max((self._counts.built[one.index_id] for one in self._record.built_indexes), default=0)
            indexed = total - pending_after(summary.unindexed_rows, built)
            detail = f"{indexed:,} of {total:,} sealed rows are indexed"
            waiting = max(0, sum(len(one.lacking) for one in self._sealed) - tasks[True, True])
            yield self._job("index", tasks[True, True], waiting, indexed / max(1, total), detail)
        if tasks[False, True] or tasks[False, False]:
            detail = f"{summary.sealed_segments:,} sealed segments"
            yield self._job("compaction", tasks[False, True], tasks[False, False], None, detail)
        yield from self._backfills.jobs()

    def _job(self, kind: str, running: int, waiting: int, progress: float | None, detail: str) -> JobSummary:
        return JobSummary(
            kind=kind,
            database=self.summary.database,
            collection=self.summary.name,
            running=running,
            waiting=waiting,
            progress=progress,
            detail=detail,
        )

    def _build_failure(self) -> str:
        failures = (self._leader.background.build_failure(*pair) for one in self._sealed for pair in one.lacking)
        return next(filter(None, failures), "")

    def warnings(self) -> Iterator[StatusWarning]:
        """Yield the warnings of plug-ins, prompts, backfills, erasure, unloaded partitions and index builds."""
        yield from plugin_warnings(self._record, self.summary.database)
        yield from warn_of_prompts(self._record, self.summary.database)
        yield from warn_of_lease(self._leader, self._record, self.summary.oldest_lease)
        yield from self._backfills.warnings()
        yield from warn_of_erasure(self.summary)
        yield from self._warn_of_unloaded_rows()
        yield from self._warn_of_index_backlog()
        if self.summary.unindexed_rows and (failure := self._build_failure()):
            yield StatusWarning(
                kind="index_failed",
                message=f"index build failed: collection {self.summary.database}.{self.summary.name}: {failure}",
                advice="Searches scan the segment instead. Drop the index and create it with other parameters.",
                database=self.summary.database,
                collection=self.summary.name,
            )

    def _warn_of_index_backlog(self) -> Iterator[StatusWarning]:
        backlog, summary = self._leader.background.builds.backlog, self.summary
        now_s = self._leader.context.runtime.clock.monotonic_s()
        if summary.unindexed_rows and any(backlog.is_growing(vchannel, now_s) for vchannel in self._record.vchannels):
            yield StatusWarning(
                kind="index_backlog",
                message=f"collection {summary.database}.{summary.name}: {summary.unindexed_rows:,} flushed rows wait "
                f"for their index, and their number has grown for {GROWTH_S / 60:.0f} minutes",
                advice="Searches of these rows are slow. Write more slowly, or give the builds more cores: lower "
                "index.spared_cores, raise index.build_threads, or add cores or data nodes.",
                database=summary.database,
                collection=summary.name,
            )

    def _warn_of_unloaded_rows(self) -> Iterator[StatusWarning]:
        """Warn of rows that reads leave out, unless the user is known to have released or not loaded them."""
        stored = self._leader.catalog.loads.get(self._record.collection_id)
        if stored is None or stored.record.partition_ids is None or stored.record.loads_new_partitions is not None:
            return
        filled_ids = {entry.partition_id for sums in self._sealed for entry in sums.entries}
        for vchannel in self._record.vchannels:
            if usage := self._counts.growing.get(vchannel):
                filled_ids.update(partition_id for partition_id, rows in usage.rows.items() if rows)
        omitted_ids = filled_ids.difference(stored.record.partition_ids, stored.record.released_ids)
        names = [partition.name for partition in self._record.partitions if partition.partition_id in omitted_ids]
        if names:
            shown = ", ".join(names[:PARTITIONS_SHOWN_MAX]) + (" and more" if names[PARTITIONS_SHOWN_MAX:] else "")
            summary = self.summary
            yield StatusWarning(
                kind="partition_not_loaded",
                message=f"collection {summary.database}.{summary.name}: reads leave out the rows of these partitions, "
                f"which are not loaded: {shown}",
                advice="Call load_collection. If you want only some partitions, call load_partitions with them again.",
                database=summary.database,
                collection=summary.name,
            )

    def segments(self) -> Iterator[SegmentSummary]:
        """Yield the sealed segments, then one growing segment for each shard and partition that has unflushed rows."""
        names = {one.partition_id: one.name for one in self._record.partitions}
        for sums in self._sealed:
            vchannel, waiting = sums.manifest.vchannel, {segment_id for segment_id, _ in sums.lacking}
            locations = self._leader.shards[vchannel].copies.shown
            for entry in sums.entries:
                yield SegmentSummary(
                    id=str(entry.segment_id),
                    shard=vchannel,
                    partition=names[entry.partition_id],
                    state="indexed" if list_requested_indexes(entry) and entry.segment_id not in waiting else "sealed",
                    rows=entry.row_count,
                    deleted_rows=self._deleted(entry),
                    data_bytes=entry.size_bytes,
                    index_bytes=_index_bytes(entry),
                    indexes=tuple(one.resolved_type for one in list_requested_indexes(entry)),
                    nodes=tuple(locations.get(entry.segment_id, ())),
                )
        for vchannel in self._record.vchannels:
            usage = self._counts.growing.get(vchannel, ShardUsage(manifest_version=0))
            total = sum(usage.rows.values())
            for partition_id, rows in usage.rows.items():
                # A growing segment holds all partitions, so its bytes and deletes are divided by their rows.
                yield SegmentSummary(
                    shard=vchannel,
                    partition=names.get(partition_id, ""),
                    state="growing",
                    rows=rows,
                    deleted_rows=usage.deleted_rows * rows // total,
                    data_bytes=usage.growing_bytes * rows // total,
                    nodes=self._leader.channels.delegators(pchannel_of(vchannel)),
                )


def _index_bytes(entry: SegmentEntry) -> int:
    return sum(one.file.size_bytes for one in entry.indexes)
