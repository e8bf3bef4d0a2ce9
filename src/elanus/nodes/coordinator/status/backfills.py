"""The jobs and warnings of a collection's backfills, for the status report."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from elanus.meta.records import Collection
from elanus.model.segment import SegmentEntry
from elanus.model.status import CollectionSummary, JobSummary, StatusWarning
from elanus.nodes.coordinator.jobs.backfills import Backfills, pending_rows
from elanus.text.fields import analyzer_fingerprints

KEYS_SHOWN: Final = 5


class BackfillStatus:
    """The backfills of one collection, whose sealed segments are `entries`."""

    def __init__(
        self, backfills: Backfills, record: Collection, summary: CollectionSummary, entries: Sequence[SegmentEntry]
    ) -> None:
        self._summary = summary
        self._entries = entries
        self._outputs = [field for field in record.schema.fields if field.is_function_output]
        self._pending = {one.name: rows for one in self._outputs if (rows := pending_rows(entries, one.field_id))}
        self._failure = backfills.failure(record) if self._pending else None
        self._fingerprints = analyzer_fingerprints(record.schema)
        self._task_count = backfills.task_count(record.collection_id)

    def jobs(self) -> Iterator[JobSummary]:
        """Yield one job for all fields that are being backfilled."""
        if self._pending:
            total = sum(entry.row_count for entry in self._entries)
            done = total - max(self._pending.values())
            paused = f"; paused: {self._failure.reason}" if self._failure else ""
            yield JobSummary(
                kind="backfill",
                database=self._summary.database,
                collection=self._summary.name,
                running=self._task_count,
                waiting=int(not self._task_count),
                progress=done / total,
                detail=f"{done:,} of {total:,} rows of {', '.join(self._pending)} are computed{paused}",
            )

    def warnings(self) -> Iterator[StatusWarning]:
        """Yield a warning if the backfill has failed, and one for each field with outdated terms or skipped rows."""
        if self._failure is not None and self._failure.is_lasting:
            yield self._warning(
                "backfill_failed",
                f"the backfill of {', '.join(self._pending)} failed: {self._failure.reason}",
                "Correct the function's parameters or the server's key. The backfill is retried every minute.",
            )
        for field in self._outputs:
            if rows := sum(entry.row_count for entry in self._entries if self._is_outdated(entry, field.field_id)):
                yield self._warning(
                    "terms_outdated",
                    f"{rows:,} rows of {field.name} have the terms of another version of their analyzer or function",
                    "They are being rebuilt in the background. Until then, searches may miss some of these rows.",
                )
            if skipped := [one for entry in self._entries if (one := entry.skipped.get(field.field_id))]:
                count = sum(one.row_count for one in skipped)
                keys = ", ".join(islice((key for one in skipped for key in one.keys), KEYS_SHOWN))
                yield self._warning(
                    "backfill_skipped",
                    f"rows without a vector in {field.name}: {count:,} (keys {keys}{', …' * (count > KEYS_SHOWN)})",
                    "Their texts are empty, or the model refused them. Upsert them with other texts, or delete them. "
                    "The count is updated when their segment is compacted.",
                )

    def _is_outdated(self, entry: SegmentEntry, field_id: int) -> bool:
        if field_id not in entry.analyzers or field_id not in self._fingerprints:
            return False
        return entry.has_stale_terms(field_id) or entry.analyzers[field_id] != self._fingerprints[field_id]

    def _warning(self, kind: str, problem: str, advice: str) -> StatusWarning:
        database, name = self._summary.database, self._summary.name
        message = f"collection {database}.{name}: {problem}"
        return StatusWarning(kind=kind, message=message, advice=advice, database=database, collection=name)
