"""Followers that follow a channel's owner, for a WAL in an object store, which could only be polled.

The owner streams the records that it has applied. A follower reads the WAL itself only while it is too far behind, or
while the owner does not respond. To prove that it is current, it gets a read index from the owner, as in Raft, or else
finds the end of the WAL.

From the WAL, a follower can apply a record that the owner has not applied yet, so that a later Strong read at the owner
would miss it. A follower therefore serves Strong reads only while an owner has *confirmed* all that it has applied.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from elanus.base.errors import ElanusError, StorageError, UnavailableError
from elanus.base.runtime.interfaces import Tasks
from elanus.base.runtime.race import Race
from elanus.meta.catalog import fetch
from elanus.meta.records import Pchannel, owner_key
from elanus.model.channel import Position
from elanus.model.errors import ChannelNotAvailableError
from elanus.nodes.protocols.replication import Replication, TailRecords
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.open_channel import OpenChannel, OpenChannels
from elanus.wal.log import Follower, SharedLog

POLL_S: Final = 1.0
"""How long the owner holds a request for records."""
SILENT_S: Final = 0.5
"""An owner whose reply is this much later counts as silent."""
RETRY_S: Final = 0.5
OWNER_RECHECK_S: Final = 10.0
"""A former owner may not know that it is one, so the channel's record is reread this often while no record arrives."""

type Records = list[tuple[Position, memoryview]]


type ReplicationPeers = Callable[[int], Replication | None]
"""Returns the streaming node with this id, or None if it is no member of the cluster."""


class ReplicationService:
    """Implements `Replication` for a node's channels."""

    def __init__(self, tasks: Tasks, channels: OpenChannels) -> None:
        self._tasks = tasks
        self._channels = channels

    async def read_tail(self, pchannel: str, after: Position, wait_s: float) -> TailRecords:
        channel = self._owned(pchannel).channel
        tail = channel.tail.read(after, channel.applied)
        if tail.records or tail.is_behind or not wait_s:
            return tail
        with suppress(TimeoutError):
            await self._tasks.timeout(min(wait_s, POLL_S), channel.tail.wait_grown())
        return channel.tail.read(after, channel.applied)

    async def read_index(self, pchannel: str) -> Position:
        owned = self._owned(pchannel)
        await owned.term_check.verify_any(owned.channel.term)
        return owned.channel.applied

    def _owned(self, pchannel: str) -> OpenChannel:
        owned = self._channels.get(pchannel)
        if owned is None or owned.channel.follows:
            raise ChannelNotAvailableError(pchannel)
        return owned


class OwnerFollower:
    """A `wal.log.Follower` from the channel's applied position on. It maintains `Channel.confirmed`."""

    def __init__(self, storage: Storage, log: SharedLog, channel: Channel, peers: ReplicationPeers) -> None:
        self._runtime = storage.runtime
        self._meta = storage.meta
        self._log = log
        self._channel = channel
        self._connect = peers
        self._position = channel.confirmed = channel.applied
        self._catch_up_to = channel.applied
        """Where the owner was when it last lacked the records that this follower needs. The WAL is read up to there."""
        self._owner: Replication | None = None
        self._looked_up_s = float("-inf")
        self._is_streaming = True
        self._wal: Follower | None = None

    @property
    def position(self) -> Position:
        return self._position

    async def next(self) -> Records:
        while True:
            records: Records | None
            if self._position < self._catch_up_to:
                records = await self._read_wal()
            elif self._is_streaming:
                await self.close()
                records = await self._read_owner(POLL_S)
                self._is_streaming = records is not None
            else:
                with Race[Records](self._runtime.tasks) as race:
                    race.start(self._wait_for_owner)
                    race.start(self._read_wal)
                    records = await race.next()
            if records:
                self._position = records[-1][0]
                return records

    async def at_end(self) -> bool:
        if self._position < self._catch_up_to:
            return False
        wal = self._log.follow(self._channel.pchannel, self._position)
        try:
            return await wal.at_end()
        finally:
            await wal.close()

    async def close(self) -> None:
        wal, self._wal = self._wal, None
        if wal is not None:
            await wal.close()

    async def read_index(self) -> Position:
        """Return a position that covers every write acknowledged before this call. Raises UnavailableError."""
        try:
            index = await (await self._find_owner()).read_index(self._channel.pchannel)
        except ElanusError as error:
            await self._look_up_owner(RETRY_S)
            raise UnavailableError(
                f"{self._channel.pchannel}: no read index from the owner: {error.message}"
            ) from error
        self._confirm(index)
        return index

    async def _read_owner(self, wait_s: float) -> Records | None:
        """Return the owner's next records, which are none if it no longer has them, or None if it is silent."""
        try:
            request = (await self._find_owner()).read_tail(self._channel.pchannel, self._position, wait_s)
            tail = await self._runtime.tasks.timeout(wait_s + SILENT_S, request)
        except ElanusError, TimeoutError:
            await self._look_up_owner(RETRY_S)
            return None
        self._confirm(tail.applied)
        if tail.is_behind:
            self._catch_up_to = tail.applied
        elif wait_s and not tail.records:
            await self._look_up_owner(OWNER_RECHECK_S)
        return [(position, memoryview(record)) for position, record in zip(tail.positions, tail.records, strict=True)]

    async def _wait_for_owner(self) -> Records:
        while (records := await self._read_owner(0.0)) is None:
            await self._runtime.clock.sleep(RETRY_S)
        self._is_streaming = True
        return records

    async def _read_wal(self) -> Records:
        if self._wal is None or self._wal.position != self._position:
            await self.close()
            self._wal = self._log.follow(self._channel.pchannel, self._position)
        return await self._wal.next()

    def _confirm(self, position: Position) -> None:
        if self._channel.confirmed is not None:  # Otherwise this node has become the owner.
            self._channel.confirmed = max(self._channel.confirmed, position)

    async def _find_owner(self) -> Replication:
        if self._owner is None:
            await self._look_up_owner(RETRY_S)
        if self._owner is None:
            raise UnavailableError("it is not known")
        return self._owner

    async def _look_up_owner(self, every_s: float) -> None:
        """Reread the channel's record, unless that was done recently. Without the meta store, keep the last owner."""
        clock = self._runtime.clock
        if clock.monotonic_s() - self._looked_up_s < every_s:
            return
        with suppress(UnavailableError, StorageError, TimeoutError):
            reading = fetch(self._meta, Pchannel, owner_key(self._channel.pchannel))
            stored = await self._runtime.tasks.timeout(SILENT_S, reading)
            self._owner = None if stored is None else self._connect(stored.record.owner)
        self._looked_up_s = clock.monotonic_s()
