"""Routes rows to shards and partitions by Milvus's hash of the primary key and of the partition key."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from elanus.model.channel import hash_keys
from elanus.model.columns import Column, Rows

Shards = npt.NDArray[np.int64]


def shards_of(keys: Column, shard_count: int) -> Shards:
    """Return the shard number of each key, as int64 of shape (n,)."""
    if shard_count == 1:
        return np.zeros(len(keys), np.int64)
    return (hash_keys(keys.values) % np.uint32(shard_count)).astype(np.int64)


def rows_by_shard(shards: Shards, shard_count: int) -> list[tuple[int, Rows]]:
    """Return (shard, ascending row numbers) for every shard that has rows."""
    if len(shards) == 1:
        return [(shards.item(), np.zeros(1, np.int64))]
    order = np.argsort(shards, kind="stable")
    ends = np.cumsum(np.bincount(shards, minlength=shard_count)).tolist()
    return [
        (shard, order[start:end])
        for shard, (start, end) in enumerate(zip([0, *ends[:-1]], ends, strict=True))
        if end > start
    ]


def hashed_partitions(keys: Column, partition_ids: Sequence[int]) -> Shards:
    """Return each row's partition id from its partition key. `partition_ids` is ordered by partition number."""
    numbers = hash_keys(keys.values) % np.uint32(len(partition_ids))
    chosen: Shards = np.asarray(partition_ids, np.int64)[numbers]
    return chosen


def numbered_partitions(partitions: Mapping[str, int]) -> tuple[int, ...]:
    """Return the ids of the partitions `_default_0`, `_default_1`, … in that order."""
    return tuple(partitions[name] for name in sorted(partitions, key=_number))


def _number(name: str) -> int:
    return int(name.rsplit("_", 1)[1])
