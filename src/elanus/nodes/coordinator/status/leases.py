"""Describes readers' leases, and names those that hold space. The holds that begin at one timestamp are one lease."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby

from elanus.meta.records import Collection
from elanus.model.history import format_time
from elanus.model.status import LeaseStatus, StatusWarning
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.leader import Leader


def describe_leases(leader: Leader, record: Collection) -> Iterator[LeaseStatus]:
    """Yield the collection's leases, oldest first."""
    now_ms = leader.context.runtime.clock.now_ms()
    for first, holds in groupby(leader.background.leases.active(record), lambda hold: hold.first):
        as_of_ms = physical_ms(first)
        yield LeaseStatus(
            id=str(first),
            as_of=format_time(as_of_ms),
            age_s=max(0, now_ms - as_of_ms) / 1000,
            expires_in_s=(max(hold.expires_ms for hold in holds) - now_ms) / 1000,
            holds_space=_sees_dead_rows(leader, record, first, now_ms),
        )


def oldest_lease(leader: Leader, record: Collection) -> LeaseStatus | None:
    """Return the lease with the lowest timestamp, or None if the collection has none."""
    return next(describe_leases(leader, record), None)


def _sees_dead_rows(leader: Leader, record: Collection, timestamp: int, now_ms: int) -> bool:
    """Return whether the collection's files may hold a row that was alive at the timestamp, and no longer is."""
    policy = leader.background.merges.erasure_policy(record)
    for state in filter(None, map(leader.shards.get, record.vchannels)):
        manifest = state.manifest
        deleted_at = [file.timestamp_max for file in manifest.deletes]
        deleted_at += (vector.timestamp_max for vector in manifest.deletion_vectors)
        deleted_at += (entry.deleted_until for entry in manifest.segments if entry.deleted_count)
        if max(deleted_at, default=0) > timestamp:
            return True
        if any(
            entry.timestamp_min <= timestamp and policy.has_expired_rows(entry, now_ms) for entry in manifest.segments
        ):
            return True
    return False


def warn_of_lease(leader: Leader, record: Collection, lease: LeaseStatus | None) -> Iterator[StatusWarning]:
    """Yield a warning if the oldest lease holds space beyond the retention period, or while a quota is reached."""
    if lease is None or not lease.holds_space:
        return
    is_past_retention = 1000 * lease.age_s > leader.background.retention_ms(record)
    if is_past_retention or leader.disk_quotas.full_partition_ids(record):
        database = leader.catalog.database_name(record.database_id)
        yield StatusWarning(
            kind="lease_holds_space",
            message=f"{_name(lease)} keeps dead rows of {database}.{record.name} on disk",
            advice=f"Let the read finish, or end it: {_command(record, lease)} --database {database}",
            database=database,
            collection=record.name,
        )


def name_space_holder(leader: Leader, record: Collection) -> str:
    """Return a note on a lease that holds space within a quota that the collection has reached, or ""."""
    lease = oldest_lease(leader, record)
    if lease is not None and lease.holds_space:
        return f"{_name(lease)} keeps dead rows on disk; to end it: {_command(record, lease)}"
    catalog = leader.catalog
    for other_id in filter(catalog.database_of, leader.background.leases.list_collection_ids()):
        other = catalog.collections[other_id].record
        if leader.disk_quotas.shares_full_quota(record, other):
            lease = oldest_lease(leader, other)
            if lease is not None and lease.holds_space:  # The writer may not be allowed to know that collection.
                return f"{_name(lease)} keeps dead rows of another collection on disk; see `elanus status`"
    return ""


def _name(lease: LeaseStatus) -> str:
    return f"the reader's lease {lease.id} (as of {lease.as_of}, for another {lease.expires_in_s:,.0f} s)"


def _command(record: Collection, lease: LeaseStatus) -> str:
    return f"elanus leases {record.name} --end {lease.id} --from STORE"
