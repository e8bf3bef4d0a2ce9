"""Search aggregations over REST: converts the nested levels of the request and the nested buckets of the reply."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from elanus.model.columns import Column
from elanus.model.requests import BucketLevel, BucketMetric, BucketsReply, NamedOrder, OutgoingField, SearchReply
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.wire.dispatch import count_reply_bytes
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller, RestResponse
from elanus.wire.rest.rows import add_computed, rows_of, shortest, values_of


def levels_of(body: b.AggregationBody | None) -> Iterator[BucketLevel]:
    """Yield the aggregation levels, outermost first."""
    while body is not None:
        top = body.top_hits
        yield BucketLevel(
            fields=tuple(body.fields),
            size=body.size,
            search_size=body.search_size,
            metrics=tuple(BucketMetric(alias, one.op, one.field_name) for alias, one in body.metrics.items()),
            order=tuple(NamedOrder(one.key, one.direction, one.null_first) for one in body.order),
            top_hits=None if top is None else top.size,
            sort=tuple(NamedOrder(one.field_name, one.direction, one.null_first) for one in (top.sort if top else ())),
        )
        body = body.sub_aggregation


async def buckets_response(caller: RestCaller, reply: SearchReply, prefix: str) -> RestResponse:
    """Return the response with each query's buckets. `prefix` is the request's `computedPrefix`."""
    data = await caller.converted(count_reply_bytes(reply), _buckets, caller, reply, prefix)
    return RestResponse(data=data, cost=0, agg_topks=reply.buckets[0].per_parent.tolist())


def _buckets(caller: RestCaller, reply: SearchReply, prefix: str) -> msgspec.Raw:
    below: list[list[Any]] | None = None
    for level in reversed(reply.buckets):
        below = _split_groups(_level(caller, reply, level, below, prefix), level.per_parent)
    return msgspec.Raw(msgspec.json.encode([{"buckets": buckets} for buckets in below or ()]))


def _split_groups(items: Sequence[Any], counts: np.ndarray) -> list[list[Any]]:
    """Split `items` into consecutive lists of these lengths."""
    stops = np.cumsum(counts).tolist()
    return [list(items[stop - count : stop]) for stop, count in zip(stops, counts.tolist(), strict=True)]


def _level(
    caller: RestCaller, reply: SearchReply, level: BucketsReply, below: list[list[Any]] | None, prefix: str
) -> list[dict[str, Any]]:
    count = len(level.counts)
    keys = [_values(caller, one) for one in level.keys]
    metrics = [(one.field.name, _values(caller, one)) for one in level.metrics]
    counts = _values(caller, OutgoingField(FieldSchema(0, "", DataType.INT64), Column(level.counts)))
    names = [(one.field.name, one.field.field_id) for one in level.keys]
    hits = _split_groups(_hits(caller, reply, level, prefix), level.per_bucket)
    return [
        {
            "key": [
                {
                    "fieldName": name,
                    "fieldId": field_id if caller.takes_int64 else str(field_id),
                    "value": own[position],
                }
                for (name, field_id), own in zip(names, keys, strict=True)
            ],
            "count": counts[position],
            "metrics": {name: own[position] for name, own in metrics},
            "hits": hits[position],
            "subGroups": below[position] if below is not None else [],
        }
        for position in range(count)
    ]


def _hits(caller: RestCaller, reply: SearchReply, level: BucketsReply, prefix: str) -> list[dict[str, Any]]:
    names = [one.field.name for one in level.fields]
    rows = rows_of(level.fields, names, takes_int64=caller.takes_int64, row_count=len(level.scores))
    kind = DataType.INT64 if isinstance(level.hit_keys.values, np.ndarray) else DataType.VARCHAR
    keys = _values(caller, OutgoingField(FieldSchema(0, reply.primary_field, kind), level.hit_keys))
    for row, key in zip(rows, keys, strict=True):
        row[reply.primary_field] = key
    add_computed(rows, f"{prefix}distance", shortest(level.scores))
    return rows


def _values(caller: RestCaller, one: OutgoingField) -> list[Any]:
    return values_of(one, takes_int64=caller.takes_int64)
