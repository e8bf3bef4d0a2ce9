"""Compares the stored outputs of BM25 and MinHash functions with what today's analyzers make of their texts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from elanus.base.errors import UnavailableError
from elanus.base.limits import MIB
from elanus.functions.contract import FieldFunction, Services
from elanus.functions.schema_functions import SchemaFunctions
from elanus.model.columns import Column, Rows, to_arrow
from elanus.model.schema import CollectionSchema
from elanus.model.segment import SegmentEntry
from elanus.nodes.protocols.contracts import VerifyTermsTask
from elanus.segment.sealed import SealedSegment
from elanus.text.fields import analyzer_fingerprints

CHUNK_BYTES: Final = MIB
"""About this much text is analyzed at a time."""
VERIFY_BYTES: Final = 32 * CHUNK_BYTES
"""The working memory of that analysis."""


async def find_stale_fields(services: Services, segment: SealedSegment, task: VerifyTermsTask) -> tuple[int, ...]:
    """Return the task's fields whose terms differ. Raises UnavailableError if this node has other analyzers."""
    if not task.analyzers.items() <= analyzer_fingerprints(task.schema).items():
        raise UnavailableError("a data node has other analyzer packages than the coordinator; install the same ones")
    stale = []
    for function in SchemaFunctions(task.schema, services).all:
        (field_id,) = function.output_ids
        if field_id in task.analyzers and await _is_stale(services, function, segment):
            stale.append(field_id)
    return tuple(stale)


async def _is_stale(services: Services, function: FieldFunction, segment: SealedSegment) -> bool:
    entry = segment.entry
    (output_id,) = function.output_ids
    text_bytes = max(entry.scalar_bytes, entry.scalars.size_bytes) + sum(map(entry.text_bytes, function.input_ids))
    chunk_count = min(entry.row_count, text_bytes // CHUNK_BYTES + 1)

    def read(rows: Rows) -> dict[int, Column]:
        return {field_id: segment.column(field_id).take(rows) for field_id in (*function.input_ids, output_id)}

    for rows in np.array_split(np.arange(entry.row_count), chunk_count):
        stored = await services.runtime.compute.run_background(read, rows)
        computed = await function.outputs(stored)
        if not to_arrow(stored[output_id]).equals(to_arrow(computed[output_id])):
            return True
    return False


def merged_fingerprints(inputs: Sequence[SegmentEntry], schema: CollectionSchema) -> dict[int, str]:
    """Return `SegmentEntry.analyzers` for a compaction's outputs: the fields that are current in all their rows."""
    return {
        field_id: fingerprint
        for field_id, fingerprint in analyzer_fingerprints(schema).items()
        if all(entry.has_stale_terms(field_id) or entry.analyzers.get(field_id) == fingerprint for entry in inputs)
    }
