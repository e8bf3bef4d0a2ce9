"""Decides which server owns a store in a bucket, without a metadata store, a lease or a clock.

A server claims the next term with put-if-absent. Claims are consecutive and never deleted, so a term is the newest
exactly while the next claim is absent, which one request shows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from elanus.app.server.cluster_id import ForeignStoreError
from elanus.base.errors import CorruptedError, ReplacedError, StorageError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.backup_manifest import BACKUPS_PREFIX
from elanus.meta.records import NewerFormatError
from elanus.objects import paths
from elanus.objects.store import ObjectExistsError, ObjectStore

CLAIM_ATTEMPTS_MAX: Final = 8
UNCONFIRMED_S_MAX: Final = 10.0
"""A server is not ready once it has tried for this long to confirm its claim."""
FORMAT_VERSION: Final = 1
"""Of the metadata's journal and checkpoints. A claim states it, so that a release that cannot read them takes nothing
over."""


class _ClaimRecord(msgspec.Struct, frozen=True):
    """`token` is random, because a put of the same bytes would succeed for two servers."""

    format: int
    token: str


class TermClaim:
    """This process's term. `on_replaced` is called once, when a newer claim is first noticed."""

    def __init__(
        self,
        bucket: ObjectStore,
        term: int,
        on_replaced: Callable[[ReplacedError], None],
        now_s: Callable[[], float] = float,
    ) -> None:
        self._now_s = now_s
        self._in_doubt_from_s = now_s() + UNCONFIRMED_S_MAX
        self.term = term
        self.replacement: ReplacedError | None = None
        self._bucket = bucket
        self._on_replaced = on_replaced

    async def confirm(self) -> None:
        """Prove that no other server had claimed the store before this call. Raises UnavailableError otherwise."""
        if self.replacement is None:
            try:
                if await self._bucket.stat(paths.server_claim(self.term + 1)) is None:
                    self._in_doubt_from_s = self._now_s() + UNCONFIRMED_S_MAX
                    return
            except StorageError as error:
                self._in_doubt_from_s = self._now_s()
                raise UnavailableError(f"cannot confirm that this server owns the store: {error.message}") from error
            self.mark_replaced()
        raise UnavailableError("another server has taken this store over; send the request there")

    @property
    def is_in_doubt(self) -> bool:
        """Whether the last confirmation failed, or none has succeeded for a while."""
        return self._now_s() >= self._in_doubt_from_s

    def mark_replaced(self) -> None:
        """Record that a newer claim exists."""
        if self.replacement is None:
            self.replacement = ReplacedError("another process has taken this store over; a restart would take it back")
            self._on_replaced(self.replacement)


async def claim_term(runtime: Runtime, bucket: ObjectStore, on_replaced: Callable[[ReplacedError], None]) -> TermClaim:
    """Claim the next term. Raises UnavailableError if other servers keep winning the race for it."""
    record = _ClaimRecord(FORMAT_VERSION, runtime.random.token())
    for _ in range(CLAIM_ATTEMPTS_MAX):
        term = await find_newest_term(bucket) + 1
        with suppress(ObjectExistsError):  # The winner may be the late put of a process that has died.
            await bucket.put(paths.server_claim(term), msgspec.json.encode(record))
            return TermClaim(bucket, term, on_replaced, runtime.clock.monotonic_s)
    raise UnavailableError("other servers keep starting on this store: run only one")


async def find_newest_term(bucket: ObjectStore) -> int:
    """Return the newest claimed term, or 0 for an unused prefix. Raises ForeignStoreError or NewerFormatError."""
    claims = await bucket.list(paths.SERVER_CLAIMS_PREFIX)
    if not claims:
        if not await _is_used(bucket):
            return 0
        claims = await bucket.list(paths.SERVER_CLAIMS_PREFIX)  # A server may have created the store meanwhile.
    if not claims:
        raise ForeignStoreError(
            "this prefix holds a cluster's object store, a backup or a copy of a data directory, and not the store of "
            "a standalone server: choose another prefix, or use a cluster's commands with --meta"
        )
    try:
        record = msgspec.json.decode(await bucket.get(claims[-1]), type=_ClaimRecord)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptedError(f"{claims[-1]}: {error}") from error
    if record.format > FORMAT_VERSION:
        raise NewerFormatError(f"a newer release of Elanus has served this store (format {record.format}): run that")
    return paths.parse_server_claim(claims[-1])


async def _is_used(bucket: ObjectStore) -> bool:
    """Return whether the prefix holds anything that Elanus wrote. Other files, such as those to import, may stay."""
    if any(await asyncio.gather(bucket.stat(paths.CLUSTER), bucket.stat(paths.TRANSFER))):
        return True
    return any(await asyncio.gather(*map(bucket.list, (paths.LOG_PREFIX, paths.COLLECTIONS_PREFIX, BACKUPS_PREFIX))))
