"""Finds the segments whose stored terms another version of an analyzer has made, so that `backfills` rewrites them.

A data node analyzes a segment's texts again unless its entry has the analyzer's current fingerprint. A new segment has
those that all its writes carried. A write lacks one if it kept stored or supplied terms, or came from an older release.
The drop of a function's extra input changes the fingerprint too, so the same tasks remove that field's terms.
Compactions keep fingerprints, so a row is verified at most about once per version.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from functools import partial
from typing import Final

from msgspec.structs import replace

from elanus.base.limits import MIB
from elanus.meta.manifests import ShardEdit
from elanus.meta.records import Collection
from elanus.model.segment import Manifest, SegmentEntry
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundTask, BackgroundTasks, TaskKind
from elanus.nodes.protocols.contracts import Data, VerifyTermsTask
from elanus.nodes.task_cost import merge_s
from elanus.text.fields import analyzer_fingerprints

SEGMENTS_MAX: Final = 64
BYTES_MAX: Final = 64 * MIB
"""Small segments share a task and its commit, up to these limits."""

_Verdict = tuple[Mapping[int, str], Sequence[int]]
"""The fingerprints of a segment's verified fields, and the ids of those that are stale."""


def start_verification(tasks: BackgroundTasks, collection: Collection, manifest: Manifest, busy: Set[int]) -> None:
    """Start the collection's next task, unless one runs. The segments in `busy` are about to be replaced."""
    if tasks.of(collection.collection_id, TaskKind.VERIFY):
        return
    fingerprints = analyzer_fingerprints(collection.schema)
    due: list[SegmentEntry] = []
    size_bytes = 0
    for entry in manifest.segments:
        if len(due) == SEGMENTS_MAX or size_bytes >= BYTES_MAX:
            break
        if entry.segment_id not in busy and _unverified(entry, fingerprints):
            due.append(entry)
            size_bytes += entry.size_bytes
    if due:
        segment_ids = frozenset(entry.segment_id for entry in due)
        task = BackgroundTask(TaskKind.VERIFY, manifest.vchannel, segment_ids, is_backfill=True)
        tasks.start(collection.collection_id, task, _verify(tasks, task, collection.collection_id, merge_s(due)))


def _unverified(entry: SegmentEntry, fingerprints: Mapping[int, str]) -> dict[int, str]:
    return {
        field_id: fingerprint
        for field_id, fingerprint in fingerprints.items()
        if entry.analyzers.get(field_id) != fingerprint and not entry.lacks_output(field_id)
    }


async def _verify(tasks: BackgroundTasks, task: BackgroundTask, collection_id: int, estimated_s: float) -> None:
    async def begin(node: Data, token: str) -> dict[int, _Verdict]:
        task.is_running = True
        verdicts: dict[int, _Verdict] = {}
        for segment_id in sorted(task.segment_ids):
            collection, manifest = await tasks.newest(collection_id, task.vchannel) or (None, None)
            if collection is None or manifest is None or (entry := manifest.segment(segment_id)) is None:
                continue
            analyzers = _unverified(entry, analyzer_fingerprints(collection.schema))
            request = VerifyTermsTask(entry=entry, schema=collection.schema, analyzers=analyzers)
            verdicts[segment_id] = analyzers, await node.verify_terms(request)
        return verdicts

    if verdicts := await tasks.slots.run(task.vchannel, estimated_s, begin):
        await tasks.commit(ShardEdit(task.vchannel, partial(_record_verdicts, verdicts)))


def _record_verdicts(verdicts: Mapping[int, _Verdict], manifest: Manifest) -> Manifest:
    def record(entry: SegmentEntry) -> SegmentEntry:
        if entry.segment_id not in verdicts:
            return entry
        analyzers, stale_ids = verdicts[entry.segment_id]
        unfilled = tuple(sorted({*entry.unfilled, *stale_ids}))
        return replace(entry, analyzers={**entry.analyzers, **analyzers}, unfilled=unfilled)

    return replace(manifest, segments=tuple(map(record, manifest.segments)))
