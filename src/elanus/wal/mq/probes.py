"""Tests whether this process can use the broker.

While all is well, a probe only reads, which may not touch the port or the rights that the WAL needs. So a channel is
*doubted* after a failed open or append, and probes append a MARK to it until that succeeds. Readers skip a MARK.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from elanus.base.errors import OutcomeUnknownError, StorageError
from elanus.base.runtime.tasks import gather_all
from elanus.model.channel import pchannel_name
from elanus.wal.mq.client import Broker, Topic, UnsafeTopicError, WatchableTopic
from elanus.wal.mq.fencing import Kind
from elanus.wal.mq.reader import append_control_message


class BrokerProbes:
    """The doubted channels of one process."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._topics: dict[str, Topic] = {}
        self._doubted: set[str] = set()

    @contextmanager
    def watch(self, pchannel: str) -> Iterator[None]:
        """Doubt the channel if the block fails in a way that the broker could explain, or its caller stops waiting."""
        try:
            yield
        except StorageError, OutcomeUnknownError, asyncio.CancelledError:
            self._doubted.add(pchannel)
            raise

    async def read(self) -> None:
        """Make a request that only reads. Raises StorageError."""
        with suppress(UnsafeTopicError):  # A topic's settings say nothing about this process, nor does its deletion.
            topic = await self._find_topic(pchannel_name(0))
            if isinstance(topic, WatchableTopic):
                await topic.bounds()
            else:
                await topic.beginning()

    async def append(self, pchannels: Iterable[str]) -> None:
        """Doubt these channels too, and append to all that are doubted. Raises StorageError."""
        self._doubted.update(pchannels)
        await gather_all([self._append_mark(pchannel) for pchannel in sorted(self._doubted)])

    async def _append_mark(self, pchannel: str) -> None:
        with suppress(UnsafeTopicError):
            topic = await self._find_topic(pchannel)
            if isinstance(topic, WatchableTopic) and await topic.bounds() is None:
                self._topics.pop(pchannel, None)  # Evicting an owner for this would drop the rows that only it has.
                topic = await self._find_topic(pchannel)
            await append_control_message(topic, Kind.MARK)
        self._doubted.discard(pchannel)

    async def _find_topic(self, pchannel: str) -> Topic:
        if pchannel not in self._topics:
            self._topics[pchannel] = await self._broker.topic(pchannel)
        return self._topics[pchannel]
