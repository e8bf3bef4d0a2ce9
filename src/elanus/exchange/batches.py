"""Converts tables from any dataframe library into Arrow record batches of a target size."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema


def batches_of(table: Any, schema: CollectionSchema) -> Iterator[pa.RecordBatch]:
    """Yield the table's rows as record batches. Raises TypeError for an unsupported kind of table."""
    pandas = sys.modules.get("pandas")
    if isinstance(table, pa.RecordBatch):
        yield table
    elif isinstance(table, Mapping):
        arrays = [_array(values) for values in table.values()]
        yield pa.RecordBatch.from_arrays(arrays, names=list(table))
    elif pandas is not None and isinstance(table, pandas.DataFrame):
        yield from _from_pandas(table, schema).to_batches()
    elif hasattr(table, "__arrow_c_stream__"):
        yield from pa.RecordBatchReader.from_stream(table)
    elif hasattr(table, "__arrow_c_array__"):
        yield pa.record_batch(table)
    elif hasattr(table, "to_reader"):  # an Arrow dataset scanner
        yield from table.to_reader()
    elif isinstance(table, Iterable) and not isinstance(table, list | tuple | str | bytes):
        for part in table:
            yield from batches_of(part, schema)
    else:
        raise TypeError(
            f"expected a table, not {type(table).__name__}: a DataFrame, an Arrow table or reader, a "
            "dictionary of columns, or an iterator of those. Rows go to client.insert"
        )


def _array(values: Any) -> pa.Array:
    """Convert a column to Arrow. A matrix becomes one vector per row."""
    if isinstance(values, np.ndarray) and values.ndim == 2:
        return pa.FixedSizeListArray.from_arrays(
            pa.array(np.ascontiguousarray(values).reshape(-1)), max(1, values.shape[1])
        )
    if isinstance(values, pa.ChunkedArray):
        return values.combine_chunks()
    return values if isinstance(values, pa.Array) else pa.array(values)


def _from_pandas(frame: Any, schema: CollectionSchema) -> pa.Table:
    """Convert a DataFrame, including a named index.

    Dictionaries become JSON, because Arrow would give each one the union of all keys.
    """
    if any(name is not None for name in frame.index.names):
        frame = frame.reset_index()
    objects = {
        name: frame[name]
        for name in frame.columns
        if frame[name].dtype == object and any(isinstance(value, dict) for value in frame[name])
    }
    declared = {field.name for field in schema.fields}
    table = pa.Table.from_pandas(frame.drop(columns=list(objects)), preserve_index=False)
    undeclared = {name: values for name, values in objects.items() if name not in declared}
    for name in objects.keys() - undeclared.keys():
        texts = [msgspec.json.encode(value).decode() if isinstance(value, dict) else None for value in objects[name]]
        table = table.append_column(name, pa.array(texts, pa.large_string()))
    if undeclared:
        rows = zip(*undeclared.values(), strict=True)
        documents = [msgspec.json.encode(dict(zip(undeclared, row, strict=True))).decode() for row in rows]
        table = table.append_column(DYNAMIC_FIELD_NAME, pa.array(documents, pa.large_string()))
    return table


def split_chunks(batches: Iterable[pa.RecordBatch], *, needed_bytes: int, rows_max: int) -> Iterator[pa.RecordBatch]:
    """Rebatch to about the target size: split large batches, and merge small ones with the same schema."""
    held: list[pa.RecordBatch] = []
    held_bytes = held_rows = 0
    for batch in batches:
        if held and (held_bytes + batch.nbytes > needed_bytes or held_rows + batch.num_rows > rows_max):
            yield _concatenate(held)
            held, held_bytes, held_rows = [], 0, 0
        if held and held[0].schema != batch.schema:
            yield _concatenate(held)
            held, held_bytes, held_rows = [], 0, 0
        if not batch.num_rows:
            continue
        rows = max(1, min(rows_max, batch.num_rows * needed_bytes // max(1, batch.nbytes)))
        whole = batch.num_rows - batch.num_rows % rows if batch.num_rows > rows else 0
        yield from (batch.slice(start, rows) for start in range(0, whole, rows))
        if whole < batch.num_rows:
            held.append(batch.slice(whole))
            held_bytes += held[-1].nbytes
            held_rows += held[-1].num_rows
    if held:
        yield _concatenate(held)


def _concatenate(batches: list[pa.RecordBatch]) -> pa.RecordBatch:
    return batches[0] if len(batches) == 1 else pa.concat_batches(batches)
