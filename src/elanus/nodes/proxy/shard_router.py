"""Routes calls to shards: which node to call, when to retry, and how to report a partly failed write.

Retry rules:

1. A read is retried on a fresh view, until the retry deadline, if a shard has moved, is not ready or did not reply.
   While a shard's segments are being loaded, it is retried until the client's own deadline.
2. A write is sent afresh only after `ChannelNotAvailableError` or `UnavailableError`, which prove that it was not
   timestamped. If its outcome is unknown, it is resent only with the write id of the first attempt, so that it is
   applied once. From then on only a success resolves it: no error says anything about the first attempt.
3. A write to several shards is several records. If some were written and another was rejected, or if one's outcome is
   unknown, the client gets `OutcomeUnknownError`, which no SDK retries; it must read before writing again. Example:
   shard A accepts its half of an insert with automatic ids and shard B is full. If B's error were returned as
   retriable, the SDK would resend everything and duplicate A's half.
4. An edit is never sent afresh here, because its rows must be reread first (`writes.partial`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from elanus.base.errors import (
    Action,
    DiskFullError,
    ElanusError,
    FencedError,
    OutcomeUnknownError,
    OverloadedError,
    ReplyLostError,
    UnavailableError,
)
from elanus.base.process.memory_budget import MemoryFullError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Clock, Tasks
from elanus.base.runtime.race import hedge
from elanus.model.errors import (
    ChannelNotAvailableError,
    CollectionNotFoundError,
    CollectionNotLoadedError,
    FunctionUnavailableError,
    PartitionNotFoundError,
    PartitionNotLoadedError,
    SchemaChangedError,
    SchemaMismatchError,
    SegmentNotFoundError,
    ShardLoadingError,
    ShardNotReadyError,
    StaleCacheError,
    WriteConflictError,
    WriteIdExpiredError,
)
from elanus.model.requests import CollectionRequest
from elanus.model.row_policies import RowAction
from elanus.nodes.cluster.replica_choice import IsRemote, ReplicaChooser
from elanus.nodes.protocols.contracts import ShardRoute, ShardWrite, Streaming, WriteReply
from elanus.nodes.proxy.admission import admit_rows, keep_admission
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry, UnknownPartitionNameError
from elanus.nodes.proxy.row_security import RowSecurity
from elanus.nodes.proxy.write_ids import WriteIdSource

RETRY_DEADLINE_S: Final = 10.0
PAUSE_MIN_S: Final = 0.005
PAUSE_MAX_S: Final = 0.5
OWNER_POLL_S: Final = 0.25
"""How often a write that awaits its reply checks whether the shard has a new owner."""

NOT_STAMPED: Final = (ChannelNotAvailableError, UnavailableError)
MOVED: Final = (*NOT_STAMPED, FencedError, ReplyLostError, SegmentNotFoundError, ShardNotReadyError)
NOTHING_DONE: Final = (
    *NOT_STAMPED,
    DiskFullError,
    FunctionUnavailableError,
    MemoryFullError,
    OverloadedError,
    WriteConflictError,
)
"""Errors, besides invalid requests, that prove a write was not timestamped."""
STALE: Final = (
    CollectionNotFoundError,
    CollectionNotLoadedError,
    PartitionNotFoundError,
    PartitionNotLoadedError,
    SchemaMismatchError,
    UnknownPartitionNameError,
)
"""Errors that a stale entry can cause, retried once on a fresh one. `SchemaChangedError` is retried with backoff."""


class ShardRouter:
    """Finds the nodes that serve a shard, and retries calls to them when that is safe."""

    def __init__(
        self,
        clock: Clock,
        cache: CollectionCache,
        nodes: Mapping[int, Streaming],
        retry_timeout_s: float,
        tasks: Tasks,
        is_remote: IsRemote,
        *,
        write_ids: WriteIdSource | None,
        row_security: RowSecurity,
    ) -> None:
        self._tasks = tasks
        self._write_ids = write_ids
        """None if the streaming nodes are in this server, so that no write is sent twice."""
        self._row_security = row_security
        self._clock = clock
        self._retry_deadline_s = retry_timeout_s
        self._cache = cache
        self._nodes = nodes
        self._replicas = ReplicaChooser(clock, tasks, nodes, is_remote)

    def node(self, shard: ShardRoute) -> Streaming:
        """Return the shard's owner. Raises ChannelNotAvailableError if it has none."""
        node = self._nodes.get(shard.node_id)
        if node is None:
            raise ChannelNotAvailableError(shard.vchannel)
        return node

    async def read[T](
        self, shards: Sequence[ShardRoute], call: Callable[[Streaming, Sequence[int]], Awaitable[Sequence[T]]]
    ) -> list[T]:
        """Read each shard from its owner or a follower, and return the results in the shards' order.

        `call` gets a node and the indices of its shards, and returns a result for each. Raises ChannelNotAvailableError
        if no node serves a shard.
        """

        async def call_node(_: int, node: Streaming, indices: Sequence[int]) -> dict[int, T]:
            return dict(zip(indices, await call(node, indices), strict=True))

        results = {index: one for part in await self.call_delegators(shards, call_node) for index, one in part.items()}
        return [results[index] for index in range(len(shards))]

    async def call_delegators[T](
        self, shards: Sequence[ShardRoute], call: Callable[[int, Streaming, Sequence[int]], Awaitable[T]]
    ) -> list[T]:
        """Like `read`, but `call` gets the node's id too, and returns one result for all of its shards."""
        node_id = shards[0].node_id
        if node_id in self._nodes and all(shard.node_id == node_id and not shard.followers for shard in shards):
            return [await call(node_id, self._nodes[node_id], range(len(shards)))]

        def call_node(node_id: int, indices: Sequence[int]) -> Awaitable[T]:
            node = self._nodes.get(node_id)
            if node is None:
                raise ChannelNotAvailableError(shards[indices[0]].vchannel)
            return call(node_id, node, indices)

        return await self._replicas.read_all(list(map(self._delegators, shards)), call_node, MOVED)

    def _delegators(self, shard: ShardRoute) -> list[int]:
        node_ids = [one for one in (shard.node_id, *shard.followers) if one in self._nodes]
        if not node_ids:
            raise ChannelNotAvailableError(shard.vchannel)
        return node_ids

    async def shortages(self) -> list[str]:
        """Return the distinct reasons why nodes reject writes now."""
        return sorted(set(await asyncio.gather(*[_shortage(node) for node in self._nodes.values()])) - {""})

    def retries(self) -> Retries:
        """Return the backoff state for one call."""
        return Retries(self._clock, self._retry_deadline_s)

    async def with_entry[T](
        self,
        request: CollectionRequest,
        action: Callable[[AdmittedEntry], Awaitable[T]],
        *,
        repeats: bool = True,
        row_action: RowAction | None = None,
    ) -> T:
        """Run `action` on the request's collection.

        It is rerun once on a fresh entry if the entry seems stale, and, if `repeats` is set, retried while shards move.
        """
        entry = self._cache.peek(request)
        fresh = entry is None
        if entry is None:
            entry = await self._cache.fetch(request)
        retries: Retries | None = None
        while True:
            try:
                return await action(await admit_rows(self._row_security, entry, request, row_action))
            except SchemaChangedError:
                # The catalog gets the new schema only after all shards have it.
                retries = retries or self.retries()
                if not await retries.pause():
                    raise
                entry = await self._newest(request, entry)
            except ShardLoadingError:
                if not repeats:
                    raise
                entry, retries = await self._newest(request, entry), None
            except STALE:
                if fresh:
                    raise
                entry = await self._cache.fetch(request)
            except MOVED:
                if not repeats:
                    raise
                retries = retries or self.retries()
                if not await retries.pause():
                    raise
                entry = await self._newest(request, entry)
            fresh = True

    async def _newest(self, request: CollectionRequest, entry: CollectionEntry) -> CollectionEntry:
        """Fetch a fresh entry. If no coordinator responds, return the old one: the shard may recover in place."""
        return await self._cache.try_fetch(request) or entry

    async def write_all(
        self, request: CollectionRequest, entry: AdmittedEntry, writes: Sequence[ShardWrite]
    ) -> list[WriteReply]:
        """Send every record and return once all are durable. Failures follow the module's retry rules."""
        replies: list[WriteReply | None] = [None] * len(writes)
        pending = list(range(len(writes)))
        retries = self.retries()
        while True:
            if len(pending) == 1:
                outcomes = [await self.send(request, entry, writes[pending[0]])]
            else:
                outcomes = await asyncio.gather(*[self.send(request, entry, writes[index]) for index in pending])
            failures: list[tuple[int, ElanusError]] = []
            for index, outcome in zip(pending, outcomes, strict=True):
                if isinstance(outcome, WriteReply):
                    replies[index] = outcome
                else:
                    failures.append((index, outcome))
            if not failures:
                return [reply for reply in replies if reply is not None]
            # Once a part is written, the request cannot start over, so it confirms its entry instead.
            resent = (*NOT_STAMPED, StaleCacheError) if any(replies) else NOT_STAMPED
            needs_read = any(writes[index].is_edit for index, _ in failures)
            if needs_read or not all(isinstance(error, resent) for _, error in failures) or not await retries.pause():
                raise write_error([error for _, error in failures], len(writes))
            pending = [index for index, _ in failures]
            try:
                entry = await self.refresh(request, entry)
            except ElanusError as error:
                raise write_error([error] * len(pending), len(writes)) from None
            if any(replies):
                writes = [msgspec.structs.replace(one, confirmed_version=entry.schema.version) for one in writes]

    async def refresh(self, request: CollectionRequest, entry: AdmittedEntry) -> AdmittedEntry:
        """Fetch a fresh entry. Raises CollectionNotFoundError if the name now refers to another collection."""
        fresh = await self._newest(request, entry)
        if fresh.collection_id != entry.collection_id:
            raise CollectionNotFoundError(entry.view.description.database, entry.name)
        return keep_admission(entry, fresh)

    async def send(
        self, request: CollectionRequest, entry: AdmittedEntry, write: ShardWrite
    ) -> WriteReply | ElanusError:
        """Send one record to its shard's owner, and return the reply or the error. Resends it as rule 2 allows."""
        try:
            shard = route_of(entry, write)
            if self._write_ids is not None:
                with suppress(WriteIdExpiredError), self._write_ids.issue(shard.pchannel) as write_id:
                    return await self._send_with_id(request, entry, msgspec.structs.replace(write, write_id=write_id))
                # The first attempt was too old, so this proxy's clock is far behind. Nothing was done.
            return await self.node(shard).write(write)
        except ElanusError as error:
            return error

    async def _send_with_id(self, request: CollectionRequest, entry: AdmittedEntry, write: ShardWrite) -> WriteReply:
        try:
            return await self._call_owner(request, entry, write)
        except OutcomeUnknownError as error:
            unknown = error
        retries = self.retries()
        while await retries.pause():
            try:
                return await self._call_owner(request, entry := await self.refresh(request, entry), write)
            except (*NOT_STAMPED, OutcomeUnknownError, OverloadedError):
                continue
            except ElanusError as error:
                raise OutcomeUnknownError(f"{unknown.message}; resending failed: {error.message}") from error
        raise unknown

    async def _call_owner(self, request: CollectionRequest, entry: AdmittedEntry, write: ShardWrite) -> WriteReply:
        """Send a write. Raises ReplyLostError once the shard has another owner, since a paused one never replies."""
        shard = route_of(entry, write)

        async def watch_owner() -> WriteReply:
            while True:
                with suppress(ElanusError):  # The owner's reply decides.
                    current = self._cache.peek(request) or await self.refresh(request, entry)
                    if route_of(current, write).node_id not in (0, shard.node_id):
                        break
                await self._clock.sleep(OWNER_POLL_S)
            raise ReplyLostError(f"no reply from node {shard.node_id}, which no longer owns {shard.vchannel}")

        send = partial(self.node(shard).write, write)
        return await hedge(self._tasks, (send, watch_owner), OWNER_POLL_S, retriable=())


