"""Following a channel: a node reads the log and applies it, without being the owner who may append to it.

A follower serves reads, and can soon take over as the owner, since it has little left to replay. It is at most a moment
behind the owner. For a Strong read it makes sure of being complete without asking the owner: after the read arrived,
the log must have ended where the follower has read to (`wal.log.Follower.at_end`). If the log is truncated beyond that
place, the follower has missed records: it drops the shards, and the coordinator tells it to begin anew.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from elanus.base.errors import PASSING, ElanusError, OverloadedError, UnavailableError
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.model.channel import Position
from elanus.model.wal_records import Record, WriteRecord
from elanus.nodes.streaming.channel import Channel
from elanus.segment.growing import TAKEN_BYTE_US
from elanus.wal.log import Follower, TruncatedError
from elanus.wal.records import decode_record

POLL_S: Final = 0.01
CATCH_UP_S_MAX: Final = 10.0
AGAIN_S: Final = 0.5


class Following:
    """See the module's head."""

    def __init__(self, runtime: Runtime, channel: Channel, follower: Follower, lost: Callable[[], None]) -> None:
        self._runtime = runtime
        self._channel = channel
        self._follower = follower
        self._lost = lost
        self._job: Job | None = None
        self._moved = asyncio.Event()
        """Set, and replaced, whenever records were applied, and in the end."""
        self._is_stopped = False

    def start(self) -> None:
        """Read and apply from now on."""
        self._channel.follow()
        self._job = self._runtime.tasks.spawn(self._read(), name=f"follow {self._channel.pchannel}")

    async def _read(self) -> None:
        while True:
            try:
                found = await self._follower.next()
            except TruncatedError:
                self._lost()
                return
            except ElanusError as error:
                if error.action not in PASSING:
                    raise
                await self._runtime.clock.sleep(AGAIN_S)
                continue
            for position, data in found:
                record = decode_record(data)
                await self._stage(record, data.nbytes)
                self._channel.apply(record, position)
            self._tell()

    async def _stage(self, record: Record, size_bytes: int) -> None:
        """Have a large insert copied off the event loop, before it is applied there."""
        if TAKEN_BYTE_US * size_bytes <= INLINE_US_MAX or not isinstance(record, WriteRecord) or record.batch is None:
            return
        shard = self._channel.shards.get(record.vchannel)
        if shard is not None:
            # Without room on a thread it is copied when it is applied.
            with suppress(OverloadedError):
                await self._runtime.compute.run(shard.active.stage, record.batch)

    async def prove(self) -> None:
        """Return once the log was seen, after this call began, to end where it has been applied."""
        try:
            end_s = self._runtime.clock.monotonic_s() + CATCH_UP_S_MAX
            while not await self._follower.at_end():
                if self._runtime.clock.monotonic_s() > end_s:
                    raise UnavailableError(f"{self._channel.pchannel}: this follower lags behind")
                await self._runtime.clock.sleep(POLL_S)
        except TruncatedError as error:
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
            if self._is_stopped:
                raise UnavailableError(f"{self._channel.pchannel} is no longer followed here")
            await self._moved.wait()

    def _tell(self) -> None:
        moved, self._moved = self._moved, asyncio.Event()
        moved.set()

    async def stop(self) -> None:
        """Apply nothing more."""
        self._is_stopped = True
        self._tell()
        if self._job is not None:
            self._job.cancel()
            await self._job.wait()
        await self._follower.close()
