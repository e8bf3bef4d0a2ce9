"""What streaming and query nodes offer to a prepared read.

A role returns a "repeat" for a read: an object that plans the same read for another argument, synchronously. Once every
part of a request is planned, the parts run without yielding to the event loop in between, and return exactly what the
ordinary calls would return at that time.

Alternatively the repeat returns a `Refusal`, and the caller takes the general path. Each role thus validates its own
state, and no change notifications are needed.

Roles reached through an RPC boundary offer no prepared reads.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeGuard, runtime_checkable

from elanus.model.channel import Position
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.prepared_search.segments import ReadRun
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.segment.deletes import DeleteLog


class Refusal(Enum):
    """Why a prepared read cannot be used."""

    OUTDATED = auto()
    """The state that it was prepared from has changed; prepare a new one."""
    NOT_AT_ONCE = auto()
    """This call would have to wait, or is too expensive for the event loop. The prepared read stays valid."""


class PreparedShardRead(Protocol):
    """A shard's prepared read, at the shard's last applied timestamp."""

    async def confirm(self) -> None:
        """Make the checks that must precede `plan` for a Strong read. Raises like the ordinary calls."""
        ...

    def plan(self, run: ReadRun, level: ConsistencyLevel, guarantee_timestamp: int) -> Refusal | None:
        """Add at least one part to `run`, or refuse."""
        ...


class RecentDeletes(NamedTuple):
    """A shard's deletes up to `through`: `log` holds those after `after`, and delete files hold the earlier ones."""

    log: DeleteLog
    after: Position
    through: Position


SealedSearchPlanner: TypeAlias = Callable[[ReadRun, int, RecentDeletes], Refusal | None]
"""A prepared read of sealed segments. Takes the run, the read timestamp, and deletes that it applies to them."""


@runtime_checkable
class ShardSearchPreparer(Protocol):
    """A streaming node of this process."""

    def repeat(self, read: ShardRead) -> PreparedShardRead | None:
        """Prepare a read for which `is_repeatable` holds, or return None if that is not possible now."""
        ...


@runtime_checkable
class SegmentSearchPreparer(Protocol):
    """A query node of this process."""

    def repeat(self, read: SegmentRead) -> SealedSearchPlanner | None:
        """Prepare a read of sealed segments, or return None if that is not possible now."""
        ...


def prepares_reads(node: object) -> TypeGuard[Any]:
    """Return whether a streaming or query node is one of these. `isinstance` takes 50 µs before Python 3.12."""
    return hasattr(node, "repeat")
