"""Derives a read's consistency requirement from the request, following Milvus, including its legacy forms.

Strong and Bounded reads need no timestamp: shards answer at their last applied position after a sufficiently recent
term check. Session and Customized reads name a timestamp, and an iterator's reads are pinned to one.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from elanus.model.requests import Consistency
from elanus.model.timestamp import COUNTER_BITS
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.completeness import last_removal

_LITERAL_MIN: Final = 1 << COUNTER_BITS
"""Smaller values are markers (0 strong, 1 eventually, 2 bounded), not timestamps."""
_SIGNS: Final = {1: ConsistencyLevel.EVENTUALLY, 2: ConsistencyLevel.BOUNDED}


class Freshness(NamedTuple):
    """A `ShardRead`'s consistency level, minimum visible timestamp, and exact read timestamp (0: last applied)."""

    level: ConsistencyLevel
    guarantee_timestamp: int = 0
    at_timestamp: int = 0


_UNTIMED: Final = {level: Freshness(level) for level in ConsistencyLevel}


def freshness(sent: Consistency, entry: CollectionEntry, *, is_iterator: bool = False) -> Freshness:
    """Return the consistency requirement to send to the shards."""
    literal = sent.guarantee_timestamp if sent.guarantee_timestamp >= _LITERAL_MIN else 0
    if is_iterator and literal:
        return Freshness(ConsistencyLevel.CUSTOMIZED, literal, literal)
    if is_iterator:
        return Freshness(freshness(sent, entry).level, last_removal(entry))
    level = entry.view.description.consistency_level if sent.use_default else sent.level
    if level is ConsistencyLevel.STRONG and not sent.use_default and sent.guarantee_timestamp > 0:
        level = _SIGNS.get(sent.guarantee_timestamp, ConsistencyLevel.CUSTOMIZED)
    if level not in (ConsistencyLevel.SESSION, ConsistencyLevel.CUSTOMIZED):
        return _UNTIMED[level]
    return Freshness(level, max(literal, entry.view.description.updated_timestamp) if literal else 0)
