"""A filter over few rows runs on the event loop only if their values are short."""

import random
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.offload import LoopBudget
from elanus.expr import parse_filter
from elanus.model.columns import Batch, Column
from elanus.model.reads import ShardRead
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.search.execute import SegmentExecutor
from elanus.segment.formats.files import SegmentData
from elanus.segment.reader import Visibility
from tests.segment.segment_worlds import sealed_of

KEY, VALUE, ROWS = 100, 101, 300
CASES: dict[DataType, tuple[str, pa.DataType, Any]] = {
    DataType.JSON: ("json_contains(value, 7)", pa.large_binary(), lambda numbers: str(numbers).encode()),
    DataType.VARCHAR: ("value like '%7_7%'", pa.large_string(), str),
    DataType.ARRAY: ("array_contains(value, 7)", pa.large_list(pa.int64()), list),
}


@pytest.mark.parametrize("data_type", CASES)
@pytest.mark.parametrize(("length", "is_inline"), [(10, True), (1000, False)])
@pytest.mark.parametrize("limit", [-1, 100])
def test_long_values_are_filtered_on_a_thread(data_type: DataType, limit: int, length: int, is_inline: bool) -> None:
    text, arrow_type, convert = CASES[data_type]
    element_type = DataType.INT64 if data_type is DataType.ARRAY else DataType.NONE
    field = FieldSchema(VALUE, "value", data_type, element_type=element_type)
    schema = CollectionSchema("c", (FieldSchema(KEY, "id", DataType.INT64, is_primary=True), field))
    values = pa.array([convert(list(range(row, row + length))) for row in range(ROWS)], arrow_type)
    batch = Batch(ROWS, {KEY: Column(np.arange(ROWS)), VALUE: Column(values)})
    segment = sealed_of(SegmentData(batch, np.ones(ROWS, np.uint64), None), schema, 1, 1)
    assert len(segment.column(VALUE).values) == ROWS  # From here on, decoding costs nothing.
    read = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, limit=limit, output_field_ids=(KEY,))
    executor = SegmentExecutor(None, random.Random(0), 1, memory=NO_BUDGET)
    plan = executor.plan([segment], read, schema, parse_filter(text, schema), Visibility(9))
    assert (plan.run_inline(LoopBudget()) is not None) == is_inline
