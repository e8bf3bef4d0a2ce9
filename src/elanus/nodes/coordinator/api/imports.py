"""Coordinator handlers for bulk imports."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.base.errors import OutcomeUnknownError
from elanus.meta.records import Collection, ImportJob
from elanus.model.errors import ImportFailedError, PartitionNotFoundError
from elanus.model.imports import (
    WRITE_MODE,
    ImportJobReply,
    ImportJobsRequest,
    ImportRequest,
    is_prefix,
    is_upsert,
)
from elanus.model.properties import ALLOW_INSERT_AUTO_ID_PROPERTY, UNIQUE_KEYS_PROPERTY, is_enabled
from elanus.model.schema import DEFAULT_PARTITION
from elanus.nodes.coordinator.api.base import Service, confirmed, run_shielded
from elanus.nodes.coordinator.enforcement.row_security import import_condition
from elanus.objects.import_sources import is_url
from elanus.rows.routing import numbered_partitions


class BulkImport(Service):
    """Starts and lists import jobs; `jobs/imports/manager.py` runs them."""

    async def begin_import(self, request: ImportRequest) -> int:
        """Start an import job and return its id."""
        names = [name for group in request.groups for name in group]
        for name in filter(is_url, names):
            self.leader.imports.sources.check(name.rstrip("/") + "/" if is_prefix(name) else name)
        new_id = (await self.leader.ids.allocate(1)).first
        job_id = await run_shielded(self.leader, self._begin(request, new_id), "begin_import")
        await self.leader.imports.wait_marked(job_id)
        return job_id

    async def _begin(self, request: ImportRequest, job_id: int) -> int:
        async with self.ddl.exclusive():
            leader = self.leader
            collection = leader.catalog.collection(request).record
            if is_upsert(request.options):
                _check_replaceable(collection)
            policy = await import_condition(leader, collection, request, has_own_keys=_has_own_keys(collection))
            if (
                earlier_id := leader.imports.job_with_key(collection.collection_id, request.idempotency_key)
            ) is not None:
                await leader.confirm()
                return earlier_id
            is_insert = _has_own_keys(collection) and not is_upsert(request.options)
            if is_insert:
                _check_keys_stay_unique(collection, request.options)
            by_key = collection.schema.partition_key is not None
            partition = request.partition or ("" if by_key else DEFAULT_PARTITION)
            if by_key and partition:
                raise ImportFailedError("not allow to set partition name for collection with partition key")
            ids = {one.name: one.partition_id for one in collection.partitions}
            if not by_key and partition not in ids:
                raise PartitionNotFoundError(partition)
            job = ImportJob(
                job_id=job_id,
                collection_id=collection.collection_id,
                database=leader.catalog.database_name(collection.database_id),
                collection=collection.name,
                partition=partition,
                partition_ids=numbered_partitions(ids) if by_key else (ids[partition],),
                groups=request.groups,
                options=request.options,
                policy=policy,
                idempotency_key=request.idempotency_key,
                created_ms=leader.context.runtime.clock.now_ms(),
                replaces_in_partition=is_insert and collection.replaces_in_partition,
            )
            try:
                await leader.imports.begin(collection, job, leader.ddl_lock)
            except OutcomeUnknownError:
                leader.step_down()  # The next leader resumes the job if it was stored.
                raise
            return job_id

    @confirmed
    async def commit_import(self, request: ImportJobsRequest) -> None:
        await run_shielded(self.leader, self.leader.imports.commit(request.job_id or 0), "commit_import")

    @confirmed
    async def abort_import(self, request: ImportJobsRequest) -> None:
        await run_shielded(self.leader, self.leader.imports.abort(request.job_id or 0), "abort_import")

    @confirmed
    async def import_jobs(self, request: ImportJobsRequest) -> tuple[ImportJobReply, ...]:
        """List import jobs, newest first."""
        leader = self.leader
        database = leader.catalog.database(request.database).record
        collection_id = leader.catalog.collection(request).record.collection_id if request.collection else 0
        found = [
            one
            for one in reversed(leader.imports.replies())
            if (request.job_id == one.job_id)
            or (
                request.job_id is None
                and collection_id in (0, one.collection_id)
                and (leader.catalog.database_of(one.collection_id) or one.database) == database.name
            )
        ]
        if request.job_id is not None and not found:
            raise ImportFailedError(f"import job does not exist, jobID={request.job_id}")
        return tuple(found[: request.limit or None])


def _has_own_keys(collection: Collection) -> bool:
    """Return whether imported files may contain primary keys."""
    return not collection.schema.primary.auto_id or is_enabled(collection.properties, ALLOW_INSERT_AUTO_ID_PROPERTY)


def _check_replaceable(collection: Collection) -> None:
    if collection.schema.is_protected:
        raise ImportFailedError(
            f"write_mode=upsert cannot check who owns the rows that it replaces, and {collection.name} has row "
            "policies: use upsert or elanus.write"
        )
    if not _has_own_keys(collection):
        raise ImportFailedError(
            f"write_mode=upsert needs keys in the files, and {collection.name} has auto_id: set its property "
            f"{ALLOW_INSERT_AUTO_ID_PROPERTY}"
        )


def _check_keys_stay_unique(collection: Collection, options: Mapping[str, str]) -> None:
    """Reject an import, other than an upsert, that could repeat a key where an insert would not."""
    if collection.replaces_in_partition and WRITE_MODE in options:
        raise ImportFailedError(
            f"write_mode=append could repeat keys of {collection.name}, in which a key replaces its row: omit "
            f"{WRITE_MODE}, or set the property {UNIQUE_KEYS_PROPERTY} to false"
        )
    if is_enabled(collection.properties, UNIQUE_KEYS_PROPERTY):
        raise ImportFailedError(
            f"a bulk import cannot keep the keys of {collection.name} unique ({UNIQUE_KEYS_PROPERTY}): use "
            "write_mode=upsert, insert, elanus.write or elanus import"
        )
