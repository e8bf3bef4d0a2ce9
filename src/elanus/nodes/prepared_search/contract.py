"""What streaming and query nodes offer to a prepared search.

A role that has served a read can return a "repeat" for it: a synchronous function that plans the same read for other
queries. Once every part of a request is planned, the searches run without yielding to the event loop in between, and
return exactly what the ordinary calls would return at that time.

Alternatively the repeat returns a `Refusal`, and the caller takes the general path. Each role thus validates its own
state, and no change notifications are needed.

Roles reached through an RPC boundary offer no prepared searches.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol, TypeAlias, runtime_checkable

import numpy as np

from elanus.base.runtime.offload import LoopBudget
from elanus.model.channel import Position
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.prepared_search.segments import PlannedSearchCall
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.segment.deletes import DeleteLog

_LEVELS: Final = (ConsistencyLevel.BOUNDED, ConsistencyLevel.EVENTUALLY)


class Refusal(Enum):
    """Why a prepared search cannot be used."""

    OUTDATED = auto()
    """The state that it was prepared from has changed; prepare a new one."""
    NOT_AT_ONCE = auto()
    """This call would have to wait, or is too expensive for the event loop. The prepared search stays valid."""


PreparedShardSearch: TypeAlias = Callable[[np.ndarray, LoopBudget], PlannedSearchCall | Refusal]
"""A shard's prepared search. Takes queries as in `VectorQuery.queries`, and the request's remaining time budget."""


class RecentDeletes(NamedTuple):
    """A shard's deletes up to `through`: `log` holds those after `after`, and delete files hold the earlier ones."""

    log: DeleteLog
    after: Position
    through: Position


SealedSearchPlanner: TypeAlias = Callable[[np.ndarray, LoopBudget, int, RecentDeletes], PlannedSearchCall | Refusal]
"""A prepared search of sealed segments. Also takes the read timestamp, and deletes that it applies to them."""


def never_waits(read: ShardRead) -> bool:
    """Return whether a served shard can normally run the read immediately, at its current timestamp."""
    return read.level in _LEVELS and not read.guarantee_timestamp and not read.at_timestamp


@runtime_checkable
class ShardSearchPreparer(Protocol):
    """A streaming node of this process."""

    def repeat(self, read: ShardRead) -> PreparedShardSearch | None:
        """Prepare a search for which `never_waits` and `is_repeatable` hold.

        Return None if that is not possible now.
        """
        ...


@runtime_checkable
class SegmentSearchPreparer(Protocol):
    """A query node of this process."""

    def repeat(self, read: SegmentRead) -> SealedSearchPlanner | None:
        """Prepare a search of sealed segments, or return None if that is not possible now."""
        ...
