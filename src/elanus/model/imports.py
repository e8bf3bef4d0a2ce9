"""Value types for bulk import: client requests and replies, and data node tasks and results."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from elanus.model.channel import Position
from elanus.model.errors import ImportFailedError
from elanus.model.requests import CollectionRequest, Request, RowRequest
from elanus.model.schema import CollectionSchema
from elanus.model.segment import SegmentEntry

SEGMENTS_MAX: Final = 65_536
"""Maximum number of segments produced from one file group."""
Groups = tuple[tuple[str, ...], ...]
"""File groups. Each is either one file of rows or one array file per field."""
WAIT_FOR_INDEX: Final = "wait_for_index"
"""An Elanus-specific option: `false` makes the rows visible before their indexes are built."""
AUTO_COMMIT: Final = "auto_commit"
"""The option whose value `false` keeps the rows invisible until the client commits the job."""
WRITE_MODE: Final = "write_mode"
"""The option whose value `upsert` makes the commit delete all earlier rows of the imported keys."""
WRITE_MODES: Final = ("append", "upsert")
_TIME: Final = re.compile(r"(\d++(?:\.\d*+)?|\.\d++)(ns|us|ms|s|m|h)", re.ASCII)
_UNITS: Final = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}


class ImportState(StrEnum):
    """The state of an import job, with the names that clients see."""

    PENDING = "Pending"
    IMPORTING = "Importing"
    UNCOMMITTED = "Uncommitted"
    COMPLETED = "Completed"
    FAILED = "Failed"

    @property
    def is_over(self) -> bool:
        """Whether the state is terminal."""
        return self in (ImportState.COMPLETED, ImportState.FAILED)


class ImportRequest(RowRequest, frozen=True, kw_only=True):
    """A request to import these files. `options` uses Milvus's keys.

    If the collection has a job with the same non-empty `idempotency_key`, that job is returned and none is started.
    """

    groups: Groups
    partition: str = ""
    options: dict[str, str] = {}
    idempotency_key: str = ""


class ImportJobsRequest(CollectionRequest, frozen=True, kw_only=True):
    """Selects the job `job_id`, or the jobs of a collection, or else of the database. `limit` 0 means all."""

    job_id: int | None = None
    limit: int = 0


class ImportJobReply(Request, frozen=True, kw_only=True):
    """The status of an import job.

    `row_count` is the number of rows written to segments so far. Times are Unix milliseconds; `ended_ms` is 0 while the
    job runs.
    """

    job_id: int
    collection: str
    collection_id: int
    partition: str
    groups: Groups
    state: ImportState
    progress: int
    created_ms: int
    ended_ms: int = 0
    row_count: int = 0
    size_bytes: int = 0
    reason: str = ""
    notes: tuple[str, ...] = ()
    """What the job leaves out below its prefixes."""


class ImportShard(msgspec.Struct, frozen=True):
    """A target shard. Imported rows get `timestamp`; all deletes up to `deletes_through` are older than it."""

    vchannel: str
    timestamp: int
    deletes_through: Position


class ImportTask(msgspec.Struct, frozen=True, kw_only=True):
    """A data node task that builds segments from one file group.

    Rows go to the single partition, or to the partition of their partition key. `properties` are the collection's.
    Segment ids and auto ids come from [`first_id`, `end_id`). `token` is included in the output file names.
    """

    collection_id: int
    schema: CollectionSchema
    properties: dict[str, str]
    shards: tuple[ImportShard, ...]
    partition_ids: tuple[int, ...]
    files: tuple[str, ...]
    options: dict[str, str]
    segment_bytes_max: int
    first_id: int
    end_id: int
    token: str
    policy: bytes = b""
    """The encoded `RowCondition` that every row must pass, if there is one."""
    format_max: int = 1
    """The newest format in which segments may be written."""
    directory_columns: dict[str, dict[str, str | None]] = {}
    """By file, the values that its directories name. Unless the `files` are NumPy arrays, each is its own group."""
    key_range: tuple[int, int] | None = None
    """If the collection has short keys, auto ids come from this range instead."""
    text_columns: tuple[str, ...] = ()
    """The directories' columns that have a value other than an integer in some file of the job."""


class KeyCheckTask(msgspec.Struct, frozen=True):
    """A data node task that fails if a key repeats among one shard's imported segments."""

    primary_id: int
    segments: tuple[SegmentEntry, ...]


class ImportSurvey(msgspec.Struct, frozen=True):
    """What is known about a file group before reading it: its total size and an upper bound on its row count."""

    size_bytes: int
    row_count_max: int


class ImportedSegment(msgspec.Struct, frozen=True):
    """An imported segment that is not yet in a manifest, and its shard."""

    vchannel: str
    entry: SegmentEntry
    highest_key: int = 0
    """With a `key_range`: the highest key of the files so far that the store's counter must be moved past."""


def needs_commit(options: Mapping[str, str]) -> bool:
    """Return whether a job with these options waits for its client's commit."""
    return options.get(AUTO_COMMIT, "").lower() == "false"


def is_upsert(options: Mapping[str, str]) -> bool:
    """Return whether a job with these options deletes the earlier rows of its keys, in all partitions."""
    return options.get(WRITE_MODE, "").lower() == "upsert"


def is_prefix(name: str) -> bool:
    """Return whether a name stands for all files below it. So does a URL without an extension."""
    return name.endswith("/") or ("://" in name and "." not in name.rpartition("/")[2])


def timeout_s_of(options: Mapping[str, str]) -> float:
    """Return the `timeout` option in seconds, or 0 if absent. It is a Go duration, such as `300s`, `1h30m` or `1.5h`.

    Raises ImportFailedError if it is malformed.
    """
    text, position, total = options.get("timeout", ""), 0, 0.0
    while found := _TIME.match(text, position):
        total, position = total + float(found[1]) * _UNITS[found[2]], found.end()
    if position < len(text):
        raise ImportFailedError(f"timeout {text} is not a duration such as 300s")
    return total
