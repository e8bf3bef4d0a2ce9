"""Decides which segments a manual compaction leaves alone, and how large it may make the others."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from elanus.base.limits import GIB
from elanus.base.thresholds import Thresholds
from elanus.index.inverted_index.text_builds import has_full_text
from elanus.meta.records import Collection
from elanus.model.schema import CollectionSchema
from elanus.model.segment import ROW_ADDRESSED_FORMAT, SegmentEntry
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.coordinator.jobs.compaction.erasure_policy import ErasurePolicy
from elanus.nodes.coordinator.jobs.compaction.sizing import peak_task_bytes
from elanus.nodes.protocols.contracts import TaskRoom
from elanus.segment.formats.files import is_worth_addressing, may_be_row_addressed
from elanus.segment.memory_estimate import footprint

TARGET_BYTES_MAX: Final = 64 * GIB
"""The limit of `segment.segment_bytes_max` too."""
NODE_SHARE: Final = 0.5
"""The share of a node's memory that one segment may need. A query node holds it beside its inputs for a while, and a
data node must still index what is flushed."""


def is_up_to_date(entry: SegmentEntry, erasure: ErasurePolicy, thresholds: Thresholds) -> bool:
    """Return whether a rewrite would give the same segment, if no delete file hits it."""
    schema = erasure.collection.schema
    if entry.deletion_vectors or erasure.has_dead_data(entry):
        return False
    if any(entry.lacks_output(field.field_id) for field in schema.fields if field.is_function_output):
        return False
    if not entry.scalar_field_ids:  # A release before 0.3.0 wrote it.
        return False
    return entry.format_version >= _best_format(entry, schema, thresholds)


def _best_format(entry: SegmentEntry, schema: CollectionSchema, thresholds: Thresholds) -> int:
    """Return the format that the segment's rows would be written in, if the cluster allowed all."""
    for field in filter(may_be_row_addressed, schema.fields):
        if is_worth_addressing(field, entry.field_bytes.get(field.field_id, 0), entry.row_count, thresholds):
            return ROW_ADDRESSED_FORMAT
    return ROW_ADDRESSED_FORMAT if has_full_text(schema) else 1


def largest_segment_bytes(
    collection: Collection, entries: Sequence[SegmentEntry], peers: Peers, room: TaskRoom | None
) -> int:
    """Return the size of the largest segment of such rows that every data node can build and every query node hold."""
    size_bytes = sum(entry.size_bytes for entry in entries)
    task_bytes = peak_task_bytes(collection, entries, room) if entries else 0
    loaded_bytes = sum(map(footprint, entries))
    needs = [(task_bytes, peers.resources(node_id).memory_bytes) for node_id in peers.non_draining(peers.data)]
    needs += [(loaded_bytes, peers.resources(node_id).capacity_bytes) for node_id in peers.non_draining(peers.query)]
    limits = [int(NODE_SHARE * available * size_bytes / needed) for needed, available in needs if needed and available]
    return min([TARGET_BYTES_MAX, *limits])
