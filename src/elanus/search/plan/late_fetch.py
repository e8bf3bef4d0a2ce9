"""Late materialization: segments return their rows' locations, and output fields are fetched after the merge."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from elanus.base.cache_miss import map_gathering_misses
from elanus.base.runtime.offload import BYTE_US
from elanus.base.telemetry.profile import stage
from elanus.model.columns import Column, Rows, concatenate
from elanus.model.reads import ShardRead
from elanus.search.plan.drivers import Steps
from elanus.search.plan.filtering import SEGMENT_US, row_bytes, take_fields
from elanus.search.sizing import SMALL_ROWS, check_response_size, taken_bytes
from elanus.segment.reader import SegmentReader

SEGMENTS_MIN: Final = 3
"""Fetching a few rows from fewer segments costs less than fetching after the merge."""
_LOCATIONS_ID: Final = -2
"""The id of a column that holds each row's segment position and row number."""
_ROW_BITS: Final = 32


def encode_locations(position: int, rows: Rows) -> dict[int, Column]:
    """Return the column that stands in for the output fields of these rows of the segment at `position`."""
    return {_LOCATIONS_ID: Column(rows.astype(np.int64) | position << _ROW_BITS)}


def fetch_located(readers: Sequence[SegmentReader], read: ShardRead, fields: dict[int, Column]) -> Steps[None]:
    """Replace the locations in `fields` by the output fields that it lacks.

    Raises RequestError if they are too large.
    """
    locations = np.asarray(fields.pop(_LOCATIONS_ID).values)
    field_ids = [one for one in read.output_field_ids if one not in fields]
    if not len(locations):
        fields.update({one: readers[0].column(one).slice(0, 0) for one in field_ids})
        return
    order = np.argsort(locations)
    positions, starts = np.unique(locations[order] >> _ROW_BITS, return_index=True)
    rows = np.split(locations[order] & (1 << _ROW_BITS) - 1, starts[1:])
    sources = [(readers[position], one) for position, one in zip(positions.tolist(), rows, strict=True)]

    def take() -> dict[int, Column]:
        if len(order) > SMALL_ROWS:
            sizes = map_gathering_misses(lambda pair: taken_bytes(pair[0], read.output_field_ids, pair[1]), sources)
            check_response_size(read, sum(sizes))
        parts = map_gathering_misses(lambda pair: take_fields(pair[0], field_ids, pair[1]), sources)
        inverse = np.argsort(order)
        return {field_id: concatenate([part[field_id] for part in parts]).take(inverse) for field_id in field_ids}

    cost_us = sum(
        SEGMENT_US + BYTE_US * len(one) * row_bytes(reader, field_ids) + reader.decode_us(field_ids, len(one))
        for reader, one in sources
    )
    with stage("fetch", fields=len(read.output_field_ids)):
        fields.update((yield cost_us, take))
