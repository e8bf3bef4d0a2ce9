"""The jobs that clients ask for, and joins, as `elanus jobs` lists and cancels them."""

from __future__ import annotations

from enum import StrEnum

import msgspec


class JobKind(StrEnum):
    """What a job does. A fork is a restore."""

    IMPORT = "import"
    RESTORE = "restore"
    EXPORT = "export"
    ERASURE = "erasure"
    COMPACTION = "manual_compaction"
    JOIN = "join"
    INDEX = "index"
    """The build of one segment's index, which is listed only if it runs on a GPU."""


class JobState(StrEnum):
    """RETRYING: a step has failed lately. HELD: the server is read-only."""

    RUNNING = "running"
    RETRYING = "retrying"
    HELD = "held"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"


class JobOwner(msgspec.Struct, frozen=True):
    """Who may see and cancel a job: those with this privilege on the collection, or on the database if that is ''."""

    privilege: str
    database: str
    collection: str = ""


class JobDescription(msgspec.Struct, frozen=True, kw_only=True):
    """What a job says of itself. `progress` is 0 to 1."""

    database: str
    collection: str
    owner: JobOwner
    progress: float
    detail: str = ""


class JobReport(msgspec.Struct, frozen=True, kw_only=True):
    """A job, with a `JobKind` and a `JobState` as strings, so that a later release can add one.

    `error`: why it has failed, or else its last error. `failing_since_ms`: when its steps began to fail, or 0.
    """

    job_id: int
    kind: str
    state: str
    description: JobDescription
    error: str = ""
    failing_since_ms: int = 0
    can_cancel: bool = False


class CancelJobRequest(msgspec.Struct, frozen=True):
    """Ends a job that has not committed."""

    job_id: int
