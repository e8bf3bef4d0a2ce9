"""Coordinator handlers and validation for indexes."""

from __future__ import annotations

import msgspec

from elanus.index.registry import check_index_properties, plugin_fault
from elanus.meta.records import Collection
from elanus.model.errors import (
    BadParameterError,
    IndexNotFoundError,
    NoIndexError,
    RequestError,
    UnsupportedError,
)
from elanus.model.index import GPU_CAGRA, NESTED, IndexDefinition, unflatten_params
from elanus.model.properties import Level, list_keys
from elanus.model.requests import (
    AlterPropertiesRequest,
    CreateIndexRequest,
    IndexReply,
    IndexRequest,
)
from elanus.model.schema import FieldSchema
from elanus.model.types import IndexStatus
from elanus.nodes.cluster.protocol_version import KNOWS_GPU_CAGRA
from elanus.nodes.coordinator.api.base import Service, confirmed, uninterrupted
from elanus.nodes.coordinator.jobs.backfills import pending_rows
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.coordinator.metadata.alter import alter_properties
from elanus.nodes.coordinator.status.builds import request_reports
from elanus.nodes.coordinator.status.collections import pending_after, summed_built_rows


class IndexService(Service):
    """Defines indexes and reports their progress; `jobs/scheduler.py` builds them."""

    @uninterrupted
    async def create_index(self, request: CreateIndexRequest) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            record = leader.catalog.collection(request).record
            field = record.schema.field(request.field) or record.schema.dynamic
            if field is None:
                raise RequestError(f"cannot create index on non-exist field: {request.field}")
            name = request.index_name or index_name(record, field)
            definition = IndexDefinition(0, name, field.field_id, request.field, request.params)
            if is_same_index(record, definition):
                await self.leader.confirm()
                return
            check_device(leader, definition)
            definition = msgspec.structs.replace(definition, index_id=(await leader.ids.allocate(1)).first)
            await self.ddl.replace(
                record.collection_id,
                is_addition=True,
                indexes=(*record.indexes, definition),
                updated_timestamp=record.updated_timestamp,
            )

    @confirmed
    async def describe_index(self, request: IndexRequest) -> tuple[IndexReply, ...]:
        leader = self.leader
        record = leader.catalog.collection(request).record
        found = matching_indexes(record, request)
        if not found:
            raise IndexNotFoundError(request.index_name) if request.index_name else NoIndexError(record.name)
        async with leader.quarantine.reading_manifests(record.collection_id):
            return tuple([await index_reply(leader, record, index) for index in found])

    @uninterrupted
    async def drop_index(self, request: IndexRequest) -> None:
        async with self.ddl.exclusive():
            record = self.leader.catalog.collection(request).record
            gone = {index.index_id for index in matching_indexes(record, request)}
            if not gone:
                await self.leader.confirm()
                return
            loaded = self.leader.catalog.loads.get(record.collection_id) is not None
            vectors = {field.field_id for field in record.schema.vector_fields}
            if loaded and any(index.index_id in gone and index.field_id in vectors for index in record.indexes):
                raise BadParameterError(f"vector index cannot be dropped on loaded collection: {record.collection_id}")
            remaining = tuple(index for index in record.indexes if index.index_id not in gone)
            await self.ddl.replace(record.collection_id, indexes=remaining, updated_timestamp=record.updated_timestamp)

    async def alter_index(self, record: Collection, request: AlterPropertiesRequest) -> None:
        if all(index.name != request.index_name for index in record.indexes):
            raise IndexNotFoundError(request.index_name)
        for index in record.indexes:
            if index.name == request.index_name:
                check_index_properties(index.index_type, request.properties)
        indexes = tuple(
            msgspec.structs.replace(
                index, params=alter_properties(index.params, request.properties, request.delete_keys)
            )
            if index.name == request.index_name
            else index
            for index in record.indexes
        )
        await self.ddl.replace(record.collection_id, indexes=indexes)


