"""A channel that a streaming node owns or follows, with the objects that serve it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Job
from elanus.meta.catalog import StoredRecord, owns
from elanus.meta.records import Pchannel
from elanus.meta.store import Compare
from elanus.model.channel import ORIGIN, pchannel_of
from elanus.model.errors import ChannelNotAvailableError
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.delegator import Delegator
from elanus.nodes.streaming.follower import ChannelFollower
from elanus.nodes.streaming.shard import Shard
from elanus.nodes.streaming.term_check import TermCheck

_GROWING_BYTES: Final[Callable[[OpenChannel], int]] = attrgetter("channel.usage.total_bytes")


class OpenChannel:
    """One pchannel on this node."""

    def __init__(self, channel: Channel, delegator: Delegator, term_check: TermCheck) -> None:
        self.channel = channel
        self.delegator = delegator
        self.term_check = term_check
        self.owner: StoredRecord[Pchannel] | None = None
        self.own_through = 0
        """This node was assigned every term from the channel's to this one."""
        self.following: ChannelFollower | None = None
        self.truncating = asyncio.Lock()
        """Serializes WAL truncation, which every shard of the channel requests after its flush."""
        self.truncated_before = ORIGIN
        """The position of this node's last complete truncation."""
        self.recorded_term = 0
        """The last term in which this node wrote a truncation record for a WAL on a broker."""
        self.suspected_loss = ""
        """Why the broker seemed to lack records, until an open has settled that (`wal_loss`)."""
        self.confirmed_loss = ""
        """What an open found missing, until the WAL is restarted."""
        self.earlier_terms = 0
        """That of the last open's `OpenReport`."""
        self.rolling = asyncio.Lock()
        self.roll_timer: Job | None = None
        self.backup_timestamp = 0
        """That of the last backup point, for the shards that were dormant then (`Flusher.keep_moment`)."""

    def continues(self, term: int) -> bool:
        """Return whether no other node can have owned the channel between the term in memory and `term`."""
        return self.channel.term == 0 or term <= self.own_through + 1

    @property
    def guard(self) -> Compare:
        """The precondition of every commit by this owner. Raises UnavailableError if the channel was never owned."""
        if self.owner is None:
            raise UnavailableError(f"{self.channel.pchannel} is not open")
        return owns(self.owner)


class OpenChannels(dict[str, OpenChannel]):
    """The channels of one node, by pchannel."""

    def of_shard(self, vchannel: str) -> OpenChannel:
        """Return the channel that carries a shard. Raises ChannelNotAvailableError if it is not on this node."""
        found = self.get(pchannel_of(vchannel))
        if found is None:
            raise ChannelNotAvailableError(vchannel)
        return found

    def find_shard(self, vchannel: str) -> Shard | None:
        """Return the shard if it is in memory."""
        owned = self.get(pchannel_of(vchannel))
        return None if owned is None else owned.channel.shards.get(vchannel)

    def growing_bytes(self) -> int:
        """Return the memory of all growing data, followed channels included."""
        return sum(map(_GROWING_BYTES, self.values()))

    def owned_bytes(self) -> tuple[int, int]:
        """Return the memory of the growing data that this node flushes: the active part and the frozen part."""
        total_bytes = frozen_bytes = 0
        for one in self.values():
            if one.following is None:
                total_bytes += one.channel.usage.total_bytes
                frozen_bytes += one.channel.usage.frozen_bytes
        return total_bytes - frozen_bytes, frozen_bytes
