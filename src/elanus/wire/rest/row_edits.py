"""The REST routes that change the rows which match a filter in place."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import msgspec

from elanus.model.row_edits import EditReply, EditRequest
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import MissingError, RestCaller
from elanus.wire.rest.route import Route
from elanus.wire.rest.rows import columns_of
from elanus.wire.rest.set_paths import split_paths
from elanus.wire.rpc_spec import internal_call, needs


class EditBody(b.RowsBody, frozen=True, kw_only=True):
    """`exprParams` has the values of the filter's `{name}` placeholders. With `dryRun`, the rows are only counted."""

    filter: str = ""
    expr_params: b.Params = {}
    partition_name: str = ""
    dry_run: bool = False


class UpdateBody(EditBody, frozen=True, kw_only=True):
    """Gives the rows that match the filter the values in `set`, by field name or JSON path."""

    set: dict[str, Any]


class UndeleteBody(EditBody, frozen=True, kw_only=True):
    """Brings back the rows that matched the filter `asOf` a time, or a duration ago, and whose keys are absent now.

    With `source`, the rows come from that collection of the same database, such as one that was restored.
    """

    as_of: str = ""
    source: str = ""


class EditCounts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """How many rows matched, and how many were written, or would be in a dry run.

    `timestamp` is the last write's. `asOf` is the time of an undelete, also if the request gave a duration.
    """

    matched: int
    written: int
    timestamp: int | str
    as_of: str


async def _update(caller: RestCaller, body: UpdateBody) -> EditCounts:
    collection = await caller.describe(body)
    whole_values, path_values = split_paths(collection.schema, body.set)
    convert = partial(columns_of, collection.schema, [whole_values], partial=True, properties=collection.properties)
    values = await caller.converted(caller.body_bytes, convert)
    return await _edit("Update", caller, body, values=values, path_values=path_values)


async def _undelete(caller: RestCaller, body: UndeleteBody) -> EditCounts:
    if not body.as_of and not body.source:
        raise MissingError("an undelete needs asOf or source")
    return await _edit("Undelete", caller, body, as_of=body.as_of, source=body.source)


async def _edit(name: str, caller: RestCaller, body: EditBody, **details: Any) -> EditCounts:
    """The gate also requires the privilege Query, on a source too, and the proxy charges the quotas page by page."""
    call = internal_call(
        name, needs("Upsert", "collection"), lambda frontend, edit: frontend.edit_rows(edit), mutates=not body.dry_run
    )
    request = EditRequest(
        database=caller.database_of(body),
        collection=body.collection_name,
        partition=body.partition_name,
        filter=body.filter,
        templates=body.expr_params,
        is_dry_run=body.dry_run,
        timeout_s=caller.timeout_s,
        **details,
    )
    reply: EditReply = await caller.make(call, request)
    return EditCounts(
        matched=reply.matched_count,
        written=reply.written_count,
        timestamp=caller.id_of(reply.timestamp),
        as_of=reply.as_of,
    )


ROW_EDIT_PATHS: Final[Mapping[str, Route]] = {
    "update": Route(UpdateBody, _update, "Set fields of the rows that match a filter.", EditCounts),
    "undelete": Route(
        UndeleteBody, _undelete, "Bring back deleted rows, from an earlier time or another collection.", EditCounts
    ),
}
