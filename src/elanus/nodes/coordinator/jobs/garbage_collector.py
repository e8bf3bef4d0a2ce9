"""Garbage collection: deletes files that no manifest references or ever will. There are two kinds.

Formerly referenced files. The coordinator remembers every file in the manifests that it has seen. Once neither the
committed manifest nor its predecessor references a file, it is deleted as soon as no read can still use it. A quiet
shard would retain its predecessor forever, so after `SUPERSEDED_S` the collector commits the manifest again, unchanged.

Orphaned files, left by a writer that crashed or lost a race between writing and committing. A file's name contains the
fencing token under which it was to be committed (`paths.FencingToken`). It is garbage once that token is invalid,
because then no commit can reference it:

- a channel owner's token, once the channel has opened under a higher term, since every commit compares the term;
- the token of an earlier leader and its tasks, once this coordinator is elected, since every commit compares the
  election key;
- the token of one of this coordinator's tasks, once it has abandoned the attempt, since only it would have committed
  the file.

To find orphans, the collector first lists a shard's directory, then determines which tokens are invalid, and reads the
manifests last. Tokens never become valid again, so a file that the manifests do not reference then never will be, even
if this coordinator was replaced meanwhile. A shard's directory is listed when this coordinator takes over, when its
channel gets a new term, when a task is abandoned, and periodically, to catch very late writers.

Dropping a collection invalidates all tokens for its files: no manifest pointer remains to commit to, and ids are never
reused. The transaction that removes its last record stores a `DroppedCollection` tombstone, which identifies files
written later as garbage. A directory without a tombstone is left alone, even if the catalog does not know its
collection. Only the newest tombstones are retained. The longer a directory has stayed empty, the less often it is
listed; its tombstone keeps the times, so a restart does not begin again.

A backup point pins the files it references (`backup.file_pins`), even if their collection is dropped. During its
capture, no formerly referenced file is deleted; files classified as garbage earlier appear in no manifest that it can
include.

Age is never a reason to delete. Nothing is deleted if the meta store may be older than the files, as after restoring it
from a backup: that is, if it has no catalog, or if a file name has a higher term, leader number or version than it
knows. A term counts only once the channel has opened under it, which fails if the WAL is newer than the meta store.

A standalone server is simpler: before it opens any channel, every file comes from an earlier process. So one scan at
startup finds all garbage, including directories of unknown collections. With many collections that scan would delay the
first request by seconds, so the server then works as a cluster does.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.base.lru import LruCache
from elanus.meta.catalog import (
    ConflictError,
    StoredRecord,
    combine,
    create,
    fetch,
    fetch_all,
    remove,
    remove_all,
    replace,
    run,
    stored,
)
from elanus.meta.manifests import ShardEdit
from elanus.meta.records import (
    DROPPED,
    Collection,
    CollectionState,
    DroppedCollection,
    PrincipalTags,
    SchemaVersion,
    ShardPointer,
    collection_key,
    decode,
    principals_prefix,
    schemas_prefix,
    shard_key,
)
from elanus.meta.store import Compare, Transaction
from elanus.model.channel import pchannel_of
from elanus.model.erasure import CLEANUP_SHARE, DEADLINE_S
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.balance.shards import Shards
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.objects import paths
from elanus.objects.checksums import read_verified

ABANDONED_MAX: Final = 4096
"""Abandoned attempts to remember; the next leader deletes the files of older ones."""
DROPPED_MAX: Final = 1024
"""Tombstones to retain; late files of a collection without one are never deleted."""
TRIM_EVERY: Final = 64
"""Drops between two removals of the oldest tombstones."""
LISTINGS_MAX: Final = 48
"""The directories of dropped collections that one round lists. Their tombstones are updated in one transaction."""
RECENT_DROP_MS: Final = 3_600_000
"""Until a directory has been seen empty for this long, every pass lists it."""
SUPERSEDED_S: Final = 30.0
"""How long files stay that only the previous manifest references."""
ANY_VERSION: Final = 1 << 62


def files_of(manifest: Manifest) -> set[str]:
    """Return the keys of all objects that a manifest references."""
    return {file.key for file in manifest.files}


def tombstone_of(collection: Collection) -> DroppedCollection:
    """Return what remains of a collection's record after its drop."""
    return DroppedCollection(
        collection_id=collection.collection_id,
        database_id=collection.database_id,
        name=collection.name,
        origin_id=collection.origin_id,
        past_names=tuple(dict.fromkeys((past.database, past.name) for past in collection.past_names)),
    )


