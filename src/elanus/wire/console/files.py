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

from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.http.application import HttpResponse
from elanus.model.errors import NotPermittedError, RequestError
from elanus.model.requests import ALL_PARTITIONS_PARAMETER, CollectionRequest, Consistency, QueryRequest, Request
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.codec import encode
from elanus.wire.console.jobs import Job, pages, size_bytes, started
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
from elanus.wire.rest.ddl import create_collection, drop_collection_properties, flush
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
                f"{plan.review.fault_count:,} rows cannot be imported, so nothing was written. Fix them, change the "
                "types, or skip invalid rows:\n" + "\n".join(plan.review.faults)
            )
        return await _write(caller, job, plan, caller.database_of(body))

    return await _as_importer(caller, body, body.collection_name, run, mutates=True)


async def load_demo(caller: RestCaller, body: b.Body) -> Any:
    """Create the demo collection and fill it."""

    async def run(job: Job) -> ImportSummary:
        database = caller.database_of(body)
        summary = await _write(caller, job, msgspec.convert(await job.call("read_demo"), ImportPlan), database)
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
    plan = await job.call("read_file", body, encode(described), is_review)
    await _check_replaced(caller, job, body)
    return msgspec.convert(plan, ImportPlan)


async def _check_replaced(caller: RestCaller, job: Job, body: FileBody) -> None:
    """Show the job the stored rows that it asks for. Raises RequestError if they stop the import."""
    database, name = caller.database_of(body), body.collection_name
    strong = QueryRequest(database=database, collection=name, consistency=Consistency(ConsistencyLevel.STRONG))
    while query := await job.call("next_query"):
        condition, names, partitions = query
        params = {} if partitions else {ALL_PARTITIONS_PARAMETER: "True"}
        request = msgspec.structs.replace(
            strong, filter=condition, output_fields=tuple(names), partitions=tuple(partitions), params=params
        )
        try:
            page = await caller.perform("Query", request)
        except ElanusError as error:
            with suppress(NotPermittedError):
                if not await caller.perform(
                    "GetCollectionStatistics", CollectionRequest(database=database, collection=name)
                ):
                    return
            raise RequestError(await job.call("describe_unread", error.message)) from error
        await job.add_page(page)


async def _write(caller: RestCaller, job: Job, plan: ImportPlan, database: str) -> ImportSummary:
    name = plan.review.proposal["collection"]
    if plan.collection is not None:
        if await caller.perform("HasCollection", CollectionRequest(database=database, collection=name)):
            raise RequestError(f"the collection {name} exists already: choose another name, or import into it")
        await create_collection(caller, msgspec.structs.replace(plan.collection, db_name=database))
    if plan.dropped_properties:
        with suppress(NotPermittedError):  # Later imports then have to state the key again.
            keys = b.PropertyKeysBody(db_name=database, collection_name=name, property_keys=plan.dropped_properties)
            await drop_collection_properties(caller, keys)
    described = await caller.describe(b.CollectionBody(db_name=database, collection_name=name))
    method = "Upsert" if plan.collection is None and plan.has_keys else "Insert"
    await job.call("begin_writes", encode(described.schema), method == "Upsert")
    written = 0
    try:
        while data := await job.call("next_write"):
            request = await caller.compute.run(partial(CALLS[method].decode, data, database))
            await caller.perform(method, request)
            written += request.row_count
    except ElanusError as error:
        if not written:
            raise
        raise ElanusError(f"the import stopped after {written:,} rows were written: {error.message}") from error
    return ImportSummary(collection_name=name, row_count=written, skipped_count=plan.review.fault_count)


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