def check_device(leader: Leader, index: IndexDefinition) -> None:
    """Refuse a new index for a GPU, unless a data node has one and every node knows the type."""
    if index.index_type != GPU_CAGRA:
        return
    if not leader.peers.list_device_nodes():
        raise UnsupportedError(
            f"invalid parameter[expected=valid index][actual=invalid index type: {GPU_CAGRA}]: "
            "it needs a GPU, and this server uses none; use HNSW, or set index.device=cuda on a data node"
        )
    leader.context.protocol.require(KNOWS_GPU_CAGRA, f"the index type {GPU_CAGRA}")


def index_name(record: Collection, field: FieldSchema) -> str:
    """Return the default index name: that of the field's existing index, else the field name."""
    return next((index.name for index in record.indexes if index.field_id == field.field_id), field.name)


def is_same_index(record: Collection, requested: IndexDefinition) -> bool:
    """Return whether an identical index exists. Raises RequestError if a different index conflicts with it."""
    for index in record.indexes:
        same_position = index.field_id == requested.field_id and index.path == requested.path
        if index.name == requested.name:
            if same_position and _identity(index) == _identity(requested):
                return True
            raise RequestError("CreateIndex failed: at most one distinct index is allowed per field")
        if same_position:
            raise RequestError("CreateIndex failed: creating multiple indexes on same field is not supported")
    return False


def _identity(index: IndexDefinition) -> dict[str, str]:
    """Return the parameters that make an index another one, which are those that cannot be altered."""
    ignored = list_keys(Level.INDEX) | {NESTED}
    return {key: value for key, value in index.params.items() if key not in ignored}


def matching_indexes(record: Collection, request: IndexRequest) -> list[IndexDefinition]:
    """Return the indexes that match the request's index name and field; an empty value matches all."""
    return [
        index
        for index in record.indexes
        if (not request.index_name or index.name == request.index_name)
        and (not request.field or index.field_name == request.field)
    ]


async def index_reply(leader: Leader, record: Collection, index: IndexDefinition) -> IndexReply:
    """Describe an index and its progress over the sealed segments. Rows that wait for a backfill are pending too."""
    total = pending = unfilled = 0
    indexed_field = record.schema.field_by_id(index.field_id)
    reason = "" if indexed_field is None else plugin_fault(index.params, indexed_field)
    is_output = any(field.field_id == index.field_id and field.is_function_output for field in record.schema.fields)
    for vchannel in record.vchannels:
        # In the order in which a backfill moves rows, so that none is missed: growing, sealed, served.
        growing = (await leader.owner_calls.status(vchannel)).unfilled_rows.get(index.field_id, 0) if is_output else 0
        state = await leader.shards.read(vchannel)
        if state is None:
            continue
        total += growing
        if is_output:
            served = state.served_segments if state.served_version >= 0 else ()
            waiting = growing + pending_rows(state.manifest.segments, index.field_id)
            unfilled += waiting or min(1, pending_rows(served, index.field_id))
        for entry in state.manifest.segments:
            total += entry.row_count
            if is_output and entry.lacks_output(index.field_id):
                continue
            if leader.background.needs_index(record, entry, index):
                pending += entry.row_count
                reason = reason or leader.background.build_failure(entry.segment_id, index.index_id)
    if pending and leader.background.works_on(record.collection_id):
        pending = pending_after(
            pending, summed_built_rows(await request_reports(leader, leader.peers.data))[index.index_id]
        )
    if unfilled and (failure := leader.background.backfills.failure(record)) and failure.is_lasting:
        reason = reason or f"the backfill of field {index.field_name} failed: {failure.reason}"
    pending += unfilled
    return IndexReply(
        index_id=index.index_id,
        name=index.name,
        field_name=index.field_name,
        params=unflatten_params(index.params),
        indexed_rows=max(0, total - pending),
        total_rows=total,
        pending_rows=pending,
        state=IndexStatus.FAILED if reason else IndexStatus.IN_PROGRESS if pending else IndexStatus.FINISHED,
        fail_reason=reason,
    )
