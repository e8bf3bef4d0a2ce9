"""Inspects the object-store WAL of a stopped cluster, whose bucket may be a copy that lacks any of its objects."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from elanus.base.errors import CorruptedError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import Position
from elanus.objects import paths
from elanus.objects.store import ObjectStore, delete_all
from elanus.wal.log import TruncationNote
from elanus.wal.object_store.format import ROOT, Key, encode_fence
from elanus.wal.object_store.reader import SlotCursor, Slots, ahead_of


@dataclass
class ChainExtent:
    """The part of a chain that is unbroken from some position on. `fault` says why more must have followed."""

    term_ends: dict[int, int] = field(default_factory=dict)
    """By term, the sequence number after its last batch. Empty if the chain does not even reach that position."""
    fault: str = ""

    @property
    def end(self) -> Key | None:
        """The first absent slot."""
        return Key(*max(self.term_ends.items())) if self.term_ends else None

    def holds(self, position: Position) -> bool:
        """Return whether a position from the chain's start on is that of a record, or the start of a term."""
        return position.term in self.term_ends and position.sequence < max(1, self.term_ends[position.term])


class ChainSurvey:
    """Reads one pchannel without opening it, and moves the start or the end of its chain."""

    def __init__(self, runtime: Runtime, store: ObjectStore, pchannel: str) -> None:
        self._runtime = runtime
        self._store = store
        self._pchannel = pchannel
        self._slots = Slots(runtime, store, pchannel)

    async def truncation_note(self) -> TruncationNote | None:
        """Return the note of the last truncation, which earlier releases did not write. Raises CorruptedError."""
        mark = await self._slots.truncated()
        marker = paths.log_truncated(self._pchannel, *mark)
        data = b"" if mark == ROOT else await self._store.get(marker)
        try:
            return msgspec.msgpack.decode(data, type=TruncationNote) if data else None
        except msgspec.DecodeError as error:
            raise CorruptedError(f"{marker}: {error}") from error

    async def read(self, after: Position, on_record: Callable[[Position, memoryview], None]) -> ChainExtent:
        """Pass on the records above `after`, even truncated ones. Raises CorruptedError for a damaged slot."""
        try:
            cursor = SlotCursor(self._slots, await self._slots.replay_start(after))
        except CorruptedError as error:
            return ChainExtent(fault=error.message)
        extent = ChainExtent()
        try:
            while (slot := await cursor.next()) is not None:
                extent.term_ends[slot.key.term] = slot.key.sequence
                for position, data in () if slot.is_fence else slot.records():
                    if position > after:
                        on_record(position, data)
        finally:
            cursor.stop()
        end, missing = cursor.key, f"{self._slots.name(cursor.key)} is missing"
        if end < Key(after.term, after.sequence):
            return ChainExtent(fault=missing)
        extent.term_ends[end.term] = end.sequence
        if await self._slots.is_hole(end):
            extent.fault = missing
        return extent

    async def cut(self, end: Key | None, term: int) -> None:
        """Continue the chain in an unused term from its absent slot `end`, or else start it over in that term."""
        writer = self._runtime.random.token()
        if end is not None:
            await self._store.put(self._slots.name(end), encode_fence(self._pchannel, end, writer, term))
        # Truncation relies on a fence in every earlier term, also in those that the chain no longer reaches.
        last_keys = {key.term: key for key in await self._slots.all_keys() if end is None or key.term > end.term}
        for key in last_keys.values():
            if not await self._slots.is_fence(key):
                fence = ahead_of(key)
                await self._store.put(self._slots.name(fence), encode_fence(self._pchannel, fence, writer, term))
        await self._store.put(paths.log_head(self._pchannel, term), writer.encode())

    async def move_start(self, start: Position) -> None:
        """Make `start` the only truncation marker. The chain must be unbroken from there."""
        marker = paths.log_truncated(self._pchannel, start.term, start.sequence)
        markers = await self._store.list(paths.log_truncated_prefix(self._pchannel))
        if marker not in markers:
            await self._store.put(marker, b"")
        await delete_all(self._store, [name for name in markers if name != marker])
