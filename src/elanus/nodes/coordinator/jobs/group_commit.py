"""Group commit: manifest edits that arrive close together share one commit.

Every commit writes the whole manifest. With a commit for each imported file group and each index, the bytes written
would grow with the square of the number of segments. So after a commit, the next one of the same shards waits for a
time that is proportional to their manifests, and then takes every edit that has arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from elanus.meta.manifests import CommitResult, EditRefusal, ShardEdit
from elanus.meta.store import Compare
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.context import CoordinatorContext

SEGMENTS_MIN: Final = 32
"""Commits of smaller manifests follow each other without a pause."""
PAUSE_S_PER_SEGMENT: Final = 0.005
PAUSE_S_MAX: Final = 5.0


@dataclass(slots=True, eq=False)
class _Request:
    """One caller's edits. `is_alone` is set once they were in a group that some edit refused."""

    edits: Sequence[ShardEdit]
    result: CommitResult | None = None
    is_alone: bool = False


@dataclass(slots=True)
class _Queue:
    """The requests for one set of shards. Whoever holds `lock` commits for all."""

    requests: list[_Request] = field(default_factory=list)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    next_s: float = 0.0
    """The monotonic time before which no commit starts."""


class GroupCommitter:
    """Commits edits under the leader's `guard`."""

    def __init__(self, context: CoordinatorContext, guard: Compare) -> None:
        self._manifests = context.manifests
        self._clock = context.runtime.clock
        self._guard = guard
        self._queues: dict[tuple[str, ...], _Queue] = {}

    async def commit(self, edits: Sequence[ShardEdit]) -> CommitResult | EditRefusal:
        """Like `Manifests.commit`, for edits that change nothing when they run again.

        They do run again if the commit of their group fails, since only the caller that made it gets the error.
        """
        now_s = self._clock.monotonic_s()
        self._queues = {key: one for key, one in self._queues.items() if one.requests or one.next_s > now_s}
        queue, request = self._queues.setdefault(tuple(edit.vchannel for edit in edits), _Queue()), _Request(edits)
        queue.requests.append(request)
        try:
            async with queue.lock:
                if request.result is None and not request.is_alone:
                    await self._commit_group(queue)
                return request.result or await self._manifests.commit(edits, (self._guard,))
        finally:
            queue.requests.remove(request)

    async def _commit_group(self, queue: _Queue) -> None:
        if (pause_s := queue.next_s - self._clock.monotonic_s()) > 0:
            await self._clock.sleep(pause_s)
        group = [one for one in queue.requests if one.result is None and not one.is_alone]
        edits = [_chained(of_shard) for of_shard in zip(*(one.edits for one in group), strict=True)]
        outcome = await self._manifests.commit(edits, (self._guard,))
        if isinstance(outcome, EditRefusal):
            for one in group:
                one.is_alone = True
            return
        for one in group:
            one.result = outcome
        if (count := max(map(_segment_count, outcome.manifests))) >= SEGMENTS_MIN:
            queue.next_s = self._clock.monotonic_s() + min(PAUSE_S_MAX, PAUSE_S_PER_SEGMENT * count)


def _chained(edits: Sequence[ShardEdit]) -> ShardEdit:
    """Return the edit that runs these edits of one shard in order, and refuses if any does."""

    def edit(manifest: Manifest) -> Manifest | EditRefusal:
        for one in edits:
            edited = one.edit(manifest)
            if isinstance(edited, EditRefusal):
                return edited
            manifest = edited
        return manifest

    return ShardEdit(edits[0].vchannel, edit)


def _segment_count(manifest: Manifest) -> int:
    return len(manifest.segments) + sum(len(job.segments) for job in manifest.imports)
