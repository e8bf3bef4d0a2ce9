"""The metrics of a whole store, under Elanus's names and under Milvus's.

They are made from the status report at each scrape, and only in the process of the active coordinator, so a sum over a
cluster counts everything once.
"""

from __future__ import annotations

from typing import Final

from elanus.base.telemetry.metrics import Registry
from elanus.model.collection_pages import CollectionPage, Order, keep_page
from elanus.model.jobs import JobKind
from elanus.model.recall import RecallReport
from elanus.model.status import CRITICAL, WARNING, CollectionSummary, StatusReport
from elanus.wire.telemetry.collection_counts import OTHER, Labels

STATES: Final = ("loaded", "loading", "released", "quarantined")
JOB_KINDS: Final = ("compaction", "backfill", "load", *(kind.value for kind in JobKind))
"""Data nodes scale on `elanus_jobs`, so it leaves out the moves between query nodes."""
ROLES: Final = ("proxy", "coordinator", "streaming", "query", "data")


def choose_largest(collections_max: int) -> CollectionPage:
    """Return the page of the collections that have labels."""
    return CollectionPage(order_by=Order.SIZE, descending=True, limit=collections_max)


def store_metrics(report: StatusReport, collections_max: int, *, shows_names: bool) -> str:
    """Return Prometheus text. The `collections_max` largest collections have labels: names, or else their ids."""
    registry = Registry()
    largest = keep_page(report, choose_largest(collections_max))
    for summary in largest.collections:
        labels = (summary.database, summary.name) if shows_names else ("", summary.id)
        _add_collection(registry, labels, summary)
        _add_milvus_collection(registry, labels, summary.id, summary)
    for group in largest.unlisted:
        _add_collection(registry, ("", OTHER), group.sums)
        _add_milvus_collection(registry, ("", OTHER), OTHER, group.sums)
    _add_state(registry, largest)
    _add_work(registry, report)
    _add_backup(registry, report)
    _add_retention(registry, report)
    _add_milvus_state(registry, largest, shows_names)
    return registry.render()


def recall_metrics(report: RecallReport, indexes_max: int, *, shows_names: bool) -> str:
    """Return Prometheus text for the `indexes_max` indexes with the lowest recall."""
    registry = Registry()
    recall = registry.gauge(
        "elanus_recall",
        "Recall of sampled searches: the `mean`, the `low` and `high` end of its 95% interval, and any `target`.",
        ("database", "collection", "field", "index", "value"),
    )
    samples = registry.gauge(
        "elanus_recall_sample_size", "Searches behind `elanus_recall`.", ("database", "collection", "field", "index")
    )
    for one in sorted(report.estimates, key=lambda one: one.high)[:indexes_max]:
        named = (one.database, one.collection, one.field) if shows_names else ("", one.collection_id, str(one.field_id))
        samples.of(*named, one.index).set(one.samples)
        for name, value in (("mean", one.recall), ("low", one.low), ("high", one.high), ("target", one.target)):
            if value is not None:
                recall.of(*named, one.index, name).set(value)
    return registry.render()


def _add_collection(registry: Registry, labels: Labels, one: CollectionSummary) -> None:
    rows = registry.gauge("elanus_collection_rows", "Rows, less those known to be deleted.", ("database", "collection"))
    deleted = registry.gauge(
        "elanus_collection_deleted_rows", "Deleted rows that await a compaction.", ("database", "collection")
    )
    index_rows = registry.gauge(
        "elanus_collection_index_rows",
        "Index progress: rows that are indexed, waiting for a build, or growing.",
        ("database", "collection", "state"),
    )
    segments = registry.gauge(
        "elanus_collection_segments", "Segments, growing or sealed.", ("database", "collection", "state")
    )
    growing = registry.gauge(
        "elanus_collection_growing_bytes", "Size of the unflushed rows.", ("database", "collection")
    )
    disk = registry.gauge(
        "elanus_collection_disk_bytes", "Size of the data files or index files.", ("database", "collection", "kind")
    )
    wal = registry.gauge("elanus_collection_wal_bytes", "WAL that the collection pins.", ("database", "collection"))
    rows.of(*labels).inc(one.rows)
    deleted.of(*labels).inc(one.deleted_rows)
    index_rows.of(*labels, "indexed").inc(one.indexed_rows)
    index_rows.of(*labels, "waiting").inc(one.unindexed_rows)
    index_rows.of(*labels, "growing").inc(one.growing_rows)
    segments.of(*labels, "growing").inc(one.growing_segments)
    segments.of(*labels, "sealed").inc(one.sealed_segments)
    growing.of(*labels).inc(one.growing_bytes)
    disk.of(*labels, "data").inc(one.data_bytes)
    disk.of(*labels, "index").inc(one.index_bytes)
    wal.of(*labels).inc(one.wal_bytes)


