"""Commits of shard manifests, the only way in which sealed data changes.

A commit is an edit with preconditions, not a value: `edit(manifest)` runs on the newest manifest and returns the next
one or refuses. The new manifest is written as its own object under a fresh token. Then one meta transaction moves the
pointers of all affected shards, provided that none has moved and every guard (the owner's term, the coordinator's
election) still holds. After a lost race, the commit reads the newest manifests and reruns the edits.

A transaction's outcome may be *unknown*: it has committed, never will, or is still in flight. Each attempt has a token,
and a pointer lists the tokens of the versions before it. An unknown outcome is resolved in this order:

1. Read the guards, then the pointers. Once a guard is seen to fail, an attempt in flight can no longer commit, so the
   pointers read afterwards are final. (The opposite order would miss an attempt that commits in between.)
2. If a pointer's lineage has an attempt's token at the attempt's version, it committed, whatever came after it.
3. If a pointer has moved without it, it never will: its compare names the older revision.
4. If nothing has moved, retry under a new token. The first attempt may still win; then the second one fails, and step 2
   finds the first.

Edits must therefore be pure, and must refuse when their inputs are gone: running an edit twice must not apply it twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

import msgspec

from elanus.base.errors import (
    CorruptedError,
    ElanusError,
    FencedError,
    OutcomeUnknownError,
    StorageError,
    UnavailableError,
    check,
)
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.catalog import ConflictError, StoredRecord, combine, fetch, replace
from elanus.meta.records import ShardPointer, decode, encode, shard_key
from elanus.meta.store import Compare, MetaStore, Transaction, unchanged
from elanus.model.segment import FileRef, Manifest, SegmentEntry, StagedOutputs
from elanus.objects import paths
from elanus.objects.checksums import read_verified, write_file
from elanus.objects.paths import FencingToken
from elanus.objects.store import ObjectNotFoundError, ObjectStore

COMMIT_ATTEMPTS_MAX: Final = 32
LINEAGE_MAX: Final = 64
RECENT_HEADS_MAX: Final = 1024
"""Manifests that are cached beyond one for each watched shard, whose manifest the coordinator holds anyway."""


class EditRefusal(msgspec.Struct, frozen=True):
    """The result of an edit whose preconditions fail on the newest manifest. Nothing was committed."""

    reason: str


Edit = Callable[[Manifest], Manifest | EditRefusal]
"""A pure function that returns the next manifest, or its argument itself if there is nothing to do.

`Manifests.write` sets `version` and `token`.
"""


class ShardEdit(msgspec.Struct, frozen=True):
    """An edit of one shard."""

    vchannel: str
    edit: Edit


@dataclass(frozen=True)
class Head:
    """A shard's committed manifest and the pointer to it."""

    pointer: StoredRecord[ShardPointer]
    manifest: Manifest


class CommitResult(msgspec.Struct, frozen=True):
    """The manifests and pointers of the edited shards after a commit, in the order of the edits."""

    manifests: tuple[Manifest, ...]
    pointers: tuple[ShardPointer, ...]


class _Attempt(msgspec.Struct, frozen=True):
    """A transaction that was sent: its result if it commits, and the manifests written for it."""

    result: CommitResult
    written: tuple[Manifest, ...]


@dataclass
class _Attempts:
    """The attempts of one commit, and whether any has an unknown outcome."""

    tried: list[_Attempt] = field(default_factory=list)
    unknown: bool = False

    def landed(self, heads: Sequence[Head | None]) -> CommitResult | None:
        """Return the result of the attempt that committed, if any.

        Raises OutcomeUnknownError if the pointers' lineage does not reach back far enough to tell.
        """
        pointers = {head.manifest.vchannel: head.pointer.record for head in heads if head is not None}
        for attempt in self.tried:
            # The transaction is atomic, so checking one shard is enough.
            manifest = attempt.written[0]
            if self._contains(pointers.get(manifest.vchannel), manifest):
                return attempt.result
        return None

    def _contains(self, pointer: ShardPointer | None, manifest: Manifest) -> bool:
        if pointer is None:
            if self.unknown:
                raise OutcomeUnknownError(
                    f"{manifest.vchannel}: the shard was dropped, so the outcome of the commit is unknown"
                )
            return False
        tokens = (*pointer.lineage, pointer.token)
        back = pointer.version - manifest.version
        if back >= len(tokens) and self.unknown:
            raise OutcomeUnknownError(
                f"{manifest.vchannel}: version {manifest.version} is too old to tell whether it was committed"
            )
        return 0 <= back < len(tokens) and tokens[-1 - back] == manifest.token


