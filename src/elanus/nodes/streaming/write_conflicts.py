"""Decides whether a guarded write conflicts with an earlier one.

*Guards.* A guarded write fails if one of its keys was written since its read, or if the shard can no longer tell,
because it has flushed since. A delete must also end beside writers and flushes that never stop, so it fails less often:

1. Only an *edit* (`ShardWrite.is_edit`) carries a row that the delete has seen over into one that it spares. Any other
   write of its keys can count as coming after it. So if the shard had no edit, a flush or an import is no conflict.
2. A delete that has failed once has priority (`ShardWrite.edit_pause_s`), and then only edits fail it. Before that any
   write of its keys does, so that two deletes of one row do not both count it.
3. If a delete with priority fails, the shard's edits wait until it has had time to read and write again. That serves
   progress alone: the next record is guarded like any other.

*Batches.* A guard is checked against the applied state, but a batch is applied only after all of it was admitted. So a
guarded write joins a batch only if nothing in it touches a key that the write replaces. Otherwise it starts the next.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from elanus.model.columns import Column
from elanus.nodes.protocols.contracts import ShardWrite
from elanus.nodes.streaming.shard import Shard

KEYS_MAX: Final = 4096
"""A batch with more keys is assumed to conflict."""
EDIT_PAUSE_MAX_S: Final = 5.0
"""The longest that one delete pauses a shard's edits."""


def fails_guard(write: ShardWrite, shard: Shard, owned_from: int) -> bool:
    """Return whether the write must be refused. The owner knows no edit below the timestamp `owned_from`."""
    guard = write.guard_timestamp
    if guard is None:
        return False
    keys = write.touched_keys(shard.schema.primary.field_id)
    if write.batch is not None or guard < max(shard.edited_at, owned_from):
        return shard.written_since(keys, guard)
    if write.edit_pause_s:
        return False
    return bool(shard.find_recent_writes(keys, guard).any())


class TouchedKeys:
    """The primary keys that one batch writes or deletes."""

    def __init__(self, shards: Mapping[str, Shard]) -> None:
        self._shards = shards
        self._writes: list[ShardWrite] = []
        self._keys: set[tuple[str, Any]] = set()
        self._count = 0

    def add(self, write: ShardWrite | None) -> None:
        """Add a write. None stands for a DDL change, which conflicts with everything, like an import's commit."""
        if write is None or write.awaited_version:
            self._count = KEYS_MAX + 1
            return
        self._count += 0 if write.batch is None else write.batch.row_count
        self._count += 0 if write.delete_keys is None else len(write.delete_keys)
        self._writes.append(write)

    def spare(self, write: ShardWrite) -> bool:
        """Return whether the batch touches none of the keys that the write replaces."""
        if self._count > KEYS_MAX or write.delete_keys is None:
            return False
        for earlier in self._writes:
            for keys in self._touched(earlier):
                self._keys.update((earlier.vchannel, key) for key in keys.values.tolist())
        self._writes.clear()
        return self._keys.isdisjoint((write.vchannel, key) for key in write.delete_keys.values.tolist())

    def _touched(self, write: ShardWrite) -> Iterator[Column]:
        shard = self._shards.get(write.vchannel)
        if write.delete_keys is not None:
            yield write.delete_keys
        if write.batch is not None and shard is not None:  # Without a shard the write will be rejected.
            yield write.batch.columns[shard.schema.primary.field_id]