def _is_listing_due(tombstone: DroppedCollection, now_ms: int) -> bool:
    """Return whether the time for which the directory was last seen empty has doubled, or the clock was set back."""
    empty_ms, pause_ms = tombstone.listed_ms - tombstone.empty_since_ms, now_ms - tombstone.listed_ms
    return empty_ms < RECENT_DROP_MS or not 0 <= pause_ms < empty_ms


@dataclass(frozen=True, slots=True)
class FencingState:
    """The fencing state of a shard's writers.

    Holds the channel's open term, this leader's number, the manifest version, and the tokens of abandoned tasks.
    """

    term: int
    leader_term: int
    version: int
    abandoned: Container[str]

    def over(self, keys: Iterable[str]) -> set[str]:
        """Return the keys whose writers can no longer commit."""
        return {key for key in keys if self._is_over(paths.token_of(key) or "")}

    def _is_over(self, token: str) -> bool:
        fencing_token = paths.fencing_token_of(token)
        if fencing_token is None:
            return False
        return fencing_token.number < self._newest(fencing_token) or token in self.abandoned

    def _newest(self, fencing_token: paths.FencingToken) -> int:
        """Return the current number for this kind of fencing token."""
        return self.term if fencing_token.committer is paths.Committer.OWNER else self.leader_term

    def newer(self, keys: Iterable[str]) -> str | None:
        """Return a key that is newer than the meta store, which shows that the meta store is stale; else None."""
        return next((key for key in keys if self._is_newer(key)), None)

    def _is_newer(self, key: str) -> bool:
        name, fencing_token = paths.parse_manifest(key), paths.fencing_token_of(paths.token_of(key) or "")
        if name is not None and name.version > self.version + 1:
            return True
        return fencing_token is not None and fencing_token.number > self._newest(fencing_token)


