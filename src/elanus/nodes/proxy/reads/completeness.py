"""Makes a read that is pinned to a timestamp, such as an iterator's batch, fail if it would lack rows.

A release, a drop and a truncation hide rows at every timestamp. The coordinator records when each happened, and an
iterator starts at or above the last of them. So one with a lower timestamp has lost rows since it started.
"""

from __future__ import annotations

from collections.abc import Sequence

from elanus.model.errors import PartitionNotLoadedError, RequestError
from elanus.nodes.proxy.collection_info import CollectionEntry


def last_removal(entry: CollectionEntry) -> int:
    """Return the lowest timestamp at which an iterator may start."""
    view = entry.view
    return max(view.removals.truncated_at, view.removals.dropped_at, *view.released_at.values())


def check_pinned_partitions(entry: CollectionEntry, names: Sequence[str], timestamp: int) -> tuple[int, ...]:
    """Return the ids of the partitions that the shards must serve, for a read of these names (none: all loaded).

    Raises RequestError or PartitionNotLoadedError if one has lost its rows since `timestamp`.
    """
    removals = entry.view.removals
    if removals.truncated_at > timestamp:
        raise _rows_gone(f"collection {entry.name} was truncated")
    if removals.dropped_at > timestamp and not names:
        raise _rows_gone(f"partition {removals.dropped_name} was dropped")
    for partition in entry.view.description.partitions:
        if partition.name in names and min(removals.dropped_at, partition.created_timestamp) > timestamp:
            raise _rows_gone(f"partition {partition.name} was created again")
        if not names and entry.view.released_at.get(partition.partition_id, 0) > timestamp:
            raise PartitionNotLoadedError(partition.name, prefix="rows of this iterator were released")
    return entry.partitions_to_read(names, "query") or tuple(entry.partitions.values())


def _rows_gone(cause: str) -> RequestError:
    return RequestError(f"rows of this iterator are gone, because {cause}: begin it again")
