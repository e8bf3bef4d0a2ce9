"""A large JSON field is filtered chunk by chunk, with the results of a whole scan and without holding its documents."""

import json
import random

import numpy as np
import pyarrow as pa
import pytest

from elanus.base.runtime.offload import LoopBudget
from elanus.expr import evaluate, parse_filter
from elanus.expr.binding.bound_tree import MATCH_ALL
from elanus.model.columns import Batch, Column
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.search.masks import MaskContext
from elanus.search.selection import Selection
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.formats import column_chunks
from elanus.segment.formats.files import SegmentData
from elanus.segment.reader import Visibility
from tests.segment.segment_worlds import in_blocks_of, run_steps, sealed_of

ROWS = 1000
KEY = FieldSchema(100, "id", DataType.INT64, is_primary=True)
SCHEMA = CollectionSchema("c", (KEY, FieldSchema(101, "meta", DataType.JSON, nullable=True)))
FILTERS = (
    'meta["a"] == 3',
    'meta["a"] != "3"',
    'not (meta["a"] > 2)',
    'exists meta["b"]',
    'json_contains(meta["b"], 1)',
    'array_length(meta["b"]) == 2',
    "meta is null",
    'meta["a"] like "3%" or id > 900',
    'id % 51 == 0 and meta["a"] in [0, 2]',
)


def make_data() -> SegmentData:
    numbers = np.arange(ROWS)
    valid = (numbers % 9 != 0) | (numbers > 600)
    documents = [
        {"a": one % 7 if one % 5 else str(one % 7), "b": [1, 2][: one % 3], "c": "x" * 200} for one in range(ROWS)
    ]
    texts = [json.dumps(one).encode() if is_valid else b"" for one, is_valid in zip(documents, valid, strict=True)]
    columns = {100: Column(numbers), 101: Column(pa.array(texts, pa.large_binary()), valid)}
    return SegmentData(Batch(ROWS, columns), numbers.astype(np.uint64) + np.uint64(1), None)


@pytest.mark.parametrize("text", FILTERS)
def test_chunks_give_the_result_of_a_whole_scan(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    data, filter_ = make_data(), parse_filter(text, SCHEMA)
    expected = evaluate(filter_, sealed_of(data, SCHEMA, 1, 1))
    monkeypatch.setattr(column_chunks, "CHUNK_BYTES", 0)
    monkeypatch.setattr(column_chunks, "CHUNK_ROWS_MIN", 100)
    segment = sealed_of(data, SCHEMA, 1, 1, in_blocks_of(30))
    assert len(segment.chunks(101)) == 9 and expected.any()
    assert np.array_equal(evaluate(filter_, segment), expected)
    if text.startswith(('meta["a"] ==', "exists")):
        assert 0 < segment.derived_bytes < data.batch.columns[101].nbytes / 4
    for rows in (np.array([999, 3, 121, 120]), np.arange(ROWS)[::-2], np.arange(0)):
        assert np.array_equal(evaluate(filter_, segment, rows), expected[rows])
        segment.forget_derived()
    assert not segment.derived_bytes


def test_a_ttl_mask_has_a_cost_until_it_is_cached() -> None:
    segment, masking = sealed_of(make_data(), SCHEMA, 1, 1), MaskContext(DerivedCache(), random.Random(0))

    def count_steps(expire_before: int) -> int:
        selection = Selection(MATCH_ALL, Visibility(ROWS, expire_before=expire_before), masking)
        return run_steps(selection.select(segment, LoopBudget()))[1]

    assert [count_steps(time) for time in (1, 10, 10, 11, 11)] == [0, 1, 0, 1, 0]
