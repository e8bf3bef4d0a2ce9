"""Exports a collection's rows to Parquet, JSON Lines or CSV, chosen by the file extension."""

from __future__ import annotations

import codecs
import os
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv as pa_csv
import pyarrow.parquet as pq

from elanus.base.errors import ElanusError
from elanus.exchange.export_origin import encode_origin, start_digests
from elanus.exchange.values.formulas import mask_formulas
from elanus.expr.operators.time_zones import to_texts
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema
from elanus.model.types import DataType

FORMATS: Final = (".parquet", ".jsonl", ".csv")


class UnknownFormatError(ElanusError):
    """The file extension is not that of a supported format."""


def export(reader: pa.RecordBatchReader, schema: CollectionSchema, path: str, progress: Callable[[int], None]) -> int:
    """Write all rows and return their number. The file appears atomically. Raises UnknownFormatError."""
    ending = next((one for one in FORMATS if path.lower().endswith(one)), "")
    if not ending:
        raise UnknownFormatError(f"{path}: the file's name has to end in {', '.join(FORMATS)}")
    writers = {".parquet": _parquet, ".jsonl": _lines, ".csv": _csv}
    count = 0

    def counted() -> Iterator[pa.RecordBatch]:
        nonlocal count
        for batch in reader:
            yield batch
            count += batch.num_rows
            progress(count)

    unfinished = f"{path}.unfinished"
    try:
        writers[ending](counted(), reader.schema, schema, unfinished)
        os.replace(unfinished, path)
    finally:
        if os.path.exists(unfinished):
            os.unlink(unfinished)
    return count


def _documents(schema: CollectionSchema) -> frozenset[str]:
    """Return the names of the JSON fields."""
    return frozenset(field.name for field in schema.fields if field.data_type is DataType.JSON)


def _parquet(batches: Iterator[pa.RecordBatch], schema: pa.Schema, collection: CollectionSchema, path: str) -> None:
    digests = start_digests(collection, schema.names)
    with pq.ParquetWriter(path, schema, compression="zstd") as writer:
        for batch in batches:
            writer.write_batch(batch)
            for digest in digests.values():
                digest.update(batch[digest.input_name])
        primary = collection.primary
        writer.add_key_value_metadata(encode_origin(digests, primary.name if primary.auto_id else ""))


def _lines(batches: Iterator[pa.RecordBatch], schema: pa.Schema, collection: CollectionSchema, path: str) -> None:
    """Write JSON Lines, with the keys of the dynamic field at the top level. Hidden ones are in `$meta`."""
    decode = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
    declared = {field.struct_name or field.name for field in collection.fields}
    with open(path, "wb") as file:
        for batch in batches:
            columns: dict[str, list[Any]] = {name: _shorten_floats(batch[name]).to_pylist() for name in schema.names}
            for name in _documents(collection) & columns.keys():
                columns[name] = [None if text is None else msgspec.Raw(text.encode()) for text in columns[name]]
            undeclared = columns.pop(DYNAMIC_FIELD_NAME, None)
            rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
            for row, others in zip(rows, undeclared or (), strict=False):
                members = decode(others)
                hidden = {key: members.pop(key) for key in sorted(declared.intersection(members))}
                row |= members | ({DYNAMIC_FIELD_NAME: hidden} if hidden else {})
            file.write(b"".join(msgspec.json.encode(row) + b"\n" for row in rows))


def _shorten_floats(column: pa.Array) -> pa.Array:
    """Return FLOAT values as the doubles with the fewest digits that give them back, such as 2.2."""
    if not pa.types.is_float32(column.type):
        return column
    short = column.cast(pa.string()).cast(pa.float64())
    return pc.if_else(pc.equal(short.cast(pa.float32()), column), short, column.cast(pa.float64()))


def _csv(batches: Iterator[pa.RecordBatch], schema: pa.Schema, collection: CollectionSchema, path: str) -> None:
    """Write CSV for spreadsheets: a UTF-8 BOM, lists as JSON, and an apostrophe before formula-like strings."""
    with open(path, "wb") as file:
        file.write(codecs.BOM_UTF8)
        header = pa.schema([(name, pa.string()) for name in schema.names])
        pa_csv.write_csv(header.empty_table(), file)
        for batch in batches:
            table = pa.RecordBatch.from_arrays([_cells(column) for column in batch.columns], names=schema.names)
            pa_csv.write_csv(table, file, pa_csv.WriteOptions(include_header=False))


def _cells(column: pa.Array) -> pa.Array:
    kind = column.type
    if pa.types.is_nested(kind):
        lists = [None if one is None else msgspec.json.encode(one).decode() for one in column.to_pylist()]
        return pa.array(lists, pa.large_string())
    if pa.types.is_timestamp(kind):
        texts = to_texts(np.asarray(pc.fill_null(column.cast(pa.int64()), 0)), "UTC")
        return pc.if_else(column.is_valid(), texts, pa.scalar(None, texts.type))
    if pa.types.is_large_string(kind):
        return mask_formulas(column)
    return column