class RecentHeads:
    """Cache of each shard's last read pointer and manifest. A manifest is reread only if its pointer has moved.

    The coordinator also watches the pointers and reports each change to `moved`, so `newest` needs no store access. Its
    result may be stale, so it suits only loops that rerun after every change.
    """

    def __init__(self) -> None:
        self._heads: dict[str, Head] = {}
        self._moved: dict[str, int] = {}

    def manifest(self, pointer: StoredRecord[ShardPointer]) -> Manifest | None:
        """Return the pointer's manifest if it is cached."""
        known = self._heads.get(pointer.record.vchannel)
        return known.manifest if known is not None and known.pointer.mod_revision == pointer.mod_revision else None

    def newest(self, vchannel: str) -> Head | None:
        """Return the cached head, if the watch has seen the shard's pointer and no newer revision of it."""
        known = self._heads.get(vchannel)
        moved = self._moved.get(vchannel)
        return known if known is not None and moved is not None and moved <= known.pointer.mod_revision else None

    def keep(self, head: Head) -> None:
        """Cache a head, unless a newer one of the shard is cached."""
        known = self._heads.pop(head.manifest.vchannel, None)
        if known is not None and known.pointer.mod_revision > head.pointer.mod_revision:
            head = known
        self._heads[head.manifest.vchannel] = head
        if len(self._heads) > RECENT_HEADS_MAX + len(self._moved):
            del self._heads[next(iter(self._heads))]

    def moved(self, vchannel: str, mod_revision: int) -> None:
        """Record that the watch saw the pointer at this revision."""
        self._moved[vchannel] = mod_revision

    def gone(self, vchannel: str) -> None:
        """Record that the watch saw the pointer deleted."""
        self._moved.pop(vchannel, None)
        self._heads.pop(vchannel, None)


