"""Encoded facet buckets, parsed back with protobuf."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from elanus.model.columns import Column
from elanus.model.requests import BucketsReply, OutgoingField, SearchReply
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.wire.convert import encode_data
from elanus.wire.proto.messages import messages


def outgoing(name: str, kind: DataType, values: Any, valid: list[bool] | None = None) -> OutgoingField:
    column = pa.array(values, pa.large_string()) if kind is DataType.VARCHAR else np.array(values)
    return OutgoingField(FieldSchema(7, name, kind), Column(column, None if valid is None else np.array(valid)))


def level(per_parent: list[int], *keys: OutgoingField, **more: Any) -> BucketsReply:
    count = sum(per_parent)
    return BucketsReply(
        per_parent=np.array(per_parent, np.int64),
        keys=keys,
        counts=np.arange(count) + 200,
        **{
            "metrics": (),
            "per_bucket": np.zeros(count, np.int64),
            "hit_keys": Column(np.empty(0, np.int64)),
            "scores": np.empty(0, np.float32),
            "fields": (),
        }
        | more,
    )


def sent(levels: tuple[BucketsReply, ...], query_count: int) -> Any:
    reply = SearchReply(
        collection="c",
        primary_field="id",
        counts=np.zeros(query_count, np.int64),
        keys=Column(np.empty(0, np.int64)),
        scores=np.empty(0, np.float32),
        buckets=levels,
    )
    return messages().SearchResults.FromString(encode_data.search(reply)).results


def test_levels_nest() -> None:
    outer = level(
        [1, 0, 1],
        outgoing("brand", DataType.VARCHAR, ["é", ""], [True, False]),
        outgoing("sold", DataType.BOOL, [False, True]),
        metrics=(
            outgoing("mean", DataType.DOUBLE, [0.5, 0.0], [True, False]),
            outgoing("least", DataType.FLOAT, np.array([1.5, 2.5], np.float32)),
            outgoing("sum", DataType.INT64, [-3, 0]),
        ),
    )
    inner = level(
        [2, 1],
        outgoing("size", DataType.INT32, [0, 300, -1]),
        per_bucket=np.array([1, 0, 2]),
        hit_keys=Column(pa.array(["a", "b", "c"], pa.large_string())),
        scores=np.array([0.5, 0.25, 0.0], np.float32),
        fields=(
            outgoing("price", DataType.FLOAT, np.array([1.5, 0, 3], np.float32), [True, False, True]),
            outgoing("name", DataType.VARCHAR, ["x", "", "z"]),
        ),
    )
    found = sent((outer, inner), 3)
    assert list(found.agg_topks) == [1, 0, 1]
    assert list(found.topks) == [0, 0, 0]
    first, second = found.agg_buckets
    assert [one.WhichOneof("value") for one in first.key] == ["string_val", "bool_val"]
    assert (first.key[0].string_val, first.key[0].field_name, first.key[0].field_id) == ("é", "brand", 7)
    assert second.key[0].WhichOneof("value") is None
    assert second.key[1].bool_val is True
    assert (first.count, second.count) == (200, 201)
    assert first.metrics["mean"].double_val == 0.5
    assert second.metrics["mean"].WhichOneof("value") is None
    assert second.metrics["least"].double_val == 2.5
    assert (first.metrics["sum"].int_val, second.metrics["sum"].WhichOneof("value")) == (-3, "int_val")
    assert [[one.key[0].int_val for one in bucket.sub_groups] for bucket in (first, second)] == [[0, 300], [-1]]
    last = second.sub_groups[0]
    assert [hit.str_pk for hit in last.hits] == ["b", "c"]
    assert [hit.score for hit in last.hits] == [0.25, 0.0]
    assert [[field.WhichOneof("value") for field in hit.fields] for hit in last.hits] == [
        [None, "string_val"],
        ["float_val", "string_val"],
    ]
    assert not first.sub_groups[1].hits


def test_no_buckets() -> None:
    nothing = sent((level([0, 0], outgoing("brand", DataType.VARCHAR, [])),), 2)
    assert (list(nothing.agg_topks), len(nothing.agg_buckets)) == ([0, 0], 0)
