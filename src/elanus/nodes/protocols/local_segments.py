"""The call that a query node offers only to delegators in its own process."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from elanus.base.runtime.offload import LoopBudget
from elanus.expr import Filter
from elanus.nodes.protocols.contracts import DeleteRange
from elanus.nodes.protocols.reads import SegmentRead
from elanus.search.pending import StartedRead
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import Visibility


class LocalSegments:
    """The base class of a query node that is behind no RPC boundary."""

    def start_read(
        self,
        read: SegmentRead,
        filter_: Filter,
        visibility: Visibility,
        budget: LoopBudget,
        growing: Sequence[GrowingReader] = (),
    ) -> StartedRead:
        """Start what `search` or `query` would run, with the filter and visibility that the caller already has.

        The caller's `growing` segments are read in the same plan.

        Raises SegmentNotFoundError or DeletesBehindError, before any work, if a segment is not ready.
        """
        raise NotImplementedError

    def apply_deletes_now(self, deletes: DeleteRange, segment_ids: Iterable[int], budget: LoopBudget) -> bool:
        """Do what `apply_deletes` does, as far as the budget covers it. Return whether that was all."""
        return False
