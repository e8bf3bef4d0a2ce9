"""Encodes the buckets of a search aggregation: `agg_buckets` and `agg_topks` of `SearchResultData`.

Buckets contain hits and sub-buckets, which makes thousands of small messages. They are encoded column by column and
level by level, innermost first, as rows of bytes (`wire.proto.writer`), with no loop over rows. A message is a list of
parts, which are copied only once their level is complete.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa

from elanus.base.errors import InvariantError
from elanus.expr.execution import json_shredding
from elanus.model.columns import Column
from elanus.model.requests import BucketsReply, OutgoingField
from elanus.model.types import DataType
from elanus.wire.convert.encode_fields import row_bytes
from elanus.wire.proto import writer

_BUCKETS, _COUNTS = 18, 19
_KEY, _COUNT, _METRICS, _HITS, _BELOW = range(1, 6)
_INTEGERS: Final = (DataType.INT8, DataType.INT16, DataType.INT32, DataType.INT64)
_TEXTS: Final = (DataType.VARCHAR, DataType.TIMESTAMPTZ, DataType.GEOMETRY)


def _members(integer: int, truth: int, text: int, single: int, double: int) -> Mapping[DataType, int]:
    return {
        **dict.fromkeys(_INTEGERS, integer),
        **dict.fromkeys(_TEXTS, text),
        DataType.BOOL: truth,
        DataType.FLOAT: single,
        DataType.DOUBLE: double,
    }


_SINGLE_MEMBER: Final = 5
"""The only 32-bit float member; the other floating-point members are doubles."""
_KEY_MEMBERS: Final = _members(3, 5, 4, 0, 0)
_METRIC_MEMBERS: Final = _members(1, 4, 3, 2, 2)
_FIELD_MEMBERS: Final = {**_members(3, 4, 7, _SINGLE_MEMBER, 6), DataType.JSON: 8}
_DELIMITED, _FOUR_BYTES, _EIGHT_BYTES = 2, 5, 1
"""Protobuf wire types."""
type _Parts = list[writer.RowPart]
"""The parts that are concatenated to form each row."""


def encode_buckets(levels: Sequence[BucketsReply]) -> list[writer.Part]:
    """Return the encoded `agg_buckets` and `agg_topks` fields."""
    below: list[writer.ByteRows] = []
    for position, level in reversed(list(enumerate(levels))):
        parts = [part for one in level.keys for part in _named(one, _KEY, _KEY_MEMBERS)]
        parts += _numbers(_COUNT, level.counts)
        parts += [part for one in level.metrics for part in _metric(one)]
        if len(level.scores):
            parts.append(_merge_rows(writer.concatenate_row_parts(_hits(level), len(level.scores)), level.per_bucket))
        buckets = writer.concatenate_row_parts(
            _message(_BELOW if position else _BUCKETS, parts + below), len(level.counts)
        )
        below = [_merge_rows(buckets, level.per_parent)]
    if not below:
        return []
    return [below[0][0].tobytes(), writer.chunk(_COUNTS, writer.packed_varints(levels[0].per_parent))]


def _merge_rows(rows: writer.ByteRows, counts: writer.Lengths) -> writer.ByteRows:
    """Merge each run of `counts` consecutive rows into one row."""
    return rows[0], writer.group_lengths(rows[1], np.concatenate((np.zeros(1, np.int64), np.cumsum(counts))))


def _hits(level: BucketsReply) -> _Parts:
    keys = level.hit_keys.values
    parts = _numbers(1, keys) if isinstance(keys, np.ndarray) else _message(2, [_texts(keys)])
    parts.append(_fixed(3, level.scores, "<f4"))
    return _message(_HITS, parts + [part for one in level.fields for part in _named(one, 4, _FIELD_MEMBERS)])


def _named(one: OutgoingField, number: int, members: Mapping[DataType, int]) -> _Parts:
    """Encode a message with a field's id, name and value for each row."""
    head = writer.integer(1, one.field.field_id) + writer.text(2, one.field.name)
    return _message(number, [head, *_values(one, members)])


def _metric(one: OutgoingField) -> _Parts:
    """Encode an entry of the metrics map, keyed by alias, for each row."""
    alias = writer.chunk(1, one.field.name.encode())
    return _message(_METRICS, [alias, *_message(2, _values(one, _METRIC_MEMBERS))])


def _message(number: int, parts: _Parts) -> _Parts:
    """Wrap one or more parts in a length-delimited field of each row, without copying."""
    tag, size = writer.varint(number << 3 | _DELIMITED), writer.row_sizes(parts)
    if isinstance(size, int):
        return [tag + writer.varint(size), *parts]
    return [tag, writer.packed_varint_rows(size), *parts]


def _values(one: OutgoingField, members: Mapping[DataType, int]) -> _Parts:
    """Encode each value as the member for its type. NULL is omitted."""
    kind, column = one.field.data_type, one.column
    if kind is DataType.JSON and one.is_computed:
        return _json_scalars(column, members)
    number = members.get(kind, 0)
    if not number:
        raise InvariantError(f"no wire form for a value of type {kind.label} in a bucket")
    return _nullable(number, column)


def _json_scalars(column: Column, members: Mapping[DataType, int]) -> _Parts:
    """Encode each JSON scalar as the member for its own type. A key has none for a float, which is sent as text."""
    values = json_shredding.decoded_column(column, ())
    text, double = members[DataType.VARCHAR], members[DataType.DOUBLE]
    forms = {
        json_shredding.BOOL: (members[DataType.BOOL], values.integers),
        json_shredding.INTEGER: (members[DataType.INT64], values.integers),
        json_shredding.FLOAT: (double, values.numbers) if double else (text, column.values),
        json_shredding.STRING: (text, values.strings),
    }
    return [
        part for kind, (number, own) in forms.items() for part in _nullable(number, Column(own, values.kinds == kind))
    ]


def _nullable(number: int, column: Column) -> _Parts:
    if column.valid is None:
        return _present(number, column)
    present = column.take(np.flatnonzero(column.valid))
    content, own = writer.concatenate_row_parts(_present(number, present), len(present))
    lengths = np.zeros(len(column), np.int64)
    lengths[column.valid] = own
    return [(content, lengths)]


def _present(number: int, column: Column) -> _Parts:
    if not isinstance(column.values, np.ndarray):
        return _message(number, [_texts(column.values)])
    if column.values.dtype.kind != "f":
        return _numbers(number, column.values)
    return [_fixed(number, column.values, "<f4" if number == _SINGLE_MEMBER else "<f8")]


def _texts(values: pa.Array) -> writer.ByteRows:
    lengths, content = row_bytes(values)
    return content, lengths


def _numbers(number: int, values: np.ndarray) -> _Parts:
    """Encode a varint field for each row. Zero is written too, because it is a value."""
    return [writer.varint(number << 3), writer.even_varint_rows(values)]


def _fixed(number: int, values: np.ndarray, kind: str) -> writer.RowPart:
    width = np.dtype(kind).itemsize
    table = np.empty((len(values), 1 + width), np.uint8)
    table[:, 0] = number << 3 | (_FOUR_BYTES if width == 4 else _EIGHT_BYTES)
    table[:, 1:] = np.ascontiguousarray(values, kind).view(np.uint8).reshape(len(values), width)
    return table.reshape(-1), 1 + width
