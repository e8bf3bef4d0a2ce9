"""Fetches the output fields of hits by their primary keys, after the proxy has chosen the hits."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.model.columns import Column
from elanus.model.reads import QueryResult, ShardRead
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.reads.reduce import merge_parts
from elanus.nodes.proxy.reads.shards import ShardFanOut
from elanus.search.fulltext.bm25_stats import pin_read_timestamp
from elanus.search.merging.reduce import key_ranks, merging_us


async def fetch_by_key(
    compute: Compute, shards: ShardFanOut, entry: AdmittedEntry, search: ShardRead, keys: Column, read_at: Sequence[int]
) -> dict[int, Column] | None:
    """Return the search's output fields for these keys, as of each shard's timestamp in `read_at`.

    Return None unless each key names exactly one row: inserts may repeat a key, and a partition may be gone.
    """
    distinct_keys = list(dict.fromkeys(keys.values.tolist()))
    query = replace(
        pin_read_timestamp(search, min(read_at)),
        vector=None,
        filter=f"{entry.primary.name} in {{keys}}",
        templates={"keys": distinct_keys},
        limit=-1,
    )
    counting = replace(query, count_only=True, output_field_ids=())
    counts, parts = zip(
        *await shards.read(entry.shards, [counting, query], QueryResult, timestamps=read_at), strict=True
    )
    if not len(distinct_keys) == sum(count.row_count for count in counts) == sum(part.row_count for part in parts):
        return None

    def arrange() -> dict[int, Column]:
        rows = np.unique(key_ranks(keys.values), return_inverse=True)[1]  # A query's rows are in key order.
        return {field_id: column.take(rows) for field_id, column in merge_parts(parts, query).fields.items()}

    return await run_or_offload(compute, merging_us(parts) * len(keys) / len(distinct_keys), arrange)