@dataclass(frozen=True)
class Manifests:
    """Reads and commits shard manifests.

    The names of written manifests embed `fencing_token`. `recent` is shared by all readers of the same store.
    """

    runtime: Runtime
    meta: MetaStore
    objects: ObjectStore
    fencing_token: FencingToken | None = None
    recent: RecentHeads = field(default_factory=RecentHeads)

    async def read(self, vchannel: str) -> Head | None:
        """Return the newest committed manifest, or None if there is no such shard. Linearizable.

        Raises CorruptedError or ObjectNotFoundError if the manifest is damaged or missing.
        """
        seen = 0
        while True:
            pointer = await fetch(self.meta, ShardPointer, shard_key(vchannel))
            if pointer is None:
                return None
            try:
                return Head(pointer, await self.named(pointer))
            except ObjectNotFoundError:
                # Garbage collection may have removed it after a newer commit. An unmoved pointer must not dangle.
                if pointer.mod_revision == seen:
                    raise
                seen = pointer.mod_revision

    async def named(self, pointer: StoredRecord[ShardPointer]) -> Manifest:
        """Return the manifest that the pointer refers to. Raises CorruptedError or ObjectNotFoundError."""
        known = self.recent.manifest(pointer)
        if known is not None:
            return known
        file = pointer.record.file
        manifest = decode(Manifest, await read_verified(self.runtime, self.objects, file), file.key)
        named = (pointer.record.vchannel, pointer.record.version, pointer.record.token)
        if (manifest.vchannel, manifest.version, manifest.token) != named:
            raise CorruptedError(f"{file.key} is not the manifest {named}")
        self.recent.keep(Head(pointer, manifest))
        return manifest

    async def write(self, manifest: Manifest, before: Head | None = None) -> tuple[Manifest, ShardPointer]:
        """Write a manifest object under a fresh token. It is unreferenced until its pointer is committed.

        `before` is the preceding version, or None for a new shard's first manifest.
        """
        unique = self.runtime.random.token()
        token = unique if self.fencing_token is None else self.fencing_token.token(unique)
        version = 0 if before is None else before.manifest.version + 1
        manifest = msgspec.structs.replace(manifest, version=version, token=token)
        key = paths.manifest(manifest.collection_id, manifest.vchannel, version, token)
        file = await write_file(self.runtime, self.objects, key, encode(manifest))
        pointer = ShardPointer(
            vchannel=manifest.vchannel,
            collection_id=manifest.collection_id,
            version=version,
            token=token,
            file=file,
            flushed_through=manifest.flushed_through,
        )
        if before is not None:
            old = before.pointer.record
            pointer = msgspec.structs.replace(
                pointer,
                previous=old.file,
                previous_flushed_through=old.flushed_through,
                lineage=(*old.lineage, old.token)[-LINEAGE_MAX:],
            )
        return manifest, pointer

    async def commit(
        self, edits: Sequence[ShardEdit], guards: Sequence[Compare], also: Transaction | None = None
    ) -> CommitResult | EditRefusal:
        """Run the edits on the newest manifests and commit all of them, together with `also`, atomically.

        Return Refused if an edit refuses or a shard is missing or dropped. Raises FencedError if a guard fails,
        ConflictError if a compare of `also` fails, UnavailableError after too many lost races, and OutcomeUnknownError
        if the caller must reread before retrying. An attempt that loses its race deletes its manifests. Those of an
        attempt with an unknown outcome are left to garbage collection.
        """
        also = also or Transaction()
        attempts = _Attempts()
        for _ in range(COMMIT_ATTEMPTS_MAX):
            try:
                done = await self._attempt(edits, guards, also, attempts)
            except FencedError, ConflictError, OutcomeUnknownError:
                raise
            except ElanusError as error:
                if attempts.unknown:
                    raise OutcomeUnknownError(f"the outcome of a manifest commit is unknown: {error}") from error
                raise
            if done is not None:
                return done
        if attempts.unknown:
            raise OutcomeUnknownError("the outcome of a manifest commit could not be determined")
        raise UnavailableError(f"a manifest commit lost {COMMIT_ATTEMPTS_MAX} races")

    async def _attempt(
        self, edits: Sequence[ShardEdit], guards: Sequence[Compare], also: Transaction, attempts: _Attempts
    ) -> CommitResult | EditRefusal | None:
        """Make one commit attempt. Return None if it lost its race or its outcome is unknown."""
        broken = await self._broken(guards, also)
        heads = await asyncio.gather(*(self.read(edit.vchannel) for edit in edits))
        landed = attempts.landed(heads)
        if landed is not None:
            return landed
        if broken is not None:
            raise broken
        planned = _plan(edits, heads)
        if isinstance(planned, EditRefusal):
            return planned
        attempt = await self._write_all(planned)
        if not attempt.written and not also.operations:
            return attempt.result
        moves = combine(_move(head, new) for (head, _), new in zip(planned, attempt.result.pointers, strict=True))
        whole = Transaction(tuple(guards)) + also + moves
        if attempt.written:
            attempts.tried.append(attempt)
        try:
            done = await self.meta.transact(whole.compares, whole.operations)
        except OutcomeUnknownError:
            if not attempt.written:
                raise
            attempts.unknown = True
            return None
        if not done.succeeded:
            await self._delete(attempt.written)
            return None
        self._remember(planned, attempt.result, done.revision)
        return attempt.result

    async def _delete(self, lost: Sequence[Manifest]) -> None:
        """Delete manifests that no pointer will ever refer to. Failures are left to garbage collection.

        If the shard was dropped, nothing else deletes them: its directory may have been emptied before they were
        written.
        """
        with suppress(StorageError, UnavailableError):
            for one in lost:
                await self.objects.delete(paths.manifest(one.collection_id, one.vchannel, one.version, one.token))

    def _remember(self, planned: Sequence[tuple[Head, Manifest]], result: CommitResult, revision: int) -> None:
        for (head, _), manifest, pointer in zip(planned, result.manifests, result.pointers, strict=True):
            if manifest is not head.manifest:
                self.recent.keep(Head(StoredRecord(pointer, head.pointer.create_revision, revision), manifest))

    async def _write_all(self, planned: Sequence[tuple[Head, Manifest]]) -> _Attempt:
        """Write the manifests of the shards that change."""
        written = await asyncio.gather(*(self.write(new, head) for head, new in planned if new is not head.manifest))
        by_shard = {manifest.vchannel: (manifest, pointer) for manifest, pointer in written}
        pairs = [by_shard.get(head.manifest.vchannel, (head.manifest, head.pointer.record)) for head, _ in planned]
        result = CommitResult(tuple(manifest for manifest, _ in pairs), tuple(pointer for _, pointer in pairs))
        return _Attempt(result, tuple(manifest for manifest, _ in written))

    async def _broken(self, guards: Sequence[Compare], also: Transaction) -> ElanusError | None:
        for compare in (*guards, *also.compares):
            if not compare.holds(await self.meta.get(compare.key)):
                kind = FencedError if compare in guards else ConflictError
                return kind(f"{compare.key} has changed")
        return None