def _add_state(registry: Registry, report: StatusReport) -> None:
    collections = registry.gauge("elanus_collections", "Loaded, loading, released and quarantined ones.", ("state",))
    for state in STATES:
        collections.of(state).set(_collection_count(report, state))
    nodes = registry.gauge("elanus_nodes", "Registered nodes that answer and are not evicted, by role.", ("role",))
    for role in ROLES:
        nodes.of(role).set(_node_count(report, role))
    unfit = registry.gauge(
        "elanus_node_unfit_seconds",
        "How long a node has been unfit, by the check that it fails and whether it is evicted.",
        ("role", "node", "check", "evicted"),
    )
    for node in report.nodes:
        if node.unfit is not None:
            role = node.roles[0] if len(node.roles) == 1 else "standalone"
            labels = (role, str(node.id), node.unfit.check, str(node.unfit.evicted).lower())
            unfit.of(*labels).set(max(0, report.at_ms - node.unfit.since_ms) / 1000)
    loaded = registry.gauge("elanus_loaded_bytes", "Memory that the segments on all query nodes need, with replicas.")
    loaded.of().set(report.loaded_bytes)
    moving = registry.gauge("elanus_moving_bytes", "Size of the segments that are left to move between query nodes.")
    moving.of().set(report.moving_bytes)
    warnings = registry.gauge("elanus_warnings", "The warnings that `elanus status` shows.", ("severity", "kind"))
    warnings.of(CRITICAL, "writes_refused")  # Series that exist while all is well, for dashboards.
    warnings.of(WARNING, "index_failed")
    for warning in report.warnings:
        warnings.of(warning.severity, warning.kind).inc()


def _add_work(registry: Registry, report: StatusReport) -> None:
    jobs = registry.gauge(
        "elanus_jobs",
        "Background tasks and clients' jobs: running, waiting, or retrying after an error.",
        ("kind", "state"),
    )
    for kind in JOB_KINDS:
        jobs.of(kind, "running").set(sum(one.running for one in report.jobs if one.kind == kind))
        jobs.of(kind, "waiting").set(sum(one.waiting for one in report.jobs if one.kind == kind))
        jobs.of(kind, "retrying").set(sum(job.retrying for job in report.jobs if job.kind == kind))
    wal = registry.gauge("elanus_wal_bytes", "WAL that a restart or failover would replay.", ("channel",))
    for channel in report.channels:
        wal.of(channel.name).set(channel.wal_bytes)


def _add_backup(registry: Registry, report: StatusReport) -> None:
    age = registry.gauge("elanus_backup_age_seconds", "Age of the last complete backup; absent before the first.")
    interval = registry.gauge("elanus_backup_interval_seconds", "Its `--every`, or 0 for a single backup.")
    if report.backup is not None:
        age.of().set(report.backup.age_s)
        interval.of().set(report.backup.interval_s)


def _add_retention(registry: Registry, report: StatusReport) -> None:
    ages_s = [collection.oldest_lease.age_s for collection in report.collections if collection.oldest_lease]
    lease_age = registry.gauge("elanus_reader_lease_age_seconds", "Age of the oldest timestamp that a reader holds.")
    lease_age.of().set(max(ages_s, default=0))
    overdue = registry.gauge(
        "elanus_erasure_overdue_seconds", "How long dead rows have outlasted the erasure deadline.", ("cause",)
    )
    erasures = [collection.overdue_erasure for collection in report.collections if collection.overdue_erasure]
    for erasure in sorted(erasures, key=lambda erasure: erasure.overdue_s):
        overdue.of(erasure.cause).set(erasure.overdue_s)


def _add_milvus_collection(registry: Registry, labels: Labels, collection_id: str, one: CollectionSummary) -> None:
    entities = registry.gauge(
        "milvus_rootcoord_entity_num", "Rows; status is total or loaded.", ("db_name", "collection_name", "status")
    )
    rows = registry.gauge(
        "milvus_datacoord_stored_rows_num",
        "Rows in segments, deleted ones included.",
        ("db_name", "collection_id", "collection_name", "segment_state"),
    )
    data = registry.gauge("milvus_datacoord_stored_binlog_size", "Bytes of data files.", ("db_name", "collection_id"))
    indexes = registry.gauge(
        "milvus_datacoord_stored_index_files_size",
        "Bytes of index files.",
        ("db_name", "collection_name", "collection_id"),
    )
    database, name = labels
    entities.of(*labels, "total").inc(one.rows)
    entities.of(*labels, "loaded").inc(one.rows if one.state == "loaded" else 0)
    rows.of(database, collection_id, name, "Growing").inc(one.growing_rows)
    rows.of(database, collection_id, name, "Flushed").inc(one.rows + one.deleted_rows - one.growing_rows)
    data.of(database, collection_id).inc(one.data_bytes)
    indexes.of(*labels, collection_id).inc(one.index_bytes)


def _add_milvus_state(registry: Registry, report: StatusReport, shows_names: bool) -> None:
    groups = report.list_groups()
    created = registry.gauge("milvus_rootcoord_collection_num", "Collections.", ("db_name",))
    for group in groups:
        created.of(group.sums.database if shows_names else "").inc(group.count)
    segments = registry.gauge("milvus_datacoord_segment_num", "Segments, Growing or Flushed.", ("segment_state",))
    segments.of("Growing").set(sum(group.sums.growing_segments for group in groups))
    segments.of("Flushed").set(sum(group.sums.sealed_segments for group in groups))
    loaded_count = _collection_count(report, "loaded")
    partition_count = sum(group.sums.partitions for group in groups)
    registry.gauge("milvus_rootcoord_partition_num", "Partitions.").of().set(partition_count)
    registry.gauge("milvus_querycoord_collection_num", "Loaded collections.").of().set(loaded_count)
    registry.gauge("milvus_rootcoord_proxy_num", "Proxies.").of().set(_node_count(report, "proxy"))
    registry.gauge("milvus_querycoord_querynode_num", "Query nodes.").of().set(_node_count(report, "query"))
    registry.gauge("milvus_datacoord_datanode_num", "Data nodes.").of().set(_node_count(report, "data"))


def _collection_count(report: StatusReport, state: str) -> int:
    return sum(group.count for group in report.list_groups() if group.sums.state == state)


def _node_count(report: StatusReport, role: str) -> int:
    return sum(role in one.roles and one.state not in ("silent", "evicted") for one in report.nodes)
