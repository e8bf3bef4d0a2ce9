"""The coordinator's response to damaged files: replace derived files, quarantine the collection for all others.

An error that names a file is only a suspicion: the node may have read a bad local copy, or a file that garbage
collection had just deleted. The coordinator therefore reads the file from the object store before it acts.

- A damaged index leaves the manifest, and the scheduler builds it again like any missing index.
- A damaged manifest whose content is still known, or no longer needed, is superseded by a new version.
- A damaged data file or manifest quarantines the collection. Placement unloads it and reads fail with the reason;
  compaction and garbage collection leave it alone. It can still be written to, released and dropped.

Quarantine is not stored. Loads and reads verify what they use, so the next coordinator finds the damage again. The
damaged files are verified periodically, and the quarantine ends once all of them are intact.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from elanus.base.errors import (
    CorruptedError,
    ElanusError,
    FencedError,
    QuarantinedError,
    UnavailableError,
    suppress_transient,
)
from elanus.base.limits import MIB
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.telemetry.metrics import METRICS
from elanus.meta.integrity import WAY_OUT, FileDamage, FileKind, find_damage
from elanus.meta.manifests import Edit, ShardEdit, without_index_files
from elanus.meta.records import Collection, CollectionState
from elanus.meta.store import Compare
from elanus.model.segment import FileRef
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.nodes.coordinator.metadata.catalog import Catalog
from elanus.objects.store import ObjectNotFoundError

RECHECK_S_MIN: Final = 10.0
RECHECK_BYTES_PER_S: Final = 4 * MIB
"""Large damaged files are verified less often, so that this average is not exceeded."""

_DAMAGED: Final = METRICS.counter("elanus_damaged_files_total", "Missing or corrupt files found, by kind.", ("kind",))


@dataclass(frozen=True, slots=True)
class _Entry:
    """Why a collection is quarantined: damaged `files`, or else a failure of the load `load_id`."""

    reason: str
    files: frozenset[FileRef] = frozenset()
    load_id: int = 0


class Quarantine:
    """The quarantined collections. `changed` is called with the id of each that enters or leaves quarantine."""

    def __init__(
        self, context: CoordinatorContext, catalog: Catalog, guard: Compare, changed: Callable[[int], None]
    ) -> None:
        self._runtime = context.runtime
        self._events = context.events
        self._manifests = context.manifests
        self._catalog = catalog
        self._guard = guard
        self._changed = changed
        self._entries: dict[int, _Entry] = {}
        self._investigating: set[tuple[int, str]] = set()

    def reason(self, collection_id: int) -> str:
        """Return why the collection is quarantined and what to do about it; empty if it is not."""
        entry = self._entries.get(collection_id)
        if entry is None:
            return ""
        is_released = not entry.files and entry.load_id != self._catalog.load_id(collection_id)
        if is_released or self._existing(collection_id) is None:
            del self._entries[collection_id]
            return ""
        return entry.reason

    def reasons(self) -> dict[int, str]:
        """Return the reason of every quarantined collection, by id."""
        return {one: reason for one in list(self._entries) if (reason := self.reason(one))}

    def fail_load(self, collection_id: int, reason: str) -> None:
        """Quarantine a collection that cannot be loaded, until it is released."""
        self._enter(collection_id, _Entry(reason, load_id=self._catalog.load_id(collection_id)))

    def check(self, collection_id: int) -> None:
        """Raise QuarantinedError if the collection is quarantined."""
        if reason := self.reason(collection_id):
            raise QuarantinedError(f"the collection is quarantined: {reason}")

    @asynccontextmanager
    async def reading_manifests(self, collection_id: int) -> AsyncIterator[None]:
        """Wrap a request's reads of the collection's manifests, which may be the first to meet a damaged one.

        Raises QuarantinedError if the damage is confirmed, and UnavailableError if the file is intact after all.
        """
        try:
            yield
        except (CorruptedError, ObjectNotFoundError) as error:
            await self.investigate(collection_id, error.message)
            self.check(collection_id)
            raise UnavailableError(f"{error.message}; it can be read now, so retry the request") from error

    def suspect(self, collection_id: int, error: ElanusError) -> None:
        """Investigate in the background if the error says that a file is corrupt or missing."""

        async def investigate() -> None:
            try:
                with isolate_errors(self._runtime.tasks, f"verification of collection {collection_id}"):
                    await self.investigate(collection_id, error.message)
            except FencedError:
                raise
            except ElanusError as failure:
                self._events.warning("verification.failed", collection=collection_id, error=failure.message)
            finally:
                self._investigating.discard(key)

        key = (collection_id, error.message)
        if isinstance(error, CorruptedError | ObjectNotFoundError) and key not in self._investigating:
            self._investigating.add(key)
            self._runtime.tasks.spawn(investigate(), name="verification")

    async def investigate(self, collection_id: int, message: str) -> list[FileDamage]:
        """Verify the collection's files that an error message names, act on the damage and return it."""
        return await self.verify(collection_id, lambda file: file.key in message)

    async def verify(self, collection_id: int, select: Callable[[FileRef], bool]) -> list[FileDamage]:
        """Verify the selected files of a collection, act on the damage and return it."""
        found = await self._find(collection_id, select)
        known = self._damaged_files(collection_id)
        for damage in found:
            if damage.file not in known:
                _DAMAGED.of(damage.kind).inc()
                self._events.error("file.damaged", collection=collection_id, kind=damage.kind, error=damage.reason)
        lost = [damage for damage in found if not damage.kind.is_derived]
        if lost:
            self._enter(collection_id, _Entry(_explain(lost), known.union(damage.file for damage in lost)))
            if not known:
                self._runtime.tasks.spawn(self._recheck(collection_id), name="quarantine recheck")
        for vchannel in sorted({damage.vchannel for damage in found if damage.kind.is_derived}):
            await self._replace_derived(vchannel, [damage for damage in found if damage.vchannel == vchannel])
        return found

    async def _find(self, collection_id: int, select: Callable[[FileRef], bool]) -> list[FileDamage]:
        collection = self._existing(collection_id)
        vchannels = () if collection is None else collection.vchannels
        return [damage for vchannel in vchannels for damage in await find_damage(self._manifests, vchannel, select)]

    async def _replace_derived(self, vchannel: str, found: Sequence[FileDamage]) -> None:
        indexes = {damage.file for damage in found if damage.kind is FileKind.INDEX}
        edits: list[Edit] = [without_index_files(indexes)] if indexes else []
        if any(damage.kind is FileKind.REDUNDANT_MANIFEST for damage in found):
            edits += [replace, replace]  # The pointer names two versions.
        for edit in edits:
            await self._manifests.commit((ShardEdit(vchannel, edit),), (self._guard,))

    def _enter(self, collection_id: int, entry: _Entry) -> None:
        is_new = collection_id not in self._entries
        self._entries[collection_id] = entry
        if is_new:
            self._events.error("collection.quarantined", collection=collection_id, reason=entry.reason)
            self._changed(collection_id)

    async def _recheck(self, collection_id: int) -> None:
        """End the quarantine once the damaged files are intact or no longer part of the collection."""
        while files := self._damaged_files(collection_id):
            size_bytes = sum(file.size_bytes for file in files)
            await self._runtime.clock.sleep(max(RECHECK_S_MIN, size_bytes / RECHECK_BYTES_PER_S))
            with suppress_transient():
                found = await self._find(collection_id, files.__contains__)
                if not found and self._damaged_files(collection_id) == files:
                    del self._entries[collection_id]
                    self._events.info("collection.quarantine_ended", collection=collection_id)
                    self._changed(collection_id)
                    return

    def _damaged_files(self, collection_id: int) -> frozenset[FileRef]:
        return self._entries[collection_id].files if self.reason(collection_id) else frozenset()

    def _existing(self, collection_id: int) -> Collection | None:
        stored = self._catalog.collections.get(collection_id)
        return None if stored is None or stored.record.state is not CollectionState.CREATED else stored.record


def _explain(lost: Sequence[FileDamage]) -> str:
    more = f" (and {len(lost) - 1} more files)" if len(lost) > 1 else ""
    return f"{lost[0].reason}{more}; {WAY_OUT}"
