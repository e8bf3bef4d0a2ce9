"""What roles offer to one another for imports of files; parts of `contracts`."""

from __future__ import annotations

from typing import Protocol

from elanus.model.imports import (
    ImportedSegment,
    ImportJobReply,
    ImportJobsRequest,
    ImportRequest,
    ImportSurvey,
    ImportTask,
)
from elanus.nodes.protocols.call_traits import Effect, call, reads


class ImportJobs(Protocol):
    """Calls of clients, which a proxy checks and passes on to the coordinator."""

    @call(Effect.MORE)
    async def begin_import(self, request: ImportRequest) -> int:
        """The job's id. Whatever is written from now on is newer than the rows of the files."""
        ...

    @reads
    async def import_jobs(self, request: ImportJobsRequest) -> tuple[ImportJobReply, ...]:
        """The newest first."""
        ...


class ImportTasks(Protocol):
    """What data nodes do for an import."""

    @reads
    async def survey_files(self, files: tuple[str, ...]) -> ImportSurvey: ...

    @call(Effect.SAME, lasts=True)
    async def import_files(self, task: ImportTask) -> tuple[ImportedSegment, ...]: ...