def without_index_files(files: Container[FileRef]) -> Callable[[Manifest], Manifest]:
    """Return the edit that removes these derived files from all segments, including those of running imports."""

    def intact(staged: Sequence[StagedOutputs]) -> tuple[StagedOutputs, ...]:
        return tuple(takewhile(lambda one: one.file not in files, staged))

    def retained(entries: Sequence[SegmentEntry]) -> tuple[SegmentEntry, ...]:
        return tuple(
            msgspec.structs.replace(
                entry,
                indexes=tuple(one for one in entry.indexes if one.file not in files),
                staged={field_id: intact(own) for field_id, own in entry.staged.items()},
            )
            for entry in entries
        )

    def edit(manifest: Manifest) -> Manifest:
        imports = tuple(msgspec.structs.replace(job, segments=retained(job.segments)) for job in manifest.imports)
        return msgspec.structs.replace(manifest, segments=retained(manifest.segments), imports=imports)

    return edit


def _plan(edits: Sequence[ShardEdit], heads: Sequence[Head | None]) -> list[tuple[Head, Manifest]] | EditRefusal:
    """Apply each edit to its shard's newest manifest. Return the results, or the first refusal."""
    check(len({edit.vchannel for edit in edits}) == len(edits), "a commit edits a shard twice")
    planned = []
    for edit, head in zip(edits, heads, strict=True):
        if head is None or head.pointer.record.dropped:
            return EditRefusal(f"{edit.vchannel} is dropped")
        new = edit.edit(head.manifest)
        if isinstance(new, EditRefusal):
            return new
        _check_successor(head.manifest, new)
        planned.append((head, new))
    return planned


def _check_successor(old: Manifest, new: Manifest) -> None:
    """Check the invariants that every edit must preserve."""
    shard = old.vchannel
    check((new.vchannel, new.collection_id) == (shard, old.collection_id), f"{shard}: an edit names another shard")
    check(new.flushed_through >= old.flushed_through, f"{shard}: flushed_through must not decrease")
    check(new.timestamp_max >= old.timestamp_max, f"{shard}: timestamp_max must not decrease")
    check(new.term >= old.term, f"{shard}: term must not decrease")
    ids = [entry.segment_id for entry in new.segments]
    check(len(set(ids)) == len(ids), f"{shard}: a segment is named twice")


def _move(head: Head, pointer: ShardPointer) -> Transaction:
    """Build a transaction that checks that the shard's pointer is unchanged, and moves it if needed."""
    if pointer is head.pointer.record:
        return Transaction((unchanged(pointer.key, head.pointer.mod_revision),))
    return replace(head.pointer, pointer)
