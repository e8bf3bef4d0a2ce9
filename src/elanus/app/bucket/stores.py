"""Takes over the store in a bucket. The server, the commands that change a store and the simulator all start here."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from elanus.app.bucket.claim import TermClaim, claim_term
from elanus.app.bucket.journal import BucketMetaStore, open_metadata
from elanus.base.errors import ElanusError, ReplacedError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.base.telemetry.events import QUIET, Events
from elanus.model.segment import FileRef
from elanus.objects.store import (
    CopyingStore,
    FileVersion,
    ObjectStore,
    ReadChunks,
    list_versions,
    put_stream,
    read_version,
)
from elanus.wal.object_store.log import ObjectLog

CLAIM_CHECK_S: Final = 1.0
"""How soon an idle server notices its successor. No guarantee depends on it."""


class FencedObjects:
    """An `ObjectStore` that deletes only under the newest term.

    A caller takes a file for garbage by this server's metadata. If the term is still the newest after that, the
    metadata was current and the file is not a successor's, so the deletion is safe however late it arrives.
    """

    def __init__(self, bucket: ObjectStore, claim: TermClaim) -> None:
        self._bucket = bucket
        self._claim = claim
        self.put = bucket.put
        self.get = bucket.get
        self.get_range = bucket.get_range
        self.list = bucket.list
        self.stat = bucket.stat
        self.map = bucket.map
        self.local_path = bucket.local_path

    async def put_stream(self, key: str, size_bytes: int, read_chunks: ReadChunks) -> None:
        await put_stream(self._bucket, key, size_bytes, read_chunks)

    async def delete(self, key: str) -> None:
        await self._claim.confirm()
        await self._bucket.delete(key)

    async def read_version(self, key: str) -> FileVersion | None:
        return await read_version(self._bucket, key)

    async def list_versions(self, directory: str, count_max: int) -> dict[str, FileVersion]:
        return await list_versions(self._bucket, directory, count_max)

    async def try_copy(self, file: FileRef, key: str) -> bool:
        return isinstance(self._bucket, CopyingStore) and await self._bucket.try_copy(file, key)


@dataclass(frozen=True)
class BucketStores:
    """The three stores of the process that holds `claim`."""

    claim: TermClaim
    meta: BucketMetaStore
    objects: FencedObjects
    log: ObjectLog


async def take_over(
    runtime: Runtime,
    bucket: ObjectStore,
    on_replaced: Callable[[ReplacedError], None] = lambda _: None,
    events: Events = QUIET,
) -> BucketStores:
    """Become the store's owner, creating it in an unused prefix. `on_replaced` reports a later takeover.

    Raises ForeignStoreError, before anything is written, if the prefix has another use.
    """
    claim = await claim_term(runtime, bucket, on_replaced)
    try:
        meta = await open_metadata(runtime, bucket, claim, events)
    except ElanusError:
        await raise_if_replaced(claim)
        raise
    schedule = LoopSchedule(every_s=CLAIM_CHECK_S, retry_s_max=CLAIM_CHECK_S)
    Loop(runtime, "ownership of the bucket", claim.confirm, schedule, events).start()
    log = ObjectLog(runtime, bucket, merges_slots=True, events=events)
    return BucketStores(claim, meta, FencedObjects(bucket, claim), log)


async def raise_if_replaced(claim: TermClaim) -> None:
    """Raise ReplacedError if there is a successor. Call it on any fatal error, of which that may be the cause."""
    with suppress(UnavailableError):
        await claim.confirm()
    if claim.replacement is not None:
        raise claim.replacement.copy()
