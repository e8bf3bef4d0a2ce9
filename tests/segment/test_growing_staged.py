"""Staged rows match appended rows, whatever happens between staging and appending."""

from __future__ import annotations

import numpy as np
import pytest

from elanus.model.channel import Position
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.segment.growing import GrowingSegment

SCHEMA = CollectionSchema(
    "c",
    (
        FieldSchema(100, "id", DataType.INT64, is_primary=True),
        FieldSchema(101, "v", DataType.FLOAT_VECTOR, type_params={"dim": "4"}),
    ),
)


def batch_of(start: int, count: int) -> Batch:
    """Return rows whose values encode their numbers."""
    keys = np.arange(start, start + count)
    return Batch(count, {100: Column(keys), 101: Column(np.repeat(keys[:, None], 4, axis=1).astype(np.float32))})


@pytest.mark.parametrize("seed", range(6))
def test_staged_rows_are_appended_rows(seed: int) -> None:
    """Covers unstaged rows, staged rows that are never appended, and staged rows appended after others."""
    random = np.random.default_rng(seed)
    segment, total = GrowingSegment(1, SCHEMA), 0
    for turn in range(1, 20):
        batch = batch_of(total, int(random.integers(1, 900)))
        held = segment.reader() if total else None
        if random.random() < 0.3:
            segment.stage(batch_of(-5000, int(random.integers(1, 3000))))
        if random.random() < 0.6:
            segment.stage(batch)
        if held is not None:
            assert held.column(100).values.tolist() == list(range(total))
        segment.append(batch, np.ones(batch.row_count, np.int64), turn, Position(1, turn))
        total += batch.row_count
        assert segment.column(100, total).values.tolist() == list(range(total))
        vectors = np.asarray(segment.column(101, total).values)
        assert vectors[:, 3].tolist() == list(range(total))
        squares = segment._squares[101].view(total)
        assert np.allclose(squares, 4 * np.arange(total, dtype=np.float64) ** 2, rtol=1e-5)
