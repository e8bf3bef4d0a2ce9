"""The short way of a search that comes again and again with another vector, between roles in one process.

Whoever has answered a read can be asked for its repeat: a function that plans the same read for other queries. It waits
for nothing. Once all that belongs to the request is planned, the searches are made, with nothing else in between. They
give what the calls themselves would give at that moment.

Or the repeat says why it can't (`Refusal`), and the calls have to be made. So each role looks after what is its own,
and nobody has to hear of changes.

A role that is reached through a border offers none.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol, TypeAlias, runtime_checkable

import numpy as np

from elanus.base.runtime.offload import LoopTime
from elanus.model.channel import Position
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.search.prepared import Ready
from elanus.segment.deletes import DeleteLog

_LEVELS: Final = (ConsistencyLevel.BOUNDED, ConsistencyLevel.EVENTUALLY)


class Refusal(Enum):
    """Why a repeat plans nothing."""

    OUTDATED = auto()
    """Something has changed that it was made from: another one may be had."""
    NOT_AT_ONCE = auto()
    """This time the call has to wait for something, or takes more than the event loop has time for. The repeat stays
    good."""


ShardRepeat: TypeAlias = Callable[[np.ndarray, LoopTime], Ready | Refusal]
"""Of a shard: for queries in the form of `VectorQuery.queries`, within what is left of the request's time."""


class RecentDeletes(NamedTuple):
    """All deletes of a shard through a position; `log` has those after another one, files have those before."""

    log: DeleteLog
    after: Position
    through: Position


SegmentRepeat: TypeAlias = Callable[[np.ndarray, LoopTime, int, RecentDeletes], Ready | Refusal]
"""Of sealed segments, at a timestamp, with these deletes, which reach the segments thereby."""


def never_waits(read: ShardRead) -> bool:
    """Whether a shard that is served can answer at once, as a rule: at the moment that it has reached."""
    return read.level in _LEVELS and not read.guarantee_timestamp and not read.at_timestamp


@runtime_checkable
class RepeatsShards(Protocol):
    """A streaming node of this process."""

    def repeat(self, read: ShardRead) -> ShardRepeat | None:
        """Of a search that `never_waits` and `is_repeatable`; None where it can't take the short way now."""
        ...


@runtime_checkable
class RepeatsSegments(Protocol):
    """A query node of this process."""

    def repeat(self, read: SegmentRead) -> SegmentRepeat | None:
        """The same of a search of sealed segments."""
        ...
