"""Tells whether a function has computed values that are stored, or that are about to be."""

from __future__ import annotations

from elanus.meta.records import Collection
from elanus.model.schema import FunctionSchema
from elanus.nodes.coordinator.leader import Leader


async def has_stored_outputs(leader: Leader, record: Collection, function: FunctionSchema) -> bool:
    """Return whether a row, an import or a backfill has the function's output.

    A deleted row counts while it is stored, since an undelete can bring it back.
    """
    (field_id,) = (field.field_id for field in record.schema.fields if field.name in function.output_field_names)
    imports = (job for job in leader.imports.replies() if job.collection_id == record.collection_id)
    if any(not job.state.is_over for job in imports) or leader.background.backfills.task_count(record.collection_id):
        return True
    for vchannel in record.vchannels:
        # In the order in which rows move, so that none is missed: growing, then sealed.
        status = await leader.owner_calls.status(vchannel)
        if sum(status.row_counts.values()) > status.unfilled_rows.get(field_id, 0):
            return True
        state = await leader.shards.read(vchannel)
        segments = () if state is None else state.manifest.segments
        if any(not entry.lacks_output(field_id) or entry.staged_rows(field_id) for entry in segments):
            return True
    return False
