"""The routes that import a file or the demo data, and export a collection.

An import is one request, which continues if its client disconnects. Its progress is the collection's row count.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

import msgspec
import pyarrow as pa

from elanus.base.counts import count_of
from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.http.application import HttpResponse
from elanus.model.errors import NotPermittedError, RequestError
from elanus.model.requests import ALL_PARTITIONS_PARAMETER, CollectionRequest, Consistency, QueryRequest, Request
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.codec import encode
from elanus.wire.console.jobs import Job, pages, row_count, size_bytes, started
from elanus.wire.console.protocol import (
    DemoEmbedBody,
    DemoQuery,
    FileBody,
    FileExportBody,
    FileReview,
    ImportPlan,
    ImportSummary,
)
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.ddl import (
    create_collection,
    create_index,
    drop_collection,
    drop_collection_properties,
    flush,
    load_collection,
)
from elanus.wire.rpc_spec import internal_call, needs
from elanus.wire.rpc_table import CALLS

EXPORT_BYTES_MAX: Final = 128 * MIB
"""The size of an export's columns. The file is one response, so it must fit in memory."""
_DEMO: Final = "elanus.console.demo"
_CONTENT_TYPES: Final = {
    "parquet": b"application/vnd.apache.parquet",
    "jsonl": b"application/jsonl",
    "csv": b"text/csv; charset=utf-8",
}


async def propose(caller: RestCaller, body: FileBody) -> FileReview:
    """Read a file and return how it would be imported."""

    async def run(job: Job) -> FileReview:
        return (await _read(caller, job, body, is_review=True)).review

    review: FileReview = await _as_importer(caller, body, body.collection_name, run, mutates=False)
    return review


async def import_file(caller: RestCaller, body: FileBody) -> Any:
    """Import a file. Raises RequestError before writing if a row is invalid and `skip_bad` is not set."""

    async def run(job: Job) -> ImportSummary:
        plan = await _read(caller, job, body, is_review=False)
        if plan.review.fault_count and not body.skip_bad:
            raise RequestError(
                f"{count_of(plan.review.fault_count, 'row')} cannot be imported, so nothing was written. Fix the file, "
                "change the types, or skip invalid rows:\n" + "\n".join(plan.review.faults)
            )
        return await _write(caller, job, plan, caller.database_of(body))

    return await _as_importer(caller, body, body.collection_name, run, mutates=True)


async def load_demo(caller: RestCaller, body: b.Body) -> Any:
    """Create the demo collection and fill it."""

    async def run(job: Job) -> ImportSummary:
        database = caller.database_of(body)
        summary = await _write(caller, job, msgspec.convert(await job.call("read_demo"), ImportPlan), database)
        with suppress(NotPermittedError):  # The server then flushes the rows in its own time.
            await flush(caller, b.CollectionBody(db_name=database, collection_name=summary.collection_name))
        return summary

    return await _as_importer(caller, body, "", run, mutates=True)


async def demo_queries(caller: RestCaller, body: b.Body) -> Any:
    """Return the demo's questions with their embeddings."""
    return await caller.compute.run_io(lambda: import_module(_DEMO).queries())


async def embed_demo_query(caller: RestCaller, body: DemoEmbedBody) -> Any:
    """Embed a query with the model of the demo data, if the server has downloaded it."""

    async def handle(*_: Any) -> DemoQuery:
        async with started(caller, "the embedding", "embed_job") as job:
            return DemoQuery(text=body.text, vector=await job.call("embed", body.text))

    request = CollectionRequest(database=caller.database_of(body), collection=body.collection_name)
    return await caller.make(
        internal_call("EmbedDemoQuery", needs("Search", "collection"), handle, mutates=False), request
    )


async def _as_importer(
    caller: RestCaller, body: b.Body, collection: str, run: Callable[[Job], Awaitable[Any]], *, mutates: bool
) -> Any:
    """Run an import job if the caller may write to the collection or, if none is named, create one."""

    async def handle(*_: Any) -> Any:
        async with started(caller, "the import", "import_job") as job:
            return await run(job)

    database = caller.database_of(body)
    need = needs("Insert", "collection") if collection else needs("CreateCollection")
    request = CollectionRequest(database=database, collection=collection) if collection else Request(database=database)
    call = internal_call("ImportFile" if mutates else "ProposeImport", need, handle, mutates=mutates)
    return await caller.make(call, request)


async def _read(caller: RestCaller, job: Job, body: FileBody, *, is_review: bool) -> ImportPlan:
    if not body.collection_name:
        return msgspec.convert(await job.call("read_file", body, None, is_review), ImportPlan)
    described = await caller.describe(body)
    plan = msgspec.convert(await job.call("read_file", body, encode(described), is_review), ImportPlan)
    await _check_replaced(caller, job, body)
    if not plan.has_keys:
        return plan
    may_hide_rows = described.schema.is_protected and not body.skip_rls
    replaced_count = None if may_hide_rows else await _count_replaced(caller, job, body, described.schema.primary.name)
    return msgspec.structs.replace(plan, review=msgspec.structs.replace(plan.review, replaced_count=replaced_count))