class Retries:
    """Exponential backoff for one call, up to a deadline."""

    def __init__(self, clock: Clock, seconds: float) -> None:
        self._clock = clock
        self._end_s = clock.monotonic_s() + seconds
        self._backoff = Backoff(None, PAUSE_MIN_S, PAUSE_MAX_S)

    async def pause(self) -> bool:
        """Wait before the next attempt. Return False immediately if it would miss the deadline."""
        pause_s = self._backoff.next_s()
        if self._clock.monotonic_s() + pause_s > self._end_s:
            return False
        await self._clock.sleep(pause_s)
        return True


async def _shortage(node: Streaming) -> str:
    """Return why the node rejects writes. An unreachable node reports nothing, since others will take its shards."""
    try:
        return await node.shortage()
    except UnavailableError, ReplyLostError:
        return ""


def route_of(entry: CollectionEntry, write: ShardWrite) -> ShardRoute:
    """Return the route of the record's shard. Raises ChannelNotAvailableError if the collection has none."""
    for shard in entry.shards:
        if shard.vchannel == write.vchannel:
            return shard
    raise ChannelNotAvailableError(write.vchannel)


def write_error(errors: Sequence[ElanusError], total: int) -> ElanusError:
    """Return the client's error when some of a write's `total` records failed.

    That is the rejection itself if nothing was written anywhere, otherwise OutcomeUnknownError.
    """
    unclear = next((error for error in errors if not _did_nothing(error)), None)
    first = unclear or errors[0]
    if total == 1 and isinstance(first, OutcomeUnknownError):
        return first
    if len(errors) == total and unclear is None:
        return first
    written = total - len(errors)
    return OutcomeUnknownError(
        f"outcome unknown: {written} of {total} parts of the write are done, another failed with: {first.message}"
    )


def _did_nothing(error: ElanusError) -> bool:
    return isinstance(error, NOTHING_DONE) or error.action in (Action.FIX_REQUEST, Action.UNSUPPORTED)
