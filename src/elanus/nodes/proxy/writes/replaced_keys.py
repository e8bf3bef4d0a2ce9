"""Keeps an undelete from bringing back the old version of a row to which an upsert has given a new automatic key.

No record links the two keys, but the shard's history shows which write removed the old one. An upsert deletes and
inserts in one record, so the shard has at least as many rows after it as before, and after a delete it has fewer. The
timestamp of that write is found by bisection, for all keys together: a write costs 10 to 25 reads, however many rows it
has removed. Only a key's last removal counts, since it may have been deleted and brought back before.

Rows from another collection have no such history. There, any row whose key the source lacks may be a new version.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import numpy as np
from msgspec.structs import replace

from elanus.base.runtime.tasks import take_turns
from elanus.model.columns import Column, Mask, Rows
from elanus.model.errors import BadParameterError
from elanus.model.properties import STABLE_KEYS_PROPERTY
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.timestamp import compose, physical_ms
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.contracts import ShardRoute
from elanus.nodes.proxy.collection_info import AdmittedEntry, ReadPin
from elanus.nodes.proxy.reads.reader import Reader
from elanus.nodes.proxy.writes.partial import KEYS_TEMPLATE, positions_of
from elanus.rows.field_ops import key_at
from elanus.rows.routing import rows_by_shard, shards_of

COMPARED_KEYS_MAX: Final = 16_384
"""The keys of one page, when a collection is compared with the source of an undelete."""
_STRONG_READ: Final = ShardRead(vchannel="", level=ConsistencyLevel.STRONG, is_repeatable=True)

type QueryEntry = Callable[[AdmittedEntry, ShardRead], Awaitable[QueryResult]]


async def find_replaced_keys(reader: Reader, entry: AdmittedEntry, keys: Column, pin: ReadPin) -> Mask:
    """Return which of the keys, which rows had at the `pin`, an upsert has removed. `entry` must show all rows."""
    is_replaced = np.zeros(len(keys), np.bool_)
    for shard, rows in rows_by_shard(shards_of(keys, len(entry.shards)), len(entry.shards)):
        history = _ShardHistory(reader, entry.shards[shard], entry.primary.name, pin)
        is_replaced[rows] = await history.find_replaced(keys.take(rows))
    return is_replaced


async def check_no_new_keys(query: QueryEntry, source: AdmittedEntry, target: AdmittedEntry) -> None:
    """Raise BadParameterError if the target has a key that the source lacks. Both entries must show all rows."""
    name = target.primary.name
    page_read = replace(_STRONG_READ, limit=COMPARED_KEYS_MAX)
    while (keys := (await query(target, page_read)).keys) is not None and len(keys):
        if (positions_of(keys, await query(source, _lookup(name, keys))) < 0).any():
            raise BadParameterError(
                f"{target.name} has rows whose automatic keys {source.name} lacks, and each may be an upsert's new "
                f"version of a row that would return: undelete with as_of and no source, or, if no upsert has changed "
                f"those rows, set {STABLE_KEYS_PROPERTY} on both collections and repeat the call"
            )
        page_read = replace(page_read, filter=f"{name} > {{last}}", templates={"last": key_at(keys, len(keys) - 1)})


class _ShardHistory:
    """Reads one shard at timestamps since a pin. It ignores the TTL, which removes rows without a write."""

    def __init__(self, reader: Reader, shard: ShardRoute, key_name: str, pin: ReadPin) -> None:
        self._reader = reader
        self._shard = shard
        self._key_name = key_name
        self._pin = pin

    async def find_replaced(self, keys: Column) -> Mask:
        """Return which of the shard's keys were last removed by an upsert."""
        is_replaced = np.zeros(len(keys), np.bool_)
        now = await self._read(_lookup(self._key_name, keys))
        written_at = await self._find_last_writes(keys)
        # Each entry has keys whose last removal lies in the range (after, until]. Bisection keeps the stack shallow.
        stack: list[tuple[Rows, int, int]] = [
            (np.flatnonzero(positions_of(keys, now) < 0), self._pin.timestamp, now.read_timestamp)
        ]
        async for rows, after, until in take_turns(_pop_all(stack)):
            if not len(rows):
                continue
            if until - after <= 1:
                is_replaced[rows] = await self._count(until) >= await self._count(after)
                continue
            middle, part = _choose_middle(after, until), keys.take(rows)
            found = await self._read_at(_lookup(self._key_name, part), middle)
            is_removed = (positions_of(part, found) < 0) & (written_at[rows] <= middle)
            stack += [(rows[is_removed], after, middle), (rows[~is_removed], middle, until)]
        return is_replaced

    async def _find_last_writes(self, keys: Column) -> np.ndarray:
        """Return the timestamp of each key's newest row, deleted or not; 0 if none is stored."""
        stored = await self._read(replace(_lookup(self._key_name, keys), with_deleted=True))
        timestamps = np.zeros(len(keys), np.uint64)
        if stored.timestamps is not None:
            positions = positions_of(keys, stored)
            timestamps[positions >= 0] = stored.timestamps[positions[positions >= 0]]
        return timestamps

    async def _count(self, timestamp: int) -> int:
        return (await self._read_at(replace(_STRONG_READ, count_only=True), timestamp)).row_count

    async def _read_at(self, read: ShardRead, timestamp: int) -> QueryResult:
        return await self._read(replace(read, at_timestamp=timestamp, retained_from=self._pin.retained_from))

    async def _read(self, read: ShardRead) -> QueryResult:
        (result,) = await self._reader.query_shards([self._shard], replace(read, required_partition_ids=None))
        return result


def _choose_middle(after: int, until: int) -> int:
    """Return a timestamp between the two: bisect the milliseconds, then gallop, since counters are small."""
    first_ms, last_ms = physical_ms(after + 1), physical_ms(until)
    if first_ms < last_ms:
        return compose((first_ms + last_ms) // 2 + 1) - 1
    counter = after + 1 - compose(first_ms)
    return min(after + 1 + counter, (after + until) // 2)


def _pop_all[T](stack: list[T]) -> Iterator[T]:
    while stack:
        yield stack.pop()


def _lookup(key_name: str, keys: Column) -> ShardRead:
    templates = {KEYS_TEMPLATE: keys.values.tolist()}
    return replace(_STRONG_READ, filter=f"{key_name} in {{{KEYS_TEMPLATE}}}", templates=templates)
