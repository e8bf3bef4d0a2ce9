"""The bulk import RPCs, mixed into the protocols in `contracts`."""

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
    """Client calls, which a proxy validates and forwards to the coordinator."""

    @call(Effect.MORE)
    async def begin_import(self, request: ImportRequest) -> int:
        """Start an import and return the job id. All later writes are newer than the imported rows."""
        ...

    @reads
    async def import_jobs(self, request: ImportJobsRequest) -> tuple[ImportJobReply, ...]:
        """List import jobs, newest first."""
        ...


class ImportTasks(Protocol):
    """The data node's import calls."""

    @reads
    async def survey_files(self, files: tuple[str, ...]) -> ImportSurvey: ...

    @call(Effect.SAME, lasts=True)
    async def import_files(self, task: ImportTask) -> tuple[ImportedSegment, ...]: ...
