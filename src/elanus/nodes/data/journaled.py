"""A data node whose jobs are recorded in the crash journal, so that a job that killed the process twice fails."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from elanus.index.errors import IndexBuildError
from elanus.model.imports import ImportedSegment, ImportSurvey, ImportTask, KeyCheckTask
from elanus.model.segment import DeletionVector, IndexFile, SegmentEntry, StagedOutputs
from elanus.nodes.crash_journal import CrashJournal, JobCrashedError
from elanus.nodes.protocols.contracts import (
    BuildTask,
    CompactTask,
    Data,
    ResolveDeletesTask,
    StageOutputsTask,
    TaskRoom,
    VerifyTermsTask,
)

_Guard = AbstractAsyncContextManager[None]


class JournaledDataNode:
    """Implements `contracts.Data` on top of another data node."""

    def __init__(self, node: Data, crashes: CrashJournal) -> None:
        self._node = node
        self._crashes = crashes

    async def build(self, task: BuildTask) -> IndexFile:
        build = f"the build of index {task.definition.index_id}"
        # A merge gives its output a new id in each attempt, so its build is counted by input.
        kind = "long merge" if task.is_long else "merge"
        subjects = [f"{build} for a {kind} of segment {entry.segment_id}" for entry in task.inputs]
        subjects = subjects or [f"{build} on segment {task.entry.segment_id}"]
        way_out = "drop the index and create it to try again"
        if task.inputs:
            way_out = f"restart the server or the coordinator, or {way_out}"
        try:
            async with self._running(task, subjects, way_out):
                return await self._node.build(task)
        except JobCrashedError as error:
            raise IndexBuildError(error.message) from error

    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        # Counted by input, since the next plan may combine the same segment with others.
        # The deaths of a long merge do not keep erasure from rewriting its inputs.
        kind = "long merge" if task.is_long else "compaction"
        subjects = [f"a {kind} of segment {one}" for one in task.inputs]
        async with self._running(task, subjects):
            return await self._node.compact(task)

    async def report_room(self) -> TaskRoom:
        return await self._node.report_room()

    async def stop_task(self, token: str) -> None:
        await self._node.stop_task(token)

    async def verify_terms(self, task: VerifyTermsTask) -> tuple[int, ...]:
        async with self._crashes.running([f"the verification of the terms of segment {task.entry.segment_id}"]):
            return await self._node.verify_terms(task)

    async def stage_outputs(self, task: StageOutputsTask) -> StagedOutputs:
        async with self._crashes.running([f"the backfill of segment {task.segment_id}"]):
            return await self._node.stage_outputs(task)

    async def resolve_deletes(self, task: ResolveDeletesTask) -> dict[int, tuple[DeletionVector, ...]]:
        async with self._crashes.running([f"the resolution of {one.file.key}" for one in task.files[:1]]):
            return await self._node.resolve_deletes(task)

    async def survey_files(self, files: tuple[str, ...]) -> ImportSurvey:
        async with self._importing(f"the survey of {', '.join(files)}"):
            return await self._node.survey_files(files)

    async def import_files(self, task: ImportTask) -> tuple[ImportedSegment, ...]:
        async with self._importing(f"the import of {', '.join(task.files)}"):
            return await self._node.import_files(task)

    async def check_imported_keys(self, task: KeyCheckTask) -> None:
        async with self._importing(f"the check of the keys of {[entry.segment_id for entry in task.segments]}"):
            await self._node.check_imported_keys(task)

    def _running(self, task: BuildTask | CompactTask, subjects: Sequence[str], way_out: str = "") -> _Guard:
        if task.is_long and not task.is_join:
            return self._running_for_client(subjects, "compact again")
        return self._crashes.running(subjects, way_out)

    def _importing(self, subject: str) -> _Guard:
        return self._running_for_client((subject,), "check the files and start a new import")

    @asynccontextmanager
    async def _running_for_client(self, subjects: Sequence[str], way_out: str) -> AsyncIterator[None]:
        """Like `CrashJournal.running`, but refuse only once: the client's job keeps the failure."""
        try:
            async with self._crashes.running(subjects, way_out):
                yield
        except JobCrashedError:
            self._crashes.forget(subjects)
            raise
