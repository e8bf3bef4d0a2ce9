"""Value types for collection snapshots: requests, replies and stored job state."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from elanus.model.requests import CollectionRequest, Request
from elanus.model.types import SnapshotRestoreState


class SnapshotRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request about one snapshot, identified by its collection and name."""

    name: str


class CreateSnapshotRequest(SnapshotRequest, frozen=True, kw_only=True):
    """Creates a snapshot.

    `protection_s` is how long its segments should be spared from compaction; a snapshot retains its files regardless.
    """

    description: str = ""
    protection_s: int = 0


class PinSnapshotRequest(SnapshotRequest, frozen=True, kw_only=True):
    """Prevents the snapshot from being dropped for `ttl_s` seconds; 0 means one hour."""

    ttl_s: int = 0


class RestoreSnapshotRequest(SnapshotRequest, frozen=True, kw_only=True):
    """Restores a snapshot as a new collection, by default in the snapshot's database."""

    new_database: str = ""
    new_name: str


class ExportSnapshotRequest(SnapshotRequest, frozen=True, kw_only=True):
    """Copies a snapshot to `place`: a directory in the server's store, or a URL that the operator allows."""

    place: str


class RestoreExternalRequest(Request, frozen=True, kw_only=True):
    """Restores an exported snapshot as a new collection. `file` is the location that the export reported."""

    new_name: str
    file: str


class RestoreJobsRequest(CollectionRequest, frozen=True, kw_only=True):
    """Selects the restore job `job_id`, or the restore jobs of a collection, or else of the database."""

    job_id: int | None = None


class SnapshotReply(Request, frozen=True, kw_only=True):
    """A snapshot's description. `location` is the object that lists its files.

    `collection` is the name at the time of the snapshot, and `current_collection` today's, unless it `is_dropped`.
    """

    name: str
    description: str
    collection: str
    partitions: tuple[str, ...]
    created_ms: int
    location: str
    current_collection: str = ""
    is_dropped: bool = False


class SnapshotJobReply(Request, frozen=True, kw_only=True):
    """The status of a snapshot job. Times are Unix milliseconds; `ended_ms` is 0 while it runs."""

    job_id: int
    snapshot: str
    collection: str
    progress: int
    started_ms: int
    ended_ms: int = 0
    reason: str = ""

    @property
    def took_ms(self) -> int:
        """The job's duration, or 0 while it runs."""
        return max(0, self.ended_ms - self.started_ms)


class SnapshotRestoreReply(SnapshotJobReply, frozen=True, kw_only=True):
    """The status of a job that restores a snapshot as the new collection `collection`."""

    state: SnapshotRestoreState
    source_id: int = 0


class SnapshotExportState(StrEnum):
    """The state of a snapshot export."""

    EXECUTING = "ExportSnapshotExecuting"
    COMPLETED = "ExportSnapshotCompleted"
    FAILED = "ExportSnapshotFailed"


class SnapshotExportReply(SnapshotJobReply, frozen=True, kw_only=True):
    """The status of an export job. `file` is the location to restore from, valid once the job has completed."""

    state: SnapshotExportState
    file_count: int
    copied_count: int
    size_bytes: int
    file: str


class SnapshotExport(msgspec.Struct, frozen=True, kw_only=True):
    """The stored state of a snapshot export.

    `file` is the location of the export's manifest, which is written last. `reason` is the failure reason.
    """

    place: str
    file: str
    file_count: int
    size_bytes: int
    started_ms: int
    ended_ms: int = 0
    reason: str = ""

    @property
    def state(self) -> SnapshotExportState:
        if not self.ended_ms:
            return SnapshotExportState.EXECUTING
        return SnapshotExportState.FAILED if self.reason else SnapshotExportState.COMPLETED


class SnapshotMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata that makes a retained backup point a snapshot. Names are as of its creation.

    `pins` maps a pin id to its expiry in Unix milliseconds. `exports` maps a job id to its export. An automatic
    snapshot is dropped at `expires_ms`, and holds the collection's states from `earliest_ms` to `latest_ms`.
    """

    name: str
    description: str
    database: str
    collection: str
    collection_id: int
    partitions: tuple[str, ...]
    created_ms: int
    pins: dict[int, int] = {}
    exports: dict[int, SnapshotExport] = {}
    expires_ms: int = 0
    earliest_ms: int = 0
    latest_ms: int = 0

    def has_expired(self, now_ms: int) -> bool:
        """Return whether this is an automatic snapshot whose time is over."""
        return 0 < self.expires_ms <= now_ms and not self.is_pinned(now_ms)

    def is_pinned(self, now_ms: int) -> bool:
        """Return whether an unexpired pin or a running export prevents dropping the snapshot."""
        is_leaving = any(export.state is SnapshotExportState.EXECUTING for export in self.exports.values())
        return is_leaving or any(until_ms > now_ms for until_ms in self.pins.values())


class SnapshotRestore(msgspec.Struct, frozen=True, kw_only=True):
    """The stored state of a restore that the coordinator runs as a job.

    For an external snapshot, `file` is its manifest and `snapshot_id` is 0. `reason` is the failure reason.
    """

    snapshot_id: int
    snapshot: str
    database: str
    collection: str
    started_ms: int
    source_id: int = 0
    """The id of the snapshot's collection; 0 for an exported snapshot."""
    first_id: int = 0
    file_token: str = ""
    file: str = ""
    ended_ms: int = 0
    reason: str = ""
    timestamp: int = 0
    """The timestamp to restore, if it is not that of the backup point."""
