"""What a query node is told to load, and how: the segments, and their fields' and indexes' memory and warmup."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from elanus.index.registry import plugin_fault, resolve
from elanus.meta.records import Collection, LoadRecord
from elanus.model.index import MMAP, IndexDefinition, Warmup, is_mapped, warmup_of
from elanus.model.schema import FieldSchema
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.protocols.contracts import SegmentLoad


def entries_to_load(manifest: Manifest, load: LoadRecord) -> list[SegmentEntry]:
    """Return the shard's segments in the loaded partitions."""
    chosen = load.partition_ids
    return [entry for entry in manifest.segments if chosen is None or entry.partition_id in chosen]


def make_load_order(
    collection: Collection, manifest: Manifest, *, is_failover: bool, load_id: int, term: int
) -> SegmentLoad:
    """Return how the manifest's segments are to be loaded, without any of them."""
    warmups = index_warmup(collection)
    return SegmentLoad(
        schema=collection.schema,
        manifest=msgspec.structs.replace(manifest, segments=()),
        in_memory=tuple(index.index_id for index in collection.indexes if not index.is_mapped),
        in_memory_fields=fields_in_memory(collection),
        metrics=searched_metrics(collection),
        field_warmup=field_warmup(collection),
        index_warmup=warmups,
        is_failover=is_failover,
        cold_fields=tuple(index.field_id for index in collection.indexes if warmups[index.index_id] is Warmup.DISABLE),
        load_id=load_id,
        coordinator_term=term,
    )


def with_segments(order: SegmentLoad, entries: Sequence[SegmentEntry]) -> SegmentLoad:
    """Return the order for these segments."""
    return msgspec.structs.replace(order, manifest=msgspec.structs.replace(order.manifest, segments=tuple(entries)))


def fields_in_memory(collection: Collection) -> tuple[int, ...]:
    """Return the vector fields whose columns must not be memory-mapped.

    `mmap.enabled` is looked up on the index that scans the column, then the field, then the collection.
    """
    scanning = {
        index.field_id: index.params
        for index in collection.indexes
        for field in collection.schema.vector_fields
        if index.field_id == field.field_id and MMAP in index.params and not _needs_file(index, field, unknown=True)
    }
    return tuple(
        field.field_id
        for field in collection.schema.vector_fields
        if not is_mapped({**collection.properties, **field.type_params, **scanning.get(field.field_id, {})})
    )


def field_warmup(collection: Collection) -> dict[int, Warmup]:
    """Return each field's warmup policy. A column that an index scans uses that index's policy."""
    vectors = {one.field_id: one for one in collection.schema.vector_fields}
    found: dict[int, Warmup] = {}
    for one in collection.schema.fields:
        key = "warmup.vectorField" if one.field_id in vectors else "warmup.scalarField"
        found[one.field_id] = warmup_of(one.type_params, key, collection.properties)
    for index in collection.indexes:
        if index.field_id in vectors and not _needs_file(index, vectors[index.field_id], unknown=True):
            found[index.field_id] = warmup_of(index.params, "warmup.vectorIndex", collection.properties)
    return found


def index_warmup(collection: Collection) -> dict[int, Warmup]:
    """Return each index's warmup policy."""
    vectors = {field.field_id for field in collection.schema.vector_fields}
    return {
        index.index_id: warmup_of(
            index.params,
            "warmup.vectorIndex" if index.field_id in vectors else "warmup.scalarIndex",
            collection.properties,
        )
        for index in collection.indexes
    }


def searched_metrics(collection: Collection) -> dict[int, str]:
    """Return the search metric of each vector field whose index is built into a file."""
    fields = {field.field_id: field for field in collection.schema.vector_fields}
    return {
        index.field_id: index.metric_type
        for index in collection.indexes
        if index.field_id in fields and _needs_file(index, fields[index.field_id], unknown=False)
    }


def _needs_file(index: IndexDefinition, field: FieldSchema, *, unknown: bool) -> bool:
    """Return whether the index is built into files, or `unknown` if its plug-in is no longer installed."""
    if plugin_fault(index.params, field):
        return unknown
    return resolve(index.params, field).needs_file
