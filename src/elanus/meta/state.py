"""The in-memory state of a single-process MetaStore: items by key, the revision, and recent changes.

There is no I/O here. `stage` computes a change and `apply` applies it; a journal may write it in between. The history
is dense: entry i is the change of revision `floor + 1 + i`, so a watcher needs to track only a revision.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from elanus.base.errors import check
from elanus.base.limits import MIB
from elanus.meta.store import CompactedError, Compare, Item, KeyChange, Operation, Put, WatchBatch

HISTORY_REVISIONS_MAX: Final = 4096
HISTORY_BYTES_MAX: Final = 16 * MIB


class State:
    """The items and recent history of a local store. Not thread-safe."""

    def __init__(self, items: Iterable[Item] = (), revision: int = 0) -> None:
        """Start with `items` as of `revision`; changes up to it are not in the history."""
        self.items: dict[str, Item] = {item.key: item for item in items}
        self.revision = revision
        self._keys: list[str] = sorted(self.items)
        self._history: deque[WatchBatch] = deque()
        self._history_bytes = 0

    @property
    def floor(self) -> int:
        """The last revision that is no longer in the history."""
        return self.revision - len(self._history)

    def range(self, prefix: str) -> Iterator[Item]:
        """Yield the items whose key starts with `prefix`, in key order."""
        for position in range(bisect_left(self._keys, prefix), len(self._keys)):
            key = self._keys[position]
            if not key.startswith(prefix):
                return
            yield self.items[key]

    def holds(self, compares: Iterable[Compare]) -> bool:
        """Return whether all compares hold."""
        return all(compare.holds(self.items.get(compare.key)) for compare in compares)

    def stage(self, operations: Sequence[Operation]) -> WatchBatch | None:
        """Return the change that these operations would make at the next revision, or None if they change nothing."""
        revision = self.revision + 1
        events = []
        for operation in operations:
            present = self.items.get(operation.key)
            if isinstance(operation, Put):
                created = present.create_revision if present else revision
                item = Item(operation.key, operation.value, created, revision, operation.lease)
                events.append(KeyChange(operation.key, item))
            elif present:
                events.append(KeyChange(operation.key, None))
        return WatchBatch(revision, tuple(events)) if events else None

    def apply(self, change: WatchBatch) -> None:
        """Apply a staged change."""
        check(change.revision == self.revision + 1, f"meta change {change.revision} after {self.revision}")
        for event in change.events:
            if event.item is None:
                del self.items[event.key]
                del self._keys[bisect_left(self._keys, event.key)]
            else:
                if event.key not in self.items:
                    insort(self._keys, event.key)
                self.items[event.key] = event.item
        self.revision = change.revision
        self._remember(change)

    def changes_after(self, revision: int, count_max: int) -> list[WatchBatch]:
        """Return up to `count_max` changes after `revision`, oldest first. Raises CompactedError if any is gone."""
        if revision < self.floor:
            raise CompactedError(
                f"cannot watch from revision {revision}: the history is compacted up to revision {self.floor}"
            )
        first = revision - self.floor
        return [self._history[index] for index in range(first, min(len(self._history), first + count_max))]

    def _remember(self, change: WatchBatch) -> None:
        self._history.append(change)
        self._history_bytes += _size(change)
        while len(self._history) > HISTORY_REVISIONS_MAX or self._history_bytes > HISTORY_BYTES_MAX:
            self._history_bytes -= _size(self._history.popleft())


def _size(change: WatchBatch) -> int:
    return sum(len(event.key) + (len(event.item.value) if event.item else 0) for event in change.events)
