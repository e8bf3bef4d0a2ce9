"""Runs small reads for a proxy in the same process, by plans that stay bound to their shards (`search.plan.bound`).

A shard caches them under the proxy's key, and drops them whenever it applies a record or swaps its view. So a plan
never outlives the rows, deletes and segments that it was bound to. Consistency is checked on each call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from elanus.model.channel import pchannel_of
from elanus.nodes.protocols.bound_reads import BoundRead, BoundResult
from elanus.nodes.streaming.delegator import DECLINED_TURNS, BoundShard
from elanus.nodes.streaming.open_channel import OpenChannels
from elanus.search.execute import SegmentExecutor
from elanus.search.plan.bound import (
    Location,
    StalePlanError,
    fetch_columns,
    fetch_rows,
    merge_locations,
    rows_by_segment,
)

_NO_SOURCES: Final[dict[Any, list[int]]] = {}


class BoundReader:
    """Reads the shards of one streaming node."""

    def __init__(self, channels: OpenChannels, execution: SegmentExecutor) -> None:
        self._channels = channels
        self._execution = execution

    def read(self, request: BoundRead) -> BoundResult | None:
        """Return the merged result of all shards, or None if the whole plan has to run instead."""
        shards, cost_us = [], 0.0
        for route in request.shards:
            owned = self._channels.get(pchannel_of(route.vchannel))
            if owned is None or owned.channel.deferred or (shard := owned.delegator.bind(route, request)) is None:
                return None
            shards.append(shard)
            cost_us += shard.cost_us * len(request.argument)
        if cost_us > self._execution.inline_us_max or (found := _locate(shards, request.argument)) is None:
            return None
        read, decode_us = shards[0].read, 0.0
        field_ids = read.output_field_ids
        sources = rows_by_segment(found) if field_ids else _NO_SOURCES
        for reader, rows in sources.items():
            decode_us += reader.decode_us(field_ids, len(rows))
        if cost_us + decode_us > self._execution.inline_us_max:
            return None
        fields = (fetch_rows if request.as_rows else fetch_columns)(found, sources, field_ids) if sources else None
        timestamp = searched_row_count = 0
        for shard in shards:
            shard.count(has_decoded=decode_us > 0)
            timestamp = max(timestamp, shard.timestamp)
            searched_row_count += shard.searched_row_count
        return BoundResult(read, found, fields, timestamp, searched_row_count)


def _locate(shards: Sequence[BoundShard], argument: Any) -> list[Location] | None:
    """Return the rows of the result in order, or None if a plan declines."""
    found: list[Location] = []
    for shard in shards:
        for plan in shard.plans:
            try:
                located = plan.locate(argument)
            except StalePlanError:
                shard.declined_turns = 1
                return None
            if located is None:
                return None
            found += located
    if len(found) < 2 or (len(shards) == 1 and shard.is_merged):
        return found
    merged = merge_locations(found, shard.read.limit, larger_is_better=shard.larger_is_better)
    if merged is None:  # A key is stored twice, and later reads will probably meet others.
        shard.declined_turns = DECLINED_TURNS
    return merged
