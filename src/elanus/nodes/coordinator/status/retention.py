"""Finds what delays the erasure of a collection's dead rows."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from elanus.meta.records import Collection
from elanus.model.segment import Manifest
from elanus.model.status import CollectionSummary, OverdueErasure, StatusWarning
from elanus.model.timestamp import physical_ms
from elanus.nodes.coordinator.leader import Leader

_CAUSES: Final = {
    "quarantine": ("it is quarantined", "Run `elanus repair`, or drop the collection."),
    "import": ("a bulk import is still open", "Commit or abort the import job."),
    "backfill": ("a function's backfill has not finished", "Make the function work again, or drop it."),
    "failure": ("the rewrite of its segments fails", "See the event background.task_failed in the log."),
    "no_data_node": ("there is no data node", "Start one with `elanus run data`."),
    "backlog": ("its rewrites wait for other background work", "Add cores or data nodes."),
}
"""For each cause of an overdue erasure, its description and the advice."""


def first_death_ms(leader: Leader, record: Collection, manifest: Manifest) -> float:
    """Return when the oldest dead row or key in a shard's files died, or the first row will; or infinity."""
    policy = leader.background.merges.erasure_policy(record)
    deleted_ms = (physical_ms(file.timestamp_max) for file in manifest.deletes if file.timestamp_max)
    return min((*map(policy.dead_ms, manifest.segments), *deleted_ms), default=math.inf)


def overdue_erasure(
    leader: Leader, record: Collection, manifests: Sequence[Manifest], death_ms: float
) -> OverdueErasure | None:
    """Return by how much a row that died at `death_ms` has outlasted the deadline, or None if it has not."""
    if math.isinf(death_ms):
        return None
    policy = leader.background.merges.erasure_policy(record)
    overdue_s = (policy.purge_ms - death_ms) / 1000 - policy.deadline_s
    if overdue_s <= 0:
        return None
    return OverdueErasure(overdue_s=overdue_s, cause=_find_cause(leader, record, manifests))


def _find_cause(leader: Leader, record: Collection, manifests: Sequence[Manifest]) -> str:
    if leader.quarantine.reason(record.collection_id):
        return "quarantine"
    if any(manifest.imports and manifest.deletes for manifest in manifests):
        return "import"
    output_ids = [field.field_id for field in record.schema.fields if field.is_function_output]
    entries = (entry for manifest in manifests for entry in manifest.segments)
    if any(entry.lacks_output(field_id) for entry in entries for field_id in output_ids):
        return "backfill"
    if not leader.peers.data:
        return "no_data_node"
    return "failure" if leader.background.merge_failure(record.collection_id) else "backlog"


def warn_of_erasure(summary: CollectionSummary) -> Iterator[StatusWarning]:
    """Yield a warning if the collection's erasure is overdue."""
    if (overdue := summary.overdue_erasure) is not None:
        cause, advice = _CAUSES[overdue.cause]
        yield StatusWarning(
            kind="erasure_overdue",
            message=f"dead rows of {summary.database}.{summary.name} have outlasted the erasure deadline by "
            f"{overdue.overdue_s:,.0f} s, because {cause}",
            advice=advice,
            database=summary.database,
            collection=summary.name,
        )
