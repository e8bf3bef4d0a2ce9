"""Serves the prepared reads (`protocols.prepared_reads`) of proxies in other processes.

They are bound like those of a proxy in this process (`bound_reads`), and cached in the shard until its next change. The
bound plan of a sealed segment is on its query node, which gets a prepared read in turn. Consistency is checked on each
call.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from elanus.base.errors import ReplyLostError, UnavailableError
from elanus.base.runtime.tasks import gather_all
from elanus.model.channel import pchannel_of
from elanus.model.errors import DeletesBehindError, SegmentNotFoundError
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.cluster.replica_choice import ReplicaChooser
from elanus.nodes.protocols.contracts import Query
from elanus.nodes.protocols.prepared_reads import (
    DECLINED,
    PlanCache,
    PlanRegistry,
    PreparedPlan,
    ShardCall,
    decode_argument,
    decode_shard_call,
    encode_message,
    merge_replies,
    with_arguments,
)
from elanus.nodes.streaming.bound_reads import BoundShard, bind_shard, locate
from elanus.nodes.streaming.delegator import RemotePart, count_prepared
from elanus.nodes.streaming.open_channel import OpenChannel, OpenChannels
from elanus.nodes.streaming.shard import Shard, View
from elanus.search.execute import SegmentExecutor
from elanus.search.plan.bound import Location

_STRONG: Final = ConsistencyLevel.STRONG
_COST_US: Final = attrgetter("cost_us")
_SEARCHED_ROW_COUNT: Final = attrgetter("searched_row_count")
_TIMESTAMP: Final = attrgetter("timestamp")
_UNREACHABLE: Final = (UnavailableError, ReplyLostError, SegmentNotFoundError, DeletesBehindError)


class _Remote(msgspec.Struct, frozen=True):
    """Sealed segments that are on the same query nodes, and the plan and timestamp at which they are read."""

    part: RemotePart
    plan: PreparedPlan
    timestamp: int


class _PreparedShard(msgspec.Struct, frozen=True):
    """The bound plans of a shard's growing segments, and what its query nodes are sent."""

    local: BoundShard
    remote: list[_Remote]
    view: View


