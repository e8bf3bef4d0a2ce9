"""Reading Parquet in small steps on several threads gives the same rows as reading it at once."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elanus.rows import parquet as module
from elanus.rows.parquet import parquet_batches

ROWS = 100
WORDS = [f"w{number % 7}{number // 30}" for number in range(ROWS)]
VECTORS = [[number, 0.5] for number in range(ROWS)]
COLUMNS: dict[str, Any] = {
    "numbers": np.arange(ROWS),
    "truths": [number % 3 == 0 or None for number in range(ROWS)],
    "texts": WORDS,
    "a dictionary for each group": pa.array(WORDS).dictionary_encode(),
    "views of texts": pa.array(WORDS, pa.string_view()),
    "vectors": pa.array(VECTORS, pa.list_(pa.float32())),
    "vectors of one length": pa.array(VECTORS, pa.list_(pa.float32(), 2)),
    "half vectors": pa.array(VECTORS, pa.list_(pa.float16(), 2)),
    "bytes": pa.array([[number, 1] for number in range(ROWS)], pa.list_(pa.uint8())),
    "a vector is missing": pa.array([None, *VECTORS[1:]], pa.list_(pa.float32(), 2)),
    "a number is missing": pa.array([[None, 1.0], *VECTORS[1:]], pa.list_(pa.float32())),
    "lists of any length": pa.array([[number] * (number % 3) for number in range(ROWS)], pa.list_(pa.int8())),
    "large lists": pa.array(VECTORS, pa.large_list(pa.float64())),
    "lists of texts": [[word] for word in WORDS],
    "structs": [{"x": number, "y": [number]} for number in range(ROWS)],
    "maps": pa.array([[("key", number)] for number in range(ROWS)], pa.map_(pa.string(), pa.int64())),
    "times": pa.array(range(ROWS)).cast(pa.timestamp("us", "UTC")),
    "nothing": pa.nulls(ROWS),
}


@pytest.mark.parametrize("name", COLUMNS)
def test_every_type_is_read_correctly_in_small_steps(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "STEP_BYTES", 64)
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"column": COLUMNS[name]}), sink, row_group_size=20)
    expected = pq.read_table(pa.BufferReader(sink.getvalue()))
    for threads in (1, 3):
        batches = list(parquet_batches(memoryview(sink.getvalue()), 40, threads))
        assert {batch.schema for batch in batches} == {expected.schema}
        assert max(batch.num_rows for batch in batches) <= 40
        for batch in batches:
            batch.validate(full=True)
        assert pa.Table.from_batches(batches).to_pylist() == expected.to_pylist()


def test_a_file_without_rows_has_no_batches() -> None:
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"column": pa.array([], pa.int64())}), sink)
    assert list(parquet_batches(memoryview(sink.getvalue()), 40, 2)) == []
