"""A read in flight keeps working when its field is dropped."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from elanus.model.channel import Position
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.segment.growing import GrowingSegment
from elanus.segment.merge import sealed_rows
from tests.segment.segment_worlds import sealed_of

BITS = FieldSchema(101, "bits", DataType.BINARY_VECTOR, type_params={"dim": "8"})
SCHEMA = CollectionSchema("c", (FieldSchema(100, "id", DataType.INT64, is_primary=True), BITS))
NEWER = msgspec.structs.replace(SCHEMA.without({BITS.field_id}), version=SCHEMA.version + 1)


@pytest.mark.parametrize("is_sealed", [False, True])
def test_open_reader_still_searches_dropped_vector_field(is_sealed: bool) -> None:
    growing = GrowingSegment(1, SCHEMA)
    values = np.array([[1], [2], [3]], np.uint8)
    growing.append(Batch(3, {100: Column(np.arange(3)), 101: Column(values)}), np.ones(3, np.int64), 5, Position(1, 1))
    if is_sealed:
        data = sealed_rows([growing.reader()], 1, SCHEMA, 5, 0)
        assert data is not None
        sealed = sealed_of(data, SCHEMA, 1, 1)
        sealed.extend_schema(NEWER)
        assert len(sealed.vectors(BITS.field_id)) == 3
    else:
        reader = growing.reader()
        growing.extend_schema(NEWER)
        assert len(reader.vectors(BITS.field_id)) == 3
