"""A query with a limit returns the first rows of the unlimited query, and reads little else to find them."""

import random
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from elanus.base.process.memory_budget import NO_BUDGET
from elanus.base.runtime.offload import LoopBudget
from elanus.base.thresholds import Thresholds
from elanus.expr import evaluate, parse_filter
from elanus.model.columns import Batch, Column, to_arrow
from elanus.model.reads import OrderKey, QueryResult, ShardRead
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.search import key_order_scan, locations, masks
from elanus.search.execute import SegmentExecutor
from elanus.search.locations import take_fields
from elanus.segment.deletes import RowDeletes
from elanus.segment.formats.files import SegmentData
from elanus.segment.min_max_stats import value_ranges
from elanus.segment.reader import Visibility
from elanus.segment.sealed import SealedSegment
from tests.segment.segment_worlds import in_blocks_of, sealed_of

KEY, TIME, NAME, PRICE, PAYLOAD = range(100, 105)
SEGMENT_ROWS, BLOCK_ROWS = 640, 10
ORDERS = [
    (),
    *((OrderKey(one, descending),) for one in (KEY, TIME, NAME, PRICE) for descending in (False, True)),
    (OrderKey(TIME, descending=True, nulls_first=True),),
    (OrderKey(TIME), OrderKey(PRICE, descending=True)),
]
FILTERS = ["", "price < 0.5", "price < 0.01", "time > 100 and price > 0.2", "time is null", "price > 2"]


class Segments:
    """Sealed segments whose times rise with the key, give or take, and whose prices are random."""

    def __init__(self, rng: np.random.Generator, count: int, *, text_keys: bool, interleaved: bool) -> None:
        self.schema = CollectionSchema(
            "c",
            (
                FieldSchema(KEY, "id", DataType.VARCHAR if text_keys else DataType.INT64, is_primary=True),
                FieldSchema(TIME, "time", DataType.INT32, nullable=True),
                FieldSchema(NAME, "name", DataType.VARCHAR),
                FieldSchema(PRICE, "price", DataType.FLOAT),
                FieldSchema(PAYLOAD, "payload", DataType.INT64),
            ),
        )
        numbers = rng.permutation(count * SEGMENT_ROWS) if interleaved else np.arange(count * SEGMENT_ROWS)
        parts = np.sort(numbers.reshape(count, -1))[rng.permutation(count)]
        self.readers = [self._seal(rng, part, number, text_keys) for number, part in enumerate(parts, 1)]
        self.executor = SegmentExecutor(
            None, random.Random(0), 1, thresholds=Thresholds(probed_rows_min=0, listed_rows_max=0), memory=NO_BUDGET
        )

    def _seal(self, rng: np.random.Generator, numbers: np.ndarray, segment_id: int, text_keys: bool) -> SealedSegment:
        valid = rng.random(len(numbers)) >= rng.choice([0, 0.02])
        texts = pa.array([f"{'é' * 70}{number:06d}" for number in numbers], pa.large_string())
        columns = {
            KEY: Column(pa.array([f"{one:06d}" for one in numbers], pa.large_string()) if text_keys else numbers),
            TIME: Column(np.where(valid, numbers // 4 + rng.integers(0, 3, len(numbers)), 0).astype(np.int32), valid),
            NAME: Column(texts),
            PRICE: Column(rng.random(len(numbers), np.float32)),
            PAYLOAD: Column(numbers * 7),
        }
        batch = Batch(len(numbers), columns)
        segment = sealed_of(
            SegmentData(batch, np.ones(len(numbers), np.uint64), None),
            self.schema,
            segment_id,
            1,
            in_blocks_of(BLOCK_ROWS),
        )
        segment.entry = msgspec.structs.replace(segment.entry, ranges=value_ranges(batch, self.schema))
        deleted = np.flatnonzero(rng.random(len(numbers)) < 0.1)
        segment.delete_rows(RowDeletes(deleted, np.full(len(deleted), 2, np.uint64)))
        return segment

    def query(self, text: str, order: Sequence[OrderKey], limit: int) -> QueryResult:
        outputs = (KEY, TIME, NAME, PRICE, PAYLOAD)
        read = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, limit=limit, order=order, output_field_ids=outputs)
        plan = self.executor.plan(self.readers, read, self.schema, parse_filter(text, self.schema), Visibility(9))
        return plan.run_inline(LoopBudget(float("inf")))


def values_of(found: QueryResult, limit: int) -> dict[int, list[Any]]:
    return {field_id: to_arrow(column).to_pylist()[:limit] for field_id, column in found.fields.items()}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_order_scan, "FIRST_WINDOW_ROWS", 8)


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(8))
def test_a_limit_keeps_the_first_rows_of_the_unlimited_query(seed: int) -> None:
    rng = np.random.default_rng(seed)
    segments = Segments(rng, (1, 5)[seed > 1], text_keys=seed % 2 == 1, interleaved=seed % 4 > 1)
    for order in ORDERS:
        for text in FILTERS:
            limit = int(rng.choice([1, 3, 10, 100, 700]))
            segments.executor.masks.set_budget(0)
            found = values_of(segments.query(text, order, limit), limit + 1)
            assert found == values_of(segments.query(text, order, -1), limit), (text, order, limit)
            assert found or text not in FILTERS[:2]


@pytest.mark.parametrize("order", [(), (OrderKey(TIME, descending=True),), (OrderKey(KEY, descending=True),)])
def test_ten_rows_examine_few_rows_of_one_segment(order: Sequence[OrderKey], monkeypatch: pytest.MonkeyPatch) -> None:
    segments, examined = Segments(np.random.default_rng(0), 6, text_keys=False, interleaved=False), []

    def count_rows(*arguments: Any) -> np.ndarray:
        examined.append((arguments[1], len(mask := evaluate(*arguments))))
        return mask

    monkeypatch.setattr(masks, "evaluate", count_rows)
    assert segments.query("price < 0.8", order, 10).row_count == 10
    assert len({segment for segment, _ in examined}) == 1 and sum(count for _, count in examined) <= SEGMENT_ROWS / 8


def test_output_fields_are_fetched_for_the_result_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    segments, fetched = Segments(np.random.default_rng(0), 6, text_keys=True, interleaved=True), []

    def count_payloads(reader: SealedSegment, field_ids: Sequence[int], rows: np.ndarray) -> dict[int, Column]:
        fetched.append(len(rows) * (PAYLOAD in field_ids))
        return take_fields(reader, field_ids, rows)

    monkeypatch.setattr(locations, "take_fields", count_payloads)
    assert segments.query("", (), 100).row_count == sum(fetched) == 100
