"""Starts a query iterator at an earlier time. Its queries are then ordinary reads that are pinned to a timestamp."""

from __future__ import annotations

from msgspec.structs import replace

from elanus.model.errors import BadParameterError
from elanus.model.history import AS_OF_PARAMETER, parse_time, timestamp_as_of, unavailable_time
from elanus.model.requests import Consistency, QueryRequest
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.search_plan import boolean


async def pin_to_time(cache: CollectionCache, request: QueryRequest) -> QueryRequest:
    """Return the query pinned to the time of its parameter. Raises BadParameterError if that time is not available."""
    params = dict(request.params)
    time = params.pop(AS_OF_PARAMETER)
    if not boolean(params, {}, "iterator", "value for iterator field is invalid"):
        raise BadParameterError(f"only the first query of an iterator takes {AS_OF_PARAMETER}")
    timestamp = await readable_timestamp(cache, await cache.get(request), time)
    return replace(request, params=params, consistency=Consistency(guarantee_timestamp=timestamp))


async def readable_timestamp(cache: CollectionCache, entry: CollectionEntry, time: str) -> int:
    """Return the timestamp that reads the collection as of a time. Raises BadParameterError if none does."""
    time_ms = parse_time(time)
    ranges = await cache.fetch_history(entry, time_ms)
    if not any(one.covers(time_ms) and not one.snapshot for one in ranges):
        if held := next((one for one in ranges if one.covers(time_ms)), None):
            raise BadParameterError(
                f"the state of {entry.name} as of {time} is from {held.description}: restore it as a new collection, "
                "and read that"
            )
        raise unavailable_time(entry.name, time, ranges)
    return timestamp_as_of(time_ms)
