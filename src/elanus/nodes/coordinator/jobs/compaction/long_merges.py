"""The state by which a long merge is stopped.

A *long merge* makes one segment beyond `segment.segment_bytes_max` out of several: a client's compaction with a target
size, or a join (`join_policy`). It takes minutes, so it has a lane of its own (`task_slots`), and is watched for
reasons to stop. Its inputs stay as they are until it commits, so a stop loses only the work.
"""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.errors import ElanusError
from elanus.nodes.cluster.membership import ChangeNotifier


class MergeStoppedError(ElanusError):
    """A long merge has met an obstacle. This never leaves the coordinator."""


class LongMerge:
    """One long merge. `changes` notifies when it gets a `stop_reason`, and when a join ends.

    Each of the `obstacles` returns why the merge must stop now, or an empty string.
    """

    def __init__(self, *, is_join: bool = False) -> None:
        self.is_join = is_join
        self.obstacles: list[Callable[[], str]] = []
        self.changes = ChangeNotifier()
        self.stop_reason = ""
        self.is_indexing = False
        self.has_ended = False
        self.error: ElanusError | None = None
        """Why a join that has ended was not committed."""

    def look_for_obstacle(self) -> None:
        """Stop the merge if it has met an obstacle."""
        if not self.stop_reason:
            self.stop_reason = next(filter(None, (find() for find in self.obstacles)), "")
            if self.stop_reason:
                self.changes.notify()

    def check(self) -> None:
        """Raise MergeStoppedError if the merge has met an obstacle."""
        self.look_for_obstacle()
        if self.stop_reason:
            raise MergeStoppedError(self.stop_reason)

    def end(self, error: ElanusError | None) -> None:
        """Record how a join has ended."""
        self.has_ended, self.error = True, error
        self.changes.notify()
