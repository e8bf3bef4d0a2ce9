"""One channel's WAL as `elanus rebuild` finds it.

The object-store WAL is only read until the rebuild is decided, because a fence would take the key of a missing object.
A WAL in files checks its own continuity when it is opened, which is also the only way to read it. For a WAL on a
broker, see `rebuild_topic`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.store_migration import TransferError
from elanus.base.errors import FencedError
from elanus.meta.records import Pchannel, ReplayFrom, replay_key
from elanus.model.channel import ORIGIN, Position, pchannel_of
from elanus.objects import paths
from elanus.wal.log import Confirm, LogWriter, SharedLog, TruncationNote
from elanus.wal.object_store.log import ObjectLog
from elanus.wal.object_store.survey import ChainExtent
from elanus.wal.records import peek_record

TERMS_TRIED_MAX: Final = 64
"""Terms to skip whose opener crashed after writing only a fence."""


class ChannelHistory:
    """Reads a channel's records into a catalog draft, and later fences the channel."""

    lost_part = "the later writes and DDL operations"
    """What a `fault` costs, for display."""

    def __init__(self, log: SharedLog, name: str, draft: CatalogDraft) -> None:
        self.name = name
        self._log = log
        self._draft = draft
        self._survey = log.survey(name) if isinstance(log, ObjectLog) else None
        self._chain = ChainExtent()
        self._truncated = self._last_position = ORIGIN
        self.checkpoint_start = (draft.get(ReplayFrom, replay_key(name)) or ReplayFrom(name=name)).position
        self.start = self.checkpoint_start
        """Where the replay will start."""
        self.term = 0
        self.note: TruncationNote | None = None
        self.last_timestamp = 0
        self.fault = ""
        """Why the WAL must have had more records."""

    @property
    def is_proven(self) -> bool:
        """Whether it is known what the manifests had covered when the WAL was truncated."""
        return self.note is not None or self._truncated <= self.checkpoint_start

    @property
    def caveat(self) -> str:
        """What the WAL cannot prove, for display; empty if it proves all that it can."""
        return "" if self.is_proven else "this WAL cannot show whether a shard's newest manifests are missing"

    def lacks_records_after(self, position: Position) -> bool:
        """Return whether the replay leaves a gap between a manifest that ends at `position` and later records."""
        return False

    async def read(self) -> None:
        """Read the WAL from its truncation point. Raises CorruptedError if it is damaged."""
        self.term, self._truncated = await self._log.extent(self.name)
        self.start = max(self.checkpoint_start, self._truncated)
        if self._survey is None:
            writer = await self._open()
            async for position, data in self._log.read(self.name, self.start):
                self._collect(position, data)
            await writer.close()
            return
        self.note = await self._survey.truncation_note()
        self._chain = await self._survey.read(self.start, self._collect)
        self.fault = self._chain.fault
        for position in self.note.flushed_through.values() if self.note else ():
            self.expect(position)

    def _collect(self, position: Position, data: memoryview) -> None:
        record = peek_record(data)
        self._draft.saw(record)
        self._last_position = max(self._last_position, position)
        self.last_timestamp = max(self.last_timestamp, record.timestamp)

    async def reach_back(self, position: Position) -> bool:
        """Start the replay at an earlier position if all slots from there still exist, and return whether they do."""
        if position >= self.start:
            return True
        if self._survey is None or self._chain.end is None:
            return False
        if (await self._survey.read(position, lambda *_: None)).end != self._chain.end:
            return False

        def collect_earlier(at: Position, data: memoryview) -> None:
            if at <= self.start:
                self._collect(at, data)

        self._chain = await self._survey.read(position, collect_earlier)
        self.start = position
        return True

    def holds(self, position: Position) -> bool:
        """Return whether the WAL is unbroken up to a position."""
        return self._survey is None or position <= self.start or self._chain.holds(position)

    def expect(self, position: Position) -> None:
        """Note that a flush covered the WAL through a position, so that the WAL cannot have ended earlier."""
        if not self.holds(position):
            self.fault = (
                self.fault or f"its WAL ends before batch {position.term}.{position.sequence}, which was flushed"
            )
            self.term = max(self.term, position.term)

    async def fence(self) -> None:
        """Open the WAL under a new term, and record that in the draft. Raises TransferError if it has grown."""
        if self._survey is not None:
            end = self._chain.end
            self.term = max(self.term, self.start.term, end.term if end else 0)
            if self.fault:
                self.term += 1
                await self._survey.cut(end, self.term)
            if end is None:
                self.start = Position(self.term, 0, 0)
            if end is None or self.start < self._truncated:
                await self._survey.move_start(self.start)
            writer = await self._open()
            await writer.close()
            if writer.end > max(self.start, self._last_position):
                raise TransferError(
                    f"{self.name}: its WAL is still growing: stop the cluster and any replication, and try again"
                )
        self._record_in_draft()

    def _record_in_draft(self) -> None:
        self._draft.put(Pchannel(name=self.name, term=self.term))
        self._draft.put(ReplayFrom(name=self.name, position=self.start))

    async def _open(self) -> LogWriter:
        for _ in range(TERMS_TRIED_MAX):
            self.term += 1
            try:
                return await self._open_term(_confirm_term)
            except FencedError:
                continue
        raise TransferError(f"{self.name}: another process keeps reopening its WAL: stop every process of the cluster")

    async def _open_term(self, confirm: Confirm) -> LogWriter:
        return await self._log.open(self.name, self.term, self.start, confirm)


def highest_owner_term(keys: Iterable[str], pchannel: str) -> int:
    """Return the highest term in which a channel's owner wrote one of these objects; 0 if none did."""
    own_keys = (key for key in keys if pchannel_of(paths.shard_of(key) or "") == pchannel)
    tokens = filter(None, (paths.fencing_token_of(paths.token_of(key) or "") for key in own_keys))
    return max((token.number for token in tokens if token.committer is paths.Committer.OWNER), default=0)


async def _confirm_term() -> None:
    """Confirm a term trivially: there is no meta store in which another node could hold it."""
