"""Channel followers: a node that tails and applies the WAL without being its owner.

A follower serves reads, and can take over quickly because it has little left to replay. It lags the owner only
slightly. For a Strong read it proves that it is up to date: after the read arrived, it must have reached the owner's
read index (`replication`) or the end of the WAL (`wal.log.Follower.at_end`). If the WAL is truncated past its position,
it has missed records, so it drops the shards and the coordinator has it start over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from elanus.base.errors import ElanusError, OverloadedError, UnavailableError, is_transient
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.base.runtime.retry import retry
from elanus.model.channel import Position
from elanus.model.wal_records import Record, WriteRecord
from elanus.nodes.streaming.channel import Channel
from elanus.segment.growing import APPEND_BYTE_US
from elanus.wal.log import Follower, TruncatedError
from elanus.wal.records import decode_record, peek_record

POLL_S: Final = 0.01
CATCH_UP_S_MAX: Final = 10.0
AGAIN_S: Final = 0.5


class ChannelFollower:
    """Tails one channel's WAL and applies the records."""

    def __init__(
        self,
        runtime: Runtime,
        channel: Channel,
        follower: Follower,
        lost: Callable[[], None],
        read_index: Callable[[], Awaitable[Position]] | None = None,
    ) -> None:
        self._runtime = runtime
        self._channel = channel
        self._follower = follower
        self._lost = lost
        self._read_index = read_index
        self._job: Job | None = None
        self._moved = asyncio.Event()
        """Set and replaced whenever records are applied, and on stop."""
        self._is_stopped = False

    def start(self) -> None:
        """Start tailing the WAL."""
        self._channel.follow()
        self._job = self._runtime.tasks.spawn(self._read(), name=f"follow {self._channel.pchannel}")

    async def _read(self) -> None:
        def is_retryable(error: ElanusError) -> bool:
            return is_transient(error) and not isinstance(error, TruncatedError)

        clock, pauses = self._runtime.clock, Backoff.fixed(AGAIN_S)
        while True:
            try:
                entries = await retry(clock, self._follower.next, pauses, on=ElanusError, only_if=is_retryable)
            except TruncatedError:
                self._lost()
                return
            for position, data in entries:
                record = self._decode(data)
                await self._stage(record, data.nbytes)
                self._channel.apply(record, position, data.nbytes)
            self._notify_waiters()

    def _decode(self, data: memoryview) -> Record:
        """Decode a record, but not the rows of a shard that is not followed. `_stage` does not suspend for those."""
        if self._channel.missed is not None and (head := peek_record(data)).vchannel not in self._channel.shards:
            return head
        return decode_record(data)

    async def _stage(self, record: Record, size_bytes: int) -> None:
        """Copy a large insert on a thread, so that applying it does not block the event loop."""
        if APPEND_BYTE_US * size_bytes <= INLINE_US_MAX or not isinstance(record, WriteRecord) or record.batch is None:
            return
        shard = self._channel.shards.get(record.vchannel)
        if shard is not None:
            # If the thread pool is full, the rows are copied when they are applied.
            with suppress(OverloadedError):
                await self._runtime.compute.run(shard.active.stage, record.batch)

    async def prove(self) -> None:
        """Wait until everything is applied that was acknowledged before this call. Raises UnavailableError."""
        if self._read_index is None:
            await self.prove_from_wal()
        else:
            await self.reach(await self._read_index())

    async def prove_from_wal(self) -> None:
        """Wait until everything is applied up to an end of the WAL that was observed after this call began."""
        try:
            end_s = self._runtime.clock.monotonic_s() + CATCH_UP_S_MAX
            while not await self._follower.at_end():
                self._check_following()
                if self._runtime.clock.monotonic_s() > end_s:
                    raise UnavailableError(f"{self._channel.pchannel}: this follower lags behind")
                await self._runtime.clock.sleep(POLL_S)
        except TruncatedError as error:
            self._lost()  # A reader that waits beyond the end of a recreated topic would never notice.
            raise UnavailableError(error.message) from error
        await self.reach(self._follower.position)

    async def reach(self, position: Position) -> None:
        """Wait until everything through `position` is applied."""
        if self._channel.applied >= position:
            return
        try:
            await self._runtime.tasks.timeout(CATCH_UP_S_MAX, self._reached(position))
        except TimeoutError:
            raise UnavailableError(f"{self._channel.pchannel}: this follower lags behind") from None

    async def _reached(self, position: Position) -> None:
        while self._channel.applied < position:
            self._check_following()
            await self._moved.wait()

    def _check_following(self) -> None:
        if self._is_stopped:
            raise UnavailableError(f"{self._channel.pchannel} is no longer followed here")

    def _notify_waiters(self) -> None:
        moved, self._moved = self._moved, asyncio.Event()
        moved.set()

    async def stop(self) -> None:
        """Stop applying records."""
        self._is_stopped = True
        self._notify_waiters()
        if self._job is not None:
            self._job.cancel()
            await self._job.wait()
        await self._follower.close()
