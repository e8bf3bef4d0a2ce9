"""Garbage collection: deletes files that no manifest names, nor ever will. There are two kinds.

Files that a manifest named once. The coordinator remembers every file named by a manifest that it has seen. When
neither the committed manifest nor the one before it names a file any more, it is deleted, as soon as no read can still
use it.

Files that no manifest ever named. A writer left them that died, or lost to another, after writing and before
committing. The name of a file tells under which right it was to be committed (`paths.Right`). It is garbage once that
right is gone, so that no commit can name it any more:

- that of a channel's owner, when the channel was opened under a higher term, since every commit compares the term;
- that of an earlier coordinator and the tasks it gave out, as soon as this one is elected, since every commit compares
  the election;
- that of a task which this coordinator gave out, when it has given the attempt up: only it would have committed the
  file.

To find these, a shard's folder is listed first, then it is decided which rights are gone, and the manifests are read
last. Rights never come back, so a file that the manifests do not name then will never be named; this holds even if this
coordinator was replaced meanwhile. A shard's folder is listed when this coordinator begins, when the shard's channel
has a new term, when a task was given up, and now and then, for files of writers that were very late.

When a collection is dropped, every right on its files ends: no pointer is left that a commit could move, and ids are
never used again. The transaction that removes its last record stores a mark, `Dropped`, by which files that are written
later are known as garbage. A folder without a mark is left alone, even if the catalog does not know its collection.
Only the newest marks are kept.

A moment that somebody copies (`keeping`) keeps the files that it names, whatever becomes of their collection. While one
is taken, nothing is deleted that a manifest named: what is decided to be garbage before that is named by no manifest
that the moment can hold.

Age is never a reason to delete. And nothing is deleted if the meta store may be older than the files, as after a
restore from a backup: when it holds no catalog at all, or when a file's name has a higher term, coordinator's number or
version than it knows. A term counts only after the channel was opened under it, which fails on a log newer than the
meta store.

A standalone server has it simpler: before it opens any channel, every file was written by an earlier process. So one
look at the start finds all garbage, folders of unknown collections included.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from elanus.meta.catalog import combine, create, fetch, fetch_all, remove, remove_all, run, stored
from elanus.meta.records import (
    DROPPED,
    Collection,
    CollectionState,
    Dropped,
    SchemaVersion,
    ShardPointer,
    collection_key,
    decode,
    schemas_prefix,
    shard_key,
)
from elanus.meta.store import Compare
from elanus.model.channel import pchannel_of
from elanus.model.segment import Manifest
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.objects import paths
from elanus.objects.checksums import read_verified

GIVEN_UP_MAX: Final = 4096
"""Attempts that are remembered; the files of older ones are deleted by the next coordinator."""
DROPPED_MAX: Final = 1024
"""Marks that are kept; files that are written later for a collection without one are never deleted."""
ANY_VERSION: Final = 1 << 62


def files_of(manifest: Manifest) -> set[str]:
    """Keys of all objects a manifest names."""
    return {file.key for file in manifest.files}


@dataclass(frozen=True, slots=True)
class Stock:
    """What is known of a shard's writers: the term under which its channel is open, this lead, the manifest's version,
    and the tokens of this lead's tasks that were given up."""

    term: int
    lead: int
    version: int
    given_up: Container[str]

    def over(self, keys: Iterable[str]) -> set[str]:
        """Those whose writers can commit no more."""
        return {key for key in keys if self._is_over(paths.token_of(key) or "")}

    def _is_over(self, token: str) -> bool:
        right = paths.right_of(token)
        if right is None:
            return False
        return right.number < self._newest(right) or token in self.given_up

    def _newest(self, right: paths.Right) -> int:
        """The number of the newest right of that kind."""
        return self.term if right.committer is paths.Committer.OWNER else self.lead

    def newer(self, keys: Iterable[str]) -> str | None:
        """One that the meta store, if it is whole, must know of and does not."""
        return next((key for key in keys if self._is_newer(key)), None)

    def _is_newer(self, key: str) -> bool:
        name, right = paths.parse_manifest(key), paths.right_of(paths.token_of(key) or "")
        if name is not None and name.version > self.version + 1:
            return True
        return right is not None and right.number > self._newest(right)


