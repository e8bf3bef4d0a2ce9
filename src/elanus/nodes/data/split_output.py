"""Range-partitions a compaction's rows into its output segments, by primary key or by clustering key.

Vectors are ordered by the task's cells. If the task has none, as when already clustered segments are rewritten, the
outputs keep the cell range of the inputs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from elanus.index.clustering.kmeans_order import cells_of
from elanus.model.columns import Rows
from elanus.model.schema import FieldSchema
from elanus.model.segment import Region, SegmentEntry
from elanus.nodes.protocols.contracts import CompactTask
from elanus.segment.merge import OrderedRows, split_by_value


class Span(NamedTuple):
    """An inclusive range of cells in one cell order."""

    order_id: int
    first_cell: int
    last_cell: int


class Share(NamedTuple):
    """The rows of one output segment: their positions (None: all) and the cell range of their vectors."""

    positions: Rows | None = None
    span: Span | None = None

    def noted(self, entry: SegmentEntry, clustered_by: int) -> SegmentEntry:
        """Return the segment's entry with its clustering metadata added."""
        regions = entry.regions
        if self.span is not None:
            region = msgspec.structs.replace(regions.get(clustered_by, Region()), **self.span._asdict())
            regions = regions | {clustered_by: region}
        return msgspec.structs.replace(entry, clustered_by=clustered_by, regions=regions)


def shares_of(task: CompactTask, merged: OrderedRows) -> list[Share]:
    """Return one share per output segment, or fewer if there are too few rows."""
    count = len(task.output_ids)
    key = task.schema.field_by_id(task.clustered_by) or task.schema.primary
    if key.data_type.is_vector:
        return _by_vectors(task, merged, key)
    return [Share()] if count == 1 else [Share(positions) for positions in merged.split_by_field(key.field_id, count)]


def _by_vectors(task: CompactTask, merged: OrderedRows, key: FieldSchema) -> list[Share]:
    count = len(task.output_ids)
    inputs = [entry for entry in task.manifest.segments if entry.segment_id in task.inputs]
    regions = [entry.regions.get(key.field_id, Region()) for entry in inputs]
    if task.cells is None and count == 1:
        return [Share(span=_common(regions))]
    cells = task.cells or cells_of(regions, key.dimension, 0)
    numbers = merged.cell_numbers(key.field_id, cells)
    shares = [np.arange(len(numbers))] if count == 1 else split_by_value(numbers, count)
    if task.cells is None:
        return [Share(positions, _common(regions)) for positions in shares]
    spans = [Span(cells.order_id, int(numbers[one].min()), int(numbers[one].max())) for one in shares]
    return [Share(positions, span) for positions, span in zip(shares, spans, strict=True)]


def _common(regions: Sequence[Region]) -> Span | None:
    """Return the span that covers all regions, or None unless they share one cell order."""
    orders = {region.order_id for region in regions}
    if len(orders) > 1 or 0 in orders:
        return None
    first, last = min(region.first_cell for region in regions), max(region.last_cell for region in regions)
    return Span(orders.pop(), first, last)
