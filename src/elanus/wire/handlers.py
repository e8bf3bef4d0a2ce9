"""Handlers for the Milvus calls that do not map to exactly one `Frontend` method."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from elanus.base.errors import ElanusError
from elanus.base.runtime.tasks import take_turns
from elanus.model.collection_pages import NO_COLLECTIONS
from elanus.model.errors import (
    CollectionNotFoundError,
    CollectionNotLoadedError,
    NoIndexError,
    PartitionNotFoundError,
)
from elanus.model.requests import (
    CollectionReply,
    CollectionRequest,
    CompactionState,
    FlushedCollection,
    FlushRequest,
    FlushStateRequest,
    IndexReply,
    IndexRequest,
    ListCollectionsRequest,
    LoadState,
    PartitionRequest,
    PartitionsRequest,
    SegmentInfo,
)
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.status import StatusReport
from elanus.model.types import CompactionStatus, LoadStatus
from elanus.nodes.protocols.contracts import Frontend, Restriction
from elanus.quotas.storage import StoredSize
from elanus.wire.status import status_of


async def has_collection(frontend: Frontend, request: CollectionRequest) -> bool:
    """Return whether a collection has this name or alias."""
    try:
        await frontend.describe_collection(request)
    except CollectionNotFoundError:
        return False
    return True


async def describe_each(frontend: Frontend, requests: Sequence[CollectionRequest]) -> tuple[CollectionReply | Any, ...]:
    """Return each collection's description, or the `Status` of its error."""
    replies: list[CollectionReply | Any] = []
    async for request in take_turns(requests):
        try:
            replies.append(await frontend.describe_collection(request))
        except ElanusError as error:
            replies.append(status_of(error))
    return tuple(replies)


async def load_state(frontend: Frontend, request: PartitionsRequest) -> LoadState:
    """Return the load state. A missing collection is a state here, not an error."""
    try:
        return await frontend.load_state(request)
    except CollectionNotFoundError:
        return LoadState(LoadStatus.NOT_EXIST, 0)


async def loading_progress(frontend: Frontend, request: PartitionsRequest) -> int:
    """Return the load percentage. Unlike `load_state`, this raises if the collection is missing or not loaded."""
    state = await frontend.load_state(request)
    if state.state is LoadStatus.NOT_EXIST:
        raise CollectionNotFoundError(request.database or DEFAULT_DATABASE, request.collection)
    if state.state is LoadStatus.NOT_LOADED:
        raise CollectionNotLoadedError(request.collection)
    return state.percentage


async def health(frontend: Frontend, request: None) -> tuple[tuple[str, ...], tuple[Restriction, ...]]:
    """Return the reasons why the server is unhealthy or, if it is healthy, its quota restrictions."""
    reasons = await frontend.unhealthy_reasons()
    return reasons, () if reasons else await frontend.restrictions()


async def metrics(frontend: Frontend, of_quotas: bool) -> tuple[StoredSize, ...] | StatusReport:
    """Return the stored sizes for quota metrics, or the status report for system info."""
    return await frontend.stored_sizes() if of_quotas else await frontend.status_report(NO_COLLECTIONS)


async def has_partition(frontend: Frontend, request: PartitionRequest) -> bool:
    """Return whether the collection, which must exist, has the partition."""
    named = request.about_same(PartitionsRequest, partitions=(request.partition,))
    try:
        return bool(await frontend.list_partitions(named))
    except PartitionNotFoundError:
        return False


async def loaded_segments(frontend: Frontend, request: CollectionRequest) -> tuple[SegmentInfo, ...]:
    """Return the segments of a collection, which must be loaded."""
    await loading_progress(frontend, request.about_same(PartitionsRequest))
    return await frontend.list_segments(request)


async def some_indexes(frontend: Frontend, request: IndexRequest) -> tuple[IndexReply, ...]:
    """Describe the matching indexes. Raises NoIndexError if there are none."""
    replies = await frontend.describe_index(request)
    if not replies:
        raise NoIndexError(request.collection)
    return replies


async def flush_all(
    frontend: Frontend, targets: Sequence[FlushRequest]
) -> tuple[tuple[str, tuple[FlushedCollection, ...]], ...]:
    """Flush the targets, or all databases if there are none."""
    return tuple(
        [(target.database, await frontend.flush(target)) for target in targets or await _every_database(frontend)]
    )


async def compaction_plans(frontend: Frontend, request: int | CollectionRequest) -> CompactionState:
    """Return the plans of one manual compaction, or of a collection's recent compactions."""
    if isinstance(request, int):
        return await frontend.compaction_state(request)
    return await frontend.compaction_tasks(request)


async def flush_all_state(
    frontend: Frontend, request: tuple[Sequence[FlushRequest], int], *, includes_handoff: bool = False
) -> tuple[tuple[str, dict[str, bool]], ...]:
    """Return, by database, whether each collection is flushed up to the timestamp."""
    targets, timestamp = request
    states: list[tuple[str, dict[str, bool]]] = []
    for target in targets or await _every_database(frontend):
        names = target.collections or await _names(frontend, target.database)
        flushed: dict[str, bool] = {}
        for name in names:
            state = FlushStateRequest(
                database=target.database, collection=name, timestamp=timestamp, includes_handoff=includes_handoff
            )
            flushed[name] = await frontend.flush_state(state)
        states.append((target.database, flushed))
    return tuple(states)


async def is_flush_settled(frontend: Frontend, request: FlushStateRequest) -> bool:
    """Return whether reads use the flushed segments. Until then, a search with `ignore_growing` misses their rows."""
    return await frontend.flush_state(msgspec.structs.replace(request, includes_handoff=True))


async def is_flush_all_settled(frontend: Frontend, request: tuple[Sequence[FlushRequest], int]) -> bool:
    try:
        states = await flush_all_state(frontend, request, includes_handoff=True)
    except CollectionNotFoundError:  # It may have been dropped since it was listed. If not, the reply says so.
        return False
    return all(all(flushed.values()) for _, flushed in states)


async def is_compaction_settled(frontend: Frontend, compaction_id: int) -> bool:
    return (await frontend.compaction_state(compaction_id)).state is not CompactionStatus.EXECUTING


async def _every_database(frontend: Frontend) -> tuple[FlushRequest, ...]:
    return tuple([FlushRequest(database=reply.name) for reply in await frontend.list_databases()])


async def _names(frontend: Frontend, database: str) -> tuple[str, ...]:
    replies = await frontend.list_collections(ListCollectionsRequest(database=database))
    return tuple(reply.name for reply in replies)


async def nothing(frontend: Frontend, request: Any) -> None:
    """Do nothing: the handler of calls with a constant response."""


async def connect(frontend: Frontend, request: None) -> tuple[int, bool]:
    """Return an id for the connection, and whether the server is a cluster."""
    return await frontend.allocate_client_id(), await frontend.is_cluster()