class Collector:
    """See the module's head."""

    def __init__(self, context: CoordinatorContext, guard: Compare, open_term: Callable[[str], int]) -> None:
        """`open_term`: the term under which a channel is open now, 0 while it is not."""
        self._runtime = context.runtime
        self._meta = context.meta
        self._objects = context.objects
        self._guard = guard
        self._manifests = context.manifests
        self._known: dict[str, set[str]] = {}
        self._seen_version: dict[str, int] = {}
        self._newest: dict[str, tuple[str, set[str]]] = {}
        """The newest manifest seen of each shard, and what it names."""
        self._events = context.events
        self._lead = context.right.number
        self._open_term = open_term
        self._due: set[str] = set()
        self._given_up: dict[str, None] = {}
        self._kept: dict[int, dict[str, set[str]]] = {}
        """What each moment keeps, by shard."""
        self._rests = 0
        self._expected: set[int] = set()
        """Collections that are to come, with files that were brought."""
        self._described: set[str] = set()
        """Files that say what moments keep and restores make."""

    async def start(self, catalog: Catalog) -> None:
        """Take stock before any writer starts; what belongs to no collection at all goes at once."""
        if not catalog.collections:
            return
        for key in await self._objects.list(paths.COLLECTIONS_PREFIX):
            parts = key.split("/")
            if len(parts) < 3:
                if key not in self._described:  # Power loss brings back what was deleted last.
                    await self._objects.delete(key)
                continue
            if int(parts[1]) in catalog.collections or int(parts[1]) in self._expected:
                self._known.setdefault(parts[2], set()).add(key)
            else:
                await self._objects.delete(key)

    def look(self, vchannels: Iterable[str]) -> None:
        """Files that no manifest names may lie in these shards' folders."""
        self._due.update(vchannels)

    def give_up(self, vchannel: str, token: str) -> None:
        """What this lead's task of that token wrote will never be committed."""
        self._given_up[token] = None
        while len(self._given_up) > GIVEN_UP_MAX:
            del self._given_up[next(iter(self._given_up))]
        self.look((vchannel,))

    # --- moments and restores ---------------------------------------------------------------------------------------
    @contextmanager
    def resting(self) -> Iterator[None]:
        """Within it no file is deleted that a manifest named when it began, or names meanwhile."""
        self._rests += 1
        try:
            yield
        finally:
            self._rests -= 1

    def keep(self, moment_id: int, described_by: str, keys: Iterable[str]) -> None:
        """Delete none of these files until the moment is let go."""
        self._described.add(described_by)
        kept = self._kept.setdefault(moment_id, {})
        for key in keys:
            kept.setdefault(paths.shard_of(key) or "", set()).add(key)

    def let_go(self, moment_id: int) -> set[int]:
        """The collections whose files the moment has kept; they are to be looked at."""
        kept = self._kept.pop(moment_id, {})
        for vchannel in kept:
            self._seen_version.pop(vchannel, None)
        return {paths.collection_of(next(iter(keys))) for keys in kept.values()}

    def expect(self, described_by: str, collection_ids: Iterable[int]) -> None:
        """Files of these collections may lie there before the collections do."""
        self._described.add(described_by)
        self._expected.update(collection_ids)

    # --- collecting -------------------------------------------------------------------------------------------------
    async def collect(self, collection: Collection, placement: Placement) -> bool:
        """Delete what is garbage now in one collection; False when something must wait for readers."""
        if collection.state is CollectionState.DROPPING:
            if self._rests:
                return False
            if not any(vchannel in kept for kept in self._kept.values() for vchannel in collection.vchannels):
                await self._remove_collection(collection)
            return True
        settled = True
        for vchannel in collection.vchannels:
            if vchannel in self._due:
                await self._take_stock(collection.collection_id, vchannel)
            settled &= await self._collect_shard(vchannel, placement)
        return settled

    async def _take_stock(self, collection_id: int, vchannel: str) -> None:
        """Learn of files whose writers can commit no more; those that are named are told apart afterwards."""
        pchannel = pchannel_of(vchannel)
        term = self._open_term(pchannel)
        if not term:
            return  # Looked at when it is open.
        keys = await self._objects.list(paths.shard_prefix(collection_id, vchannel))
        pointer = await fetch(self._meta, ShardPointer, shard_key(vchannel))
        if pointer is None or self._open_term(pchannel) != term:
            return
        self._due.discard(vchannel)
        stock = Stock(term, self._lead, pointer.record.version, self._given_up)
        newer = stock.newer(keys)
        if newer:
            self._events.error("collector.refused", shard=vchannel, newer_than_the_meta_store=newer)
            return
        self._known.setdefault(vchannel, set()).update(stock.over(keys))
        self._seen_version.pop(vchannel, None)

    async def _collect_shard(self, vchannel: str, placement: Placement) -> bool:
        newest = self._manifests.recent.newest(vchannel)
        if newest is not None and self._seen_version.get(vchannel) == newest.pointer.record.version:
            return True
        # What is deleted rests on a fresh read.
        head = await self._manifests.read(vchannel)
        if head is None or self._seen_version.get(vchannel) == head.pointer.record.version:
            return True
        pointer = head.pointer.record
        live = await self._live(head.manifest, pointer)
        live = live.union(*(kept.get(vchannel, ()) for kept in self._kept.values()))
        known = self._known.setdefault(vchannel, set())
        garbage = known - live
        if garbage and (placement.is_read(vchannel, pointer.version) or self._rests):
            known |= live
            return False
        for key in sorted(garbage):
            await self._objects.delete(key)
        self._known[vchannel] = live
        self._seen_version[vchannel] = pointer.version
        return True

    async def _live(self, manifest: Manifest, pointer: ShardPointer) -> set[str]:
        """What the committed manifest and the one before it name, and themselves."""
        newest = files_of(manifest) | {pointer.file.key}
        before = await self._named_before(pointer)
        self._newest[pointer.vchannel] = (pointer.file.key, newest)
        return newest | before

    async def _named_before(self, pointer: ShardPointer) -> set[str]:
        """What the manifest before the committed one names, and itself. It was often the committed one last time."""
        if pointer.previous is None:
            return set()
        key, named = self._newest.get(pointer.vchannel, ("", set[str]()))
        if key == pointer.previous.key:
            return named
        data = await read_verified(self._runtime, self._objects, pointer.previous)
        return files_of(decode(Manifest, data, pointer.previous.key)) | {pointer.previous.key}

    async def _remove_collection(self, collection: Collection) -> None:
        """The end of a drop: files first, then the records that would find them again."""
        for key in await self._objects.list(paths.collection_prefix(collection.collection_id)):
            await self._objects.delete(key)
        for vchannel in collection.vchannels:
            self._known.pop(vchannel, None)
            self._seen_version.pop(vchannel, None)
            self._newest.pop(vchannel, None)
            pointer = await fetch(self._meta, ShardPointer, shard_key(vchannel))
            if pointer is not None:
                await run(self._meta, remove(pointer), (self._guard,))
        versions = await self._meta.range(schemas_prefix(collection.collection_id))
        for part in remove_all([stored(SchemaVersion, item) for item in versions]):
            await run(self._meta, part, (self._guard,))
        record = await fetch(self._meta, Collection, collection.key)
        if record is not None:
            mark = create(Dropped(collection_id=collection.collection_id))
            await run(self._meta, combine((remove(record), mark)), (self._guard,))

    async def collect_dropped(self) -> bool:
        """Delete what was written for dropped collections since; False when a channel has to be open first."""
        marks = await fetch_all(self._meta, Dropped, DROPPED)
        settled = True
        for mark in marks[-DROPPED_MAX:]:
            settled &= await self._collect_folder(mark.record.collection_id)
        for part in remove_all(marks[:-DROPPED_MAX]):
            await run(self._meta, part, (self._guard,))
        return settled

    async def _collect_folder(self, collection_id: int) -> bool:
        """What a dropped collection's folder holds, unless something there says that the meta store is not whole."""
        keys = await self._objects.list(paths.collection_prefix(collection_id))
        vchannels = {vchannel for key in keys if (vchannel := paths.shard_of(key)) is not None}
        terms = {vchannel: self._open_term(pchannel_of(vchannel)) for vchannel in vchannels}
        if not all(terms.values()):
            return False
        is_known = keys and await self._meta.get(collection_key(collection_id)) is not None
        newer = self._newer(keys, terms) or (keys[0] if is_known else None)
        if newer:
            self._events.error("collector.refused", collection=collection_id, newer_than_the_meta_store=newer)
            return True
        for key in keys:
            await self._objects.delete(key)
        return True

    def _newer(self, keys: Iterable[str], terms: Mapping[str, int]) -> str | None:
        for key in keys:
            term = terms.get(paths.shard_of(key) or "", 0)
            if Stock(term, self._lead, ANY_VERSION, ()).newer((key,)):
                return key
        return None