class PreparedShardReader:
    """Implements `ShardReading.read_prepared` for one streaming node."""

    def __init__(
        self, channels: OpenChannels, execution: SegmentExecutor, nodes: Mapping[int, Query], replicas: ReplicaChooser
    ) -> None:
        self._channels = channels
        self._execution = execution
        self._nodes = nodes
        self._replicas = replicas
        self._registry = PlanRegistry(ShardRead)
        self._plans = PlanCache()

    async def read(self, data: bytes) -> bytes:
        """Return the merged rows of the call's shards, or `DECLINED`. Raises what `Delegator.wait` does."""
        call = decode_shard_call(data)
        if call.plan:
            self._registry.register(call.plan)
        if (read := self._registry.find(call.plan_id)) is None:
            return DECLINED
        shards, level, timestamp = self._find_shards(call), call.level, call.guarantee_timestamp
        behind = [(owned, shard) for owned, shard in shards if owned.delegator.is_behind(shard, level, timestamp)]
        if behind:
            await _wait(behind, call)
            if self._find_shards(call) != shards:
                return DECLINED
        bound = []
        for owned, shard in shards:
            if (prepared := self._find_plan(owned, shard, read, call)) is None:
                return DECLINED
            if level is _STRONG:
                owned.channel.check_confirmed()
            bound.append(prepared)
        return await self._run(bound, read, call) if bound else DECLINED

    async def _run(self, shards: Sequence[_PreparedShard], read: ShardRead, call: ShardCall) -> bytes:
        """Search the growing rows, call the query nodes, and merge."""
        local = [shard.local for shard in shards]
        remote = [one for shard in shards for one in shard.remote]
        found: list[Location] | None = []
        if cost_us := sum(map(_COST_US, local)):
            argument = decode_argument(call.argument)
            found = locate(local, argument) if cost_us * len(argument) <= self._execution.inline_us_max else None
        if found is None:
            return DECLINED
        for shard in shards:
            shard.view.pins[0] += 1
        try:
            if len(remote) == 1 and len(node_ids := remote[0].part.node_ids) == 1:
                replies = [await self._call_node(node_ids[0], remote, call)]
            else:
                replies = await self._call_nodes(remote, call)
        except _UNREACHABLE:
            return DECLINED
        finally:
            for shard in shards:
                shard.view.pins[0] -= 1
        searched_row_count = sum(map(_SEARCHED_ROW_COUNT, local))
        if len(replies) == len(local) == 1 and not searched_row_count and not found:
            reply = replies[0]
        else:
            reply = merge_replies(replies, read, found, max(map(_TIMESTAMP, local)), searched_row_count)
        for bound in local if reply else ():
            count_prepared(bound.sealed_count, bound.pruned_count)
        return reply

    def _find_shards(self, call: ShardCall) -> list[tuple[OpenChannel, Shard]]:
        """Return the call's shards with their channels, or none unless all are ready to be read here."""
        shards = []
        for vchannel in call.vchannels:
            owned = self._channels.get(pchannel_of(vchannel))
            if owned is None or owned.channel.deferred or (shard := owned.channel.shards.get(vchannel)) is None:
                return []
            shards.append((owned, shard))
        return shards

    def _find_plan(self, owned: OpenChannel, shard: Shard, plan: ShardRead, call: ShardCall) -> _PreparedShard | None:
        """Return the plan bound to the shard as it is now, or None if it cannot be."""
        if plan.schema_version != shard.schema.version:
            return None
        key = call.plan_id, b"" if plan.vector is None else call.filter
        prepared: _PreparedShard | None = shard.bound_plans.peek(key)
        if prepared is not None:
            return prepared
        read = with_arguments(plan, call, vchannel=shard.vchannel)
        parts: list[RemotePart] = []
        if (inline := owned.delegator.plan_inline(shard, read, parts)) is None or shard.view is None:
            return None
        local = bind_shard(inline, read, self._execution.inline_us_max)
        if local.declined_turns:
            return None
        remote = [_Remote(one, self._plans.prepare(one.request.read, one.request), inline.timestamp) for one in parts]
        prepared = _PreparedShard(local, remote, shard.view)
        if plan.vector is not None or not inline.is_pruned:  # Otherwise, other keys would need other segments.
            shard.bound_plans.put(key, prepared, local.growing_row_count)
        return prepared

    def _call_nodes(self, remote: Sequence[_Remote], call: ShardCall) -> Awaitable[list[bytes]]:
        """Call one of the nodes of each part, or others if it is late or fails."""

        def call_node(node_id: int, positions: Sequence[int]) -> Awaitable[bytes]:
            return self._call_node(node_id, list(map(remote.__getitem__, positions)), call)

        return self._replicas.read_all([one.part.node_ids for one in remote], call_node, _UNREACHABLE)

    async def _call_node(self, node_id: int, remote: Sequence[_Remote], call: ShardCall) -> bytes:
        if (node := self._nodes.get(node_id)) is None:
            raise SegmentNotFoundError(f"node {node_id}")
        for one in remote:
            if node_id in one.part.send_deletes:
                await one.part.send_deletes.pop(node_id)()
        parts = [(one.plan.id, one.plan.register(node_id), one.timestamp) for one in remote]
        reply = await node.read_prepared(encode_message((parts, call.filter, call.argument)))
        for one in () if reply else remote:
            one.plan.registered.discard(node_id)
        return reply


async def _wait(behind: Sequence[tuple[OpenChannel, Shard]], call: ShardCall) -> None:
    """Meet the call's consistency level on these shards."""
    waits = [
        owned.delegator.wait(
            ShardRead(vchannel=shard.vchannel, level=call.level, guarantee_timestamp=call.guarantee_timestamp)
        )
        for owned, shard in behind
    ]
    await (waits[0] if len(waits) == 1 else gather_all(waits))
