"""The REST route that lists the snapshots of collections, and the times as of which they can be restored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from elanus.model.history import HistoryRange, HistoryReply, exact_snapshot_name, format_time
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import SnapshotReply
from elanus.wire.rest import bodies as b
from elanus.wire.rest.caller import RestCaller
from elanus.wire.rest.route import Route
from elanus.wire.rpc_spec import internal_call, needs

_LIST: Final = internal_call(
    "ListHistory", needs("ListSnapshots", "collection"), lambda frontend, request: frontend.list_history(request)
)


class HistoryBody(b.Body, frozen=True, kw_only=True):
    """The history of the collections that have or had this name, or of the whole database."""

    collection_name: str = ""


class RestorableRange(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Any time from `earliest` to `latest` can be restored, as the snapshot `@TIME`.

    `snapshotName` is the automatic snapshot that holds these times until it `expires`. Without one, `latest` is now.
    """

    collection_name: str
    earliest: str
    latest: str
    dropped: bool
    snapshot_name: str
    description: str
    expires: str


class RestorableSnapshot(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A snapshot. `collectionName` is its collection's name now or, if that was `dropped`, when it was `created`.

    As a request's `snapshotName`, `exactName` finds only this snapshot, while the plain name finds the newest.
    """

    collection_name: str
    snapshot_name: str
    exact_name: str
    created: str
    dropped: bool
    description: str


class History(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """`historySeconds` is the property in effect for the collection or database; 0 if it is off."""

    history_seconds: int
    ranges: tuple[RestorableRange, ...]
    snapshots: tuple[RestorableSnapshot, ...]


async def list_history(caller: RestCaller, body: HistoryBody) -> History:
    request = CollectionRequest(database=caller.database_of(body), collection=body.collection_name)
    reply: HistoryReply = await caller.make(_LIST, request)
    return History(
        history_seconds=reply.history_s,
        ranges=tuple(map(_restorable, reply.ranges)),
        snapshots=tuple(map(_describe_snapshot, await caller.perform("ListSnapshots", request))),
    )


def _describe_snapshot(reply: SnapshotReply) -> RestorableSnapshot:
    return RestorableSnapshot(
        collection_name=reply.current_collection or reply.collection,
        snapshot_name=reply.name,
        exact_name=exact_snapshot_name(reply.name, reply.created_ms),
        created=format_time(reply.created_ms),
        dropped=reply.is_dropped,
        description=reply.description,
    )


def _restorable(one: HistoryRange) -> RestorableRange:
    return RestorableRange(
        collection_name=one.collection,
        earliest=format_time(one.earliest_ms),
        latest=format_time(one.latest_ms),
        dropped=one.is_dropped,
        snapshot_name=one.snapshot,
        description=one.description,
        expires=format_time(one.expires_ms) if one.expires_ms else "",
    )


HISTORY_PATHS: Final[Mapping[str, Route]] = {
    "history": Route(HistoryBody, list_history, "List the snapshots and times that can be restored.", History)
}
