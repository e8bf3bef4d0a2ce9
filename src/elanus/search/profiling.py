"""Describes segments and their masks in a request's profile."""

from __future__ import annotations

from elanus.base.telemetry.profile import Span
from elanus.expr import Filter
from elanus.index.contract import VectorIndex
from elanus.index.planner import EXACT
from elanus.model.reads import VectorQuery
from elanus.segment.bundle import BundleReader
from elanus.segment.reader import SegmentReader
from elanus.segment.sealed import SealedSegment, is_on_disk


def note_segment(span: Span | None, reader: SegmentReader) -> None:
    """Record a segment's id and row count in a request's profile.

    The id is a string, since JSON clients would round it.
    """
    if span is not None and isinstance(reader, BundleReader):
        span.note(segment_id="bundle", rows=reader.row_count, segments=len(reader.members))
    elif span is not None:
        name = str(reader.entry.segment_id) if isinstance(reader, SealedSegment) else "growing"
        span.note(segment_id=name, rows=reader.row_count)


def note_vector_search(
    span: Span | None, reader: SegmentReader, vector: VectorQuery, index: VectorIndex | None
) -> None:
    """Record in a profile whether the vectors are on disk, and the index type or that the search is exact.

    `index` defaults to the field's. The planner may still choose a scan over the recorded index.
    """
    if span is None:
        return
    if index is None:
        index = reader.index(vector.field_id)
    if is_on_disk(reader):
        span.note(vectors="on disk")
    if vector.params.get(EXACT):
        span.note(exact=True)
    elif index is not None:
        span.note(index=index.index_type)


def note_mask(span: Span, filter_: Filter, row_count: int, passed: int) -> None:
    """Record in a profile how many rows passed the filter, and whether a key lookup or a cached result found them."""
    span.note(rows=row_count, passed=passed, selectivity=round(passed / max(row_count, 1), 6))
    if filter_.keys is not None:
        span.note(strategy="primary key lookup")
    elif filter_.root is not None:
        span.note(cached=not span.has_children)
