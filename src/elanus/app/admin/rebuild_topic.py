"""One channel's WAL on a broker as `elanus rebuild` finds it.

The topic must hold everything from its last recorded truncation on (`wal.mq.truncations`), and every position that a
manifest covers. If it does not, and the operator accepts the loss, the records that are left are replayed onto the
manifests. The channel always goes on above every term that left a file: a lost topic has forgotten them, and a replay
would skip new records below a manifest's position.
"""

from __future__ import annotations

from collections.abc import Sequence

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.app.admin.rebuild_channel import ChannelHistory, highest_owner_term
from elanus.meta.records import Pchannel, owner_key
from elanus.model.channel import ORIGIN, Position
from elanus.objects.store import ObjectStore
from elanus.wal.log import Confirm, LogWriter
from elanus.wal.mq.log import BrokerLog
from elanus.wal.mq.reader import just_before
from elanus.wal.mq.survey import TopicExtent
from elanus.wal.mq.truncations import read_truncation
from elanus.wal.records import encode_record, noop_record


class TopicHistory(ChannelHistory):
    """The history of a channel on a broker. `keys` are those of all objects in the store."""

    lost_part = "unflushed writes and DDL operations"

    def __init__(
        self, log: BrokerLog, name: str, draft: CatalogDraft, objects: ObjectStore, keys: Sequence[str]
    ) -> None:
        super().__init__(log, name, draft)
        self._broker_log = log
        self._objects = objects
        self._extent = TopicExtent(name, is_cut=False)
        self._first_collected: Position | None = None
        self._gap_end = ORIGIN
        """Where the records start that outlasted a loss of older ones."""
        self._restarts = False
        """Whether the topic has no record that a replay could start at."""
        checkpointed = draft.get(Pchannel, owner_key(name))
        self.term = max(highest_owner_term(keys, name), 0 if checkpointed is None else checkpointed.term)

    @property
    def caveat(self) -> str:
        if self.note is not None:
            return ""
        caveat = "its truncations were not recorded, so a loss of records cannot be excluded"
        return caveat if self.is_proven else f"{caveat}, and {super().caveat}"

    def lacks_records_after(self, position: Position) -> bool:
        return position < self._gap_end

    async def read(self) -> None:
        truncation = await read_truncation(self._objects, self.name)
        if truncation is not None:
            self.note = truncation.note
            self.start = max(self.start, truncation.position)
            self.term = max(self.term, truncation.owner_term)
        extent = self._extent = await self._broker_log.survey(self.name).read(self._collect)
        self.term = max(self.term, self.start.term, *extent.term_ends)
        if truncation is None and extent.is_cut and extent.first is not None:
            self._truncated = extent.first  # Nothing tells this cut from a truncation.
            self.start = max(self.start, extent.first)
        self.fault = extent.find_gap(self.start)
        if self.fault:
            self._skip_gap()
        if truncation is not None:
            for position in (Position(truncation.owner_term, 0), *truncation.note.flushed_through.values()):
                self.expect(position)

    def _collect(self, position: Position, data: memoryview) -> None:
        if position > self.start:
            super()._collect(position, data)
            if self._first_collected is None:
                self._first_collected = position

    def _skip_gap(self) -> None:
        """Move the start of the replay to the first record after the gap, if there is one."""
        if self._first_collected is None:
            self._restarts = True
        else:
            self.start = self._gap_end = just_before(self._first_collected)

    def holds(self, position: Position) -> bool:
        return position <= self.start or self._extent.reaches(position)

    def expect(self, position: Position) -> None:
        self.term = max(self.term, position.term)
        if not self.holds(position):
            self.fault = self.fault or self._extent.find_short_end(position)

    async def fence(self) -> None:
        writer = await self._open()
        if self.fault:  # Manifests that end in the lost part are moved to this record.
            noop = noop_record(self.name, self.last_timestamp + 1)
            position = await writer.append([encode_record(noop)])
            if self._restarts:
                self.start = position
        await writer.close()
        self._record_in_draft()

    async def _open_term(self, confirm: Confirm) -> LogWriter:
        if self._restarts:
            return await self._broker_log.restart(self.name, self.term, confirm)
        return await super()._open_term(confirm)