async def _query_stored(
    caller: RestCaller, body: FileBody, condition: str, names: list[str], partitions: list[str]
) -> Any:
    """Run a strong query in these partitions, or else in all."""
    request = QueryRequest(
        database=caller.database_of(body),
        collection=body.collection_name,
        consistency=Consistency(ConsistencyLevel.STRONG),
        filter=condition,
        output_fields=tuple(names),
        partitions=tuple(partitions),
        params={} if partitions else {ALL_PARTITIONS_PARAMETER: "True"},
    )
    return await caller.perform("Query", request)


async def _count_replaced(caller: RestCaller, job: Job, body: FileBody, key: str) -> int | None:
    """Return how many of the file's keys are stored, or None if the server refuses a query."""
    replaced_count = 0
    while condition := await job.call("next_key_condition"):
        try:
            page = await _query_stored(caller, body, condition, [key], [])
        except ElanusError:
            return None
        if row_count(page):
            replaced_count += len(pa.array(page.fields[0].column.values).unique())  # A key may have several rows.
    return replaced_count


async def _check_replaced(caller: RestCaller, job: Job, body: FileBody) -> None:
    """Show the job the stored rows that it asks for. Raises RequestError if they stop the import."""
    database, name = caller.database_of(body), body.collection_name
    while query := await job.call("next_query"):
        try:
            page = await _query_stored(caller, body, *query)
        except ElanusError as error:
            with suppress(NotPermittedError):
                if not await caller.perform(
                    "GetCollectionStatistics", CollectionRequest(database=database, collection=name)
                ):
                    return
            raise RequestError(await job.call("describe_unread", error.message)) from error
        await job.add_page(page)


async def _write(caller: RestCaller, job: Job, plan: ImportPlan, database: str) -> ImportSummary:
    """Write the rows. A new collection is dropped again if the import fails before it has any."""
    name, new = plan.review.proposal["collection"], plan.collection
    target = b.CollectionBody(db_name=database, collection_name=name)
    if new is not None:
        if await caller.perform("HasCollection", CollectionRequest(database=database, collection=name)):
            raise RequestError(f"the collection {name} exists already: choose another name, or import into it")
        await create_collection(caller, msgspec.structs.replace(new, db_name=database, index_params=[]))
    method = "Upsert" if new is None and plan.has_keys else "Insert"
    written = 0
    try:
        if new is not None:
            indexes = b.CreateIndexBody(db_name=database, collection_name=name, index_params=new.index_params)
            await create_index(caller, indexes)
            await load_collection(caller, target)
        await job.call("begin_writes", encode((await caller.describe(target)).schema), method == "Upsert")
        while data := await job.call("next_write"):
            request = await caller.compute.run(partial(CALLS[method].decode, data, database))
            await caller.perform(method, request)
            written += request.row_count
    except ElanusError as error:
        if written:
            raise ElanusError(
                f"the import stopped after writing {count_of(written, 'row')}: {error.message}"
            ) from error
        if new is not None:
            await _drop_unfilled(caller, target, error)
        raise
    if plan.dropped_properties:
        with suppress(NotPermittedError):  # Later imports then have to state the key again.
            keys = b.PropertyKeysBody(db_name=database, collection_name=name, property_keys=plan.dropped_properties)
            await drop_collection_properties(caller, keys)
    replaced_count = plan.review.replaced_count
    return ImportSummary(
        collection_name=name,
        row_count=written,
        added_count=None if replaced_count is None else written - replaced_count,
        replaced_count=replaced_count,
        skipped_count=plan.review.fault_count,
    )


async def _drop_unfilled(caller: RestCaller, target: b.CollectionBody, failure: ElanusError) -> None:
    """Drop the collection of a failed import. Raises ElanusError, which names that failure, if it stays."""
    try:
        await drop_collection(caller, target)
    except ElanusError as error:
        leftover = f"The new collection {target.collection_name} stays: drop it before you try again"
        raise ElanusError(f"{failure.message}. {leftover}") from error


async def export_file(caller: RestCaller, body: FileExportBody) -> HttpResponse:
    """Return the matching rows as a file. Raises RequestError if they exceed `EXPORT_BYTES_MAX`."""
    schema = (await caller.describe(body)).schema
    query = QueryRequest(database=caller.database_of(body), collection=body.collection_name, filter=body.filter)
    async with started(caller, "the export", "export_job") as job:
        names = await job.call("begin", encode(schema), body.output_fields)
        query = msgspec.structs.replace(query, output_fields=tuple(names), params={ALL_PARTITIONS_PARAMETER: "True"})
        total_bytes = 0
        async with aclosing(pages(caller, query, schema.primary.name)) as found:
            async for page in found:
                total_bytes += size_bytes(page)
                if total_bytes > EXPORT_BYTES_MAX:
                    raise RequestError(
                        f"these rows have more than {EXPORT_BYTES_MAX // MIB} MiB: export fewer rows or fields, or "
                        "use the command `elanus export`, which has no limit"
                    )
                await job.add_page(page)
        content = await job.call("finish", body.format)
    headers = (
        (b"content-type", _CONTENT_TYPES[body.format]),
        (b"content-disposition", f'attachment; filename="{schema.name}.{body.format}"'.encode()),
        (b"x-content-type-options", b"nosniff"),
    )
    return HttpResponse(200, headers, content)
