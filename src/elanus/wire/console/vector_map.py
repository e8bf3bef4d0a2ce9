"""The route that samples a collection's vectors and projects them to two dimensions."""

from __future__ import annotations

from contextlib import aclosing
from typing import Final

import msgspec

from elanus.model.errors import BadParameterError, NoIndexError, NotPermittedError
from elanus.model.requests import Consistency, IndexRequest, QueryRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.wire.console.jobs import pages, row_count, started
from elanus.wire.console.protocol import MapBody
from elanus.wire.rest.caller import RestCaller

_SURPLUS: Final = 4.0
"""How many standard deviations more rows are sampled than are wanted. The job drops the surplus at random."""


async def vector_map(caller: RestCaller, body: MapBody) -> msgspec.Raw:
    """Return a `VectorMap`. Raises BadParameterError if the field cannot be mapped."""
    schema = (await caller.describe(body)).schema
    source, key = _source_of(schema, body.field), schema.primary.name
    query = QueryRequest(database=caller.database_of(body), collection=body.collection_name, filter=body.filter)
    strong = Consistency(ConsistencyLevel.STRONG)
    counted = await caller.perform(
        "Query", msgspec.structs.replace(query, output_fields=("count(*)",), consistency=strong)
    )
    total = int(counted.fields[0].column.values[0])
    sample_size = body.limit + _SURPLUS * body.limit**0.5
    query = msgspec.structs.replace(query, output_fields=tuple(dict.fromkeys((key, source.name))))
    async with started(caller, "the map", "map_job") as job:
        await job.call("begin", source.name, await _metric_of(caller, body))
        sampled = 0
        async with aclosing(pages(caller, query, key, sample_size / max(total, 1))) as found:
            async for page in found:
                await job.add_page(page)
                sampled += row_count(page)
                if sampled > 2 * sample_size:  # Many rows were inserted since they were counted.
                    break
        return msgspec.Raw(await job.call("finish", body.limit, total, caller.takes_int64))


def _source_of(schema: CollectionSchema, name: str) -> FieldSchema:
    """Return the field to read: the named one or, since BM25's term weights cannot be read, their text."""
    field = schema.field(name)
    if field is None or not field.data_type.is_vector or field.data_type is DataType.ARRAY_OF_VECTOR:
        raise BadParameterError(f"{name} is not a field with one vector per row")
    if not field.holds_terms:
        return field
    text = schema.field(next(one.input_field_names[0] for one in schema.functions if name in one.output_field_names))
    assert text is not None
    return text


async def _metric_of(caller: RestCaller, body: MapBody) -> str:
    """Return the metric of the field's index, or "" if it has none or the caller may not see it."""
    request = IndexRequest(database=caller.database_of(body), collection=body.collection_name, field=body.field)
    try:
        indexes = await caller.perform("DescribeIndex", request)
    except NoIndexError, NotPermittedError:
        return ""
    return next((str(one.params.get("metric_type", "")) for one in indexes if one.field_name == body.field), "")