class Collector:
    """Finds and deletes unreferenced files in the object store."""

    def __init__(
        self,
        context: CoordinatorContext,
        guard: Compare,
        open_term: Callable[[str], int],
        erasure_deadline_s: float = DEADLINE_S,
    ) -> None:
        """`open_term` returns the term under which a channel is open, or 0."""
        self._runtime = context.runtime
        self._meta = context.meta
        self._objects = context.objects
        self._guard = guard
        self._superseded_s_max = CLEANUP_SHARE * erasure_deadline_s
        self._manifests = context.manifests
        self._known: dict[str, set[str]] = {}
        self._seen_version: dict[str, int] = {}
        self._newest: dict[str, tuple[str, set[str]]] = {}
        """The key and the referenced files of each shard's newest seen manifest."""
        self._retiring: dict[str, int] = {}
        """The version of each shard whose previous manifest references files that the committed one does not."""
        self._removed: dict[str, list[tuple[int, set[str]]]] = {}
        """Each shard's files that a commit removed, with the version that it made."""
        self._drop_count = 0
        self._listed_ids: set[int] = set()
        """The dropped collections that the current pass has listed."""
        self._events = context.events
        self._leadership = context.fencing_token.number
        self._open_term = open_term
        self._due: set[str] = set()
        self._abandoned: LruCache[str, None] = LruCache(ABANDONED_MAX)
        self._pinned: dict[int, dict[str, set[str]]] = {}
        """Pinned keys by backup point and shard."""
        self._suspensions = 0
        self._expected: set[int] = set()
        """Ids of collections being restored, whose files arrive before their records."""
        self._manifest_keys: dict[int, str] = {}
        """The key of each backup point's manifest."""
        self._plan_keys: set[str] = set()
        """Those of the restores' plans."""

    async def start(self, catalog: Catalog) -> None:
        """List all files before any writer starts, and delete those that belong to no collection."""
        keys = await self._objects.list(paths.COLLECTIONS_PREFIX)
        described_keys = self._plan_keys.union(self._manifest_keys.values())
        for key in keys if catalog.collections else ():
            parts = key.split("/")
            if len(parts) < 3:
                if key not in described_keys:  # A power loss can undo recent deletions.
                    await self._objects.delete(key)
                continue
            if not parts[1].isdecimal():
                continue  # another program's directory
            if int(parts[1]) in catalog.collections or int(parts[1]) in self._expected:
                self._known.setdefault(parts[2], set()).add(key)
            else:
                await self._objects.delete(key)

    def schedule_scan(self, vchannels: Iterable[str]) -> None:
        """Schedule these shards' directories to be scanned for orphaned files."""
        self._due.update(vchannels)

    def abandon(self, vchannel: str, token: str) -> None:
        """Mark the files written under an abandoned task's token as garbage."""
        self._abandoned.put(token, None)
        self.schedule_scan((vchannel,))

    def note_commit(self, before: Manifest, after: Manifest) -> None:
        """Remember the files that a commit removed. Short-lived ones may be in no manifest that the collector sees."""
        if removed := files_of(before) - files_of(after):
            self._removed.setdefault(after.vchannel, []).append((after.version, removed))
            self._seen_version.pop(after.vchannel, None)

    # --- backups and restores ---------------------------------------------------------------------------------------
    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend deletion of files that a manifest references on entry or at any time within the block."""
        self._suspensions += 1
        try:
            yield
        finally:
            self._suspensions -= 1

    def keep(self, moment_id: int, described_by: str, keys: Iterable[str]) -> None:
        """Pin these files until `unpin` is called for the backup point."""
        self._manifest_keys[moment_id] = described_by
        pins = self._pinned.setdefault(moment_id, {})
        for key in keys:
            pins.setdefault(paths.shard_of(key) or "", set()).add(key)

    def unpin(self, moment_id: int) -> set[int]:
        """Unpin a backup point's files. Return the ids of their collections, which need collecting."""
        self._manifest_keys.pop(moment_id, None)
        pins = self._pinned.pop(moment_id, {})
        for vchannel in pins:
            self._seen_version.pop(vchannel, None)
        return {paths.collection_of(next(iter(keys))) for keys in pins.values()}

    def pinned_files(self, collection: Collection) -> set[str]:
        """Return the collection's files that a snapshot or a running backup references."""
        shards = (pins.get(vchannel, ()) for pins in self._pinned.values() for vchannel in collection.vchannels)
        return set[str]().union(*shards)

    def expect(self, described_by: str, collection_ids: Iterable[int]) -> None:
        """Protect the files of collections that are being restored and are not yet in the catalog."""
        self._plan_keys.add(described_by)
        self._expected.update(collection_ids)

    # --- collecting -------------------------------------------------------------------------------------------------
    async def collect(self, collection: Collection, shards: Shards) -> bool:
        """Delete one collection's garbage. Return False if some of it must wait for readers."""
        if collection.state is CollectionState.DROPPING:
            if self._suspensions:
                return False
            for vchannel in collection.vchannels:
                self._retiring.pop(vchannel, None)  # Its manifests are deleted, so none can be committed again.
            pinned = self.pinned_files(collection)
            for key in await self._objects.list(paths.collection_prefix(collection.collection_id)):
                if key not in pinned:
                    await self._objects.delete(key)
            if not pinned:
                await self._remove_collection(collection)
            return True
        settled = True
        for vchannel in collection.vchannels:
            if vchannel in self._due:
                await self._scan_for_orphans(collection.collection_id, vchannel)
            settled &= await self._collect_shard(vchannel, shards)
        return settled

    async def _scan_for_orphans(self, collection_id: int, vchannel: str) -> None:
        """Find files whose writers can no longer commit. Referenced ones are filtered out later."""
        pchannel = pchannel_of(vchannel)
        term = self._open_term(pchannel)
        if not term:
            return  # Scanned once the channel is open.
        keys = await self._objects.list(paths.shard_prefix(collection_id, vchannel))
        pointer = await fetch(self._meta, ShardPointer, shard_key(vchannel))
        if pointer is None or self._open_term(pchannel) != term:
            return
        self._due.discard(vchannel)
        stock = FencingState(term, self._leadership, pointer.record.version, self._abandoned)
        newer = stock.newer(keys)
        if newer:
            self._events.error("collector.refused", shard=vchannel, newer_than_the_meta_store=newer)
            return
        self._known.setdefault(vchannel, set()).update(stock.over(keys))
        self._seen_version.pop(vchannel, None)

    async def _collect_shard(self, vchannel: str, shards: Shards) -> bool:
        newest = self._manifests.recent.newest(vchannel)
        if newest is not None and self._seen_version.get(vchannel) == newest.pointer.record.version:
            return True
        # Deletion decisions must use a fresh read, not the cache.
        head = await self._manifests.read(vchannel)
        if head is None or self._seen_version.get(vchannel) == head.pointer.record.version:
            return True
        pointer = head.pointer.record
        await self._note_skipped_manifests(head.manifest)
        live = await self._live(head.manifest, pointer)
        live = live.union(*(pins.get(vchannel, ()) for pins in self._pinned.values()))
        known = self._known.setdefault(vchannel, set())
        removed = self._removed.pop(vchannel, [])
        known.update(*(keys for version, keys in removed if version <= pointer.version))
        if later := [(version, keys) for version, keys in removed if version > pointer.version]:
            self._removed[vchannel] = later  # `live` does not cover the manifests that named them.
        garbage = known - live
        if garbage and (shards.is_read(vchannel, pointer.version) or self._suspensions):
            known |= live
            return False
        for key in sorted(garbage):
            await self._objects.delete(key)
        self._known[vchannel] = live
        self._seen_version[vchannel] = pointer.version
        return True

    async def _note_skipped_manifests(self, manifest: Manifest) -> None:
        """Find the manifest files that were committed and superseded since the last run, which never saw them."""
        vchannel = manifest.vchannel
        seen = paths.parse_manifest(self._newest[vchannel][0]) if vchannel in self._newest else None
        if manifest.version <= (0 if seen is None else seen.version) + 2:
            return
        for key in await self._objects.list(f"{paths.shard_prefix(manifest.collection_id, vchannel)}manifests/"):
            if (name := paths.parse_manifest(key)) is not None and name.version < manifest.version:
                self._known.setdefault(vchannel, set()).add(key)

    async def _live(self, manifest: Manifest, pointer: ShardPointer) -> set[str]:
        """Return the keys of the committed manifest, its predecessor, and the files that they reference."""
        newest = files_of(manifest) | {pointer.file.key}
        before = await self._named_before(pointer)
        self._newest[pointer.vchannel] = (pointer.file.key, newest)
        if pointer.previous is not None and before - newest - {pointer.previous.key}:
            if pointer.vchannel not in self._retiring:
                self._runtime.tasks.spawn(self._retire_previous(pointer.vchannel), name="retire previous manifest")
            self._retiring[pointer.vchannel] = pointer.version
        return newest | before

    async def _retire_previous(self, vchannel: str) -> None:
        """Commit the shard's manifest again if no other commit follows it in time."""
        while (version := self._retiring.get(vchannel)) is not None:
            await self._runtime.clock.sleep(min(SUPERSEDED_S, self._superseded_s_max))
            if vchannel not in self._retiring:
                return
            try:
                await self.supersede(vchannel, version)
            except ElanusError as error:
                if error.action is Action.FENCED:
                    raise
                self._events.warning("collector.failed", shard=vchannel, error=error.message)
                continue
            if self._retiring.get(vchannel) == version:
                del self._retiring[vchannel]

    async def supersede(self, vchannel: str, version: int) -> None:
        """Commit the shard's manifest again if it still has this version, so that older files become garbage."""

        def edit(manifest: Manifest) -> Manifest:
            return msgspec.structs.replace(manifest) if manifest.version == version else manifest

        await self._manifests.commit((ShardEdit(vchannel, edit),), (self._guard,))

    async def supersede_all(self) -> None:
        """Release the files that only previous manifests reference, without waiting for `SUPERSEDED_S`."""
        for vchannel, version in list(self._retiring.items()):
            await self.supersede(vchannel, version)

    def has_collected(self, vchannel: str, version: int) -> bool:
        """Return whether the shard's garbage is deleted, as of this version of its manifest or a later one."""
        return vchannel not in self._due and self._seen_version.get(vchannel, -1) >= version

    def is_done(self, vchannel: str, version: int) -> bool:
        """Like `has_collected`, but also the previous manifest must have no files of its own."""
        return self.has_collected(vchannel, version) and vchannel not in self._retiring

    def unknown_files(self, vchannel: str, keys: Iterable[str]) -> set[str]:
        """Return those of a shard's files that are neither in use nor about to be deleted."""
        return set(keys) - self._known.get(vchannel, set())

    async def _named_before(self, pointer: ShardPointer) -> set[str]:
        """Return the keys of the previous manifest and its files, often cached from the last run."""
        if pointer.previous is None:
            return set()
        key, named = self._newest.get(pointer.vchannel, ("", set[str]()))
        if key == pointer.previous.key:
            return named
        data = await read_verified(self._runtime, self._objects, pointer.previous)
        return files_of(decode(Manifest, data, pointer.previous.key)) | {pointer.previous.key}

    async def _remove_collection(self, collection: Collection) -> None:
        """Complete a drop whose files are deleted: remove the records that were needed to find them."""
        for vchannel in collection.vchannels:
            self._known.pop(vchannel, None)
            self._seen_version.pop(vchannel, None)
            self._newest.pop(vchannel, None)
            self._removed.pop(vchannel, None)
            self._due.discard(vchannel)
            pointer = await fetch(self._meta, ShardPointer, shard_key(vchannel))
            if pointer is not None:
                await run(self._meta, remove(pointer), (self._guard,))
        versions = await self._meta.range(schemas_prefix(collection.collection_id))
        principals = await fetch_all(self._meta, PrincipalTags, principals_prefix(collection.collection_id))
        for part in remove_all([stored(SchemaVersion, item) for item in versions]) + remove_all(principals):
            await run(self._meta, part, (self._guard,))
        record = await fetch(self._meta, Collection, collection.key)
        if record is not None:
            mark = create(tombstone_of(collection))
            await run(self._meta, combine((remove(record), mark)), (self._guard,))
        if self._drop_count % TRIM_EVERY == 0:
            await self._trim_tombstones()
        self._drop_count += 1

    async def _trim_tombstones(self) -> list[StoredRecord[DroppedCollection]]:
        """Remove the oldest tombstones and return the others."""
        marks = await fetch_all(self._meta, DroppedCollection, DROPPED)
        for part in remove_all(marks[:-DROPPED_MAX]):
            await run(self._meta, part, (self._guard,))
        return marks[-DROPPED_MAX:]

    async def collect_dropped(self) -> bool:
        """Delete late files of the dropped collections that are due. Return False if the pass must be continued."""
        now_ms = self._runtime.clock.now_ms()
        marks = [mark for mark in await self._trim_tombstones() if mark.record.collection_id not in self._listed_ids]
        due = [mark for mark in reversed(marks) if _is_listing_due(mark.record, now_ms)]
        listed = {mark.record.collection_id: await self._collect_directory(mark, now_ms) for mark in due[:LISTINGS_MAX]}
        updates = [update for update in listed.values() if update is not None]
        if updates:
            with suppress(ConflictError):  # A tombstone was trimmed meanwhile, so the others are listed once more.
                await run(self._meta, combine(updates), (self._guard,))
        self._listed_ids.update(collection_id for collection_id, update in listed.items() if update is not None)
        if len(updates) < len(due):
            return False
        self._listed_ids.clear()
        return True

    async def collect_dropped_now(self, collection_id: int) -> None:
        """Delete one dropped collection's late files, whether it is due or not."""
        mark = await fetch(self._meta, DroppedCollection, DroppedCollection(collection_id=collection_id).key)
        if mark is not None:
            await self._collect_directory(mark, self._runtime.clock.now_ms())

    async def _collect_directory(self, mark: StoredRecord[DroppedCollection], now_ms: int) -> Transaction | None:
        """Delete a dropped collection's files, unless one of them shows that the meta store is stale.

        Return the update of its tombstone, or None if a channel must open first.
        """
        collection_id = mark.record.collection_id
        keys = await self._objects.list(paths.collection_prefix(collection_id))
        vchannels = {vchannel for key in keys if (vchannel := paths.shard_of(key)) is not None}
        terms = {vchannel: self._open_term(pchannel_of(vchannel)) for vchannel in vchannels}
        if not all(terms.values()):
            return None
        is_known = keys and await self._meta.get(collection_key(collection_id)) is not None
        newer = self._newer(keys, terms) or (keys[0] if is_known else None)
        if newer:
            self._events.error("collector.refused", collection=collection_id, newer_than_the_meta_store=newer)
        else:
            for key in keys:
                await self._objects.delete(key)
        empty_since_ms = now_ms if keys else min(now_ms, mark.record.empty_since_ms or now_ms)
        return replace(mark, msgspec.structs.replace(mark.record, empty_since_ms=empty_since_ms, listed_ms=now_ms))

    def _newer(self, keys: Iterable[str], terms: Mapping[str, int]) -> str | None:
        for key in keys:
            term = terms.get(paths.shard_of(key) or "", 0)
            if FencingState(term, self._leadership, ANY_VERSION, ()).newer((key,)):
                return key
        return None
