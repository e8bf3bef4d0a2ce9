"""Follow-up searches for `strict_group_size`, which requires every group to be as full as possible.

A segment returns members of its own best groups only. So the first search finds the right groups, but may miss members
in segments where the group was not among the best. If a group is short or may have nearer members, the shards are
searched again for the groups found, at the timestamps of their first results.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import numpy as np

from elanus.base.limits import RESPONSE_BYTES_MAX
from elanus.model.reads import Hits, ShardRead
from elanus.search.grouping.reduce import group_begins, group_codes, groups_of, merge_searched
from elanus.search.merging.reduce import concatenate_hits
from elanus.search.sizing import HIT_BYTES

MEMBERS_MAX: Final = 1 << 20
"""Maximum hits per follow-up search, unless a single query needs more. They also fill at most half of a response."""


class FurtherRead(NamedTuple):
    """A search for members of known groups, for queries [start, stop) of the first search."""

    start: int
    stop: int
    read: ShardRead


def needs_filling(read: ShardRead, hits: Hits) -> bool:
    """Return whether a strict group is short of members or may be missing nearer ones."""
    if read.vector is None or read.vector.grouping is None or not read.vector.grouping.is_strict:
        return False
    if hits.may_miss_nearer:
        return True
    if (hits.counts == read.vector.k * read.vector.grouping.size).all():
        return False
    return len(hits.scores) < int(np.count_nonzero(group_begins(hits))) * read.vector.grouping.size


def further_reads(read: ShardRead, hits: Hits) -> Sequence[FurtherRead]:
    """Build the searches for the members of the groups in `hits`."""
    vector = read.vector
    assert vector is not None and vector.grouping is not None
    hit_bytes = HIT_BYTES + hits.nbytes // max(1, len(hits.scores))
    members_max = min(MEMBERS_MAX, (read.answer_bytes_max or RESPONSE_BYTES_MAX) // (2 * hit_bytes))
    step = max(1, int((members_max / (vector.k * vector.grouping.size)) ** 0.5))
    bounds = np.r_[0, np.cumsum(hits.counts)]
    reads = []
    for start in range(0, len(hits.counts), step):
        stop = min(start + step, len(hits.counts))
        groups = groups_of(hits).slice(int(bounds[start]), int(bounds[stop]))
        if not len(groups):
            continue
        among = groups.take(np.unique(group_codes(groups), return_index=True)[1])
        group_read = msgspec.structs.replace(
            vector,
            queries=vector.queries[start:stop],
            k=len(among),
            grouping=msgspec.structs.replace(vector.grouping, among=among),
        )
        reads.append(FurtherRead(start, stop, msgspec.structs.replace(read, vector=group_read, limit=group_read.k)))
    return reads


def fill_groups(read: ShardRead, hits: Hits, further: Sequence[tuple[FurtherRead, Sequence[Hits]]]) -> Hits:
    """Merge the results of the follow-up searches into the final hits."""
    vector = read.vector
    assert vector is not None
    parts = []
    for one, responses in further:
        block = msgspec.structs.replace(vector, queries=vector.queries[one.start : one.stop])
        merged = merge_searched(responses, block)
        counts = np.zeros(len(hits.counts), np.int64)
        counts[one.start : one.stop] = merged.counts
        parts.append(msgspec.structs.replace(merged, counts=counts))
    return msgspec.structs.replace(
        concatenate_hits(parts), read_timestamp=hits.read_timestamp, searched_row_count=hits.searched_row_count
    )
