"""Automatic primary keys, allocated in order from blocks of the coordinator. A lost block is never reused."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import numpy as np

from elanus.base.errors import UnavailableError
from elanus.base.lru import LruCache
from elanus.model.automatic_keys import FIRST_KEY_MIN, highest_near_key
from elanus.model.columns import Column, concatenate
from elanus.model.schema import FieldSchema
from elanus.nodes.protocols.contracts import CollectionView, Coordinator, Range
from elanus.rows.defaults import as_keys
from elanus.rows.routing import Shards, shards_of

ID_BLOCK: Final = 10_000
ID_BLOCK_MAX: Final = 1 << 30
"""Blocks double up to this size, so that a busy proxy rarely needs one just while no coordinator is active."""
KEY_BLOCK_MAX: Final = 1 << 24
"""Smaller for short keys, whose range a lost block takes from."""
RESERVATIONS_MAX: Final = 1024
DRAW_ROUNDS_MAX: Final = 64


class _Blocks:
    """Draws numbers from the blocks that `allocate` returns."""

    def __init__(self, allocate: Callable[[int], Awaitable[Range]], size_max: int) -> None:
        self._allocate = allocate
        self._size_max = size_max
        self._block = Range(0, 0)
        self._block_size = ID_BLOCK

    async def draw(self, count: int, floor: int) -> Column:
        """Return `count` new ascending numbers, none below `floor`: int64 of shape (count,)."""
        if self._block.first < floor:
            self._block = Range(0, 0)
        if self._block.end - self._block.first < count:
            # A concurrent call may have fetched a block meanwhile. Keep the larger one; numbers are plentiful.
            block = await self._allocate(max(count, self._block_size))
            self._block_size = min(2 * self._block_size, self._size_max)
            if block.end - block.first > self._block.end - self._block.first:
                self._block = block
            else:
                return Column(np.arange(block.first, block.first + count))
        first = self._block.first
        self._block = Range(first + count, self._block.end)
        return Column(np.arange(first, first + count))


class IdSource:
    """Allocates unique int64 ids and keys, calling the coordinator once per block.

    A `key_floor` is that of a collection's view: with one, the numbers are short keys, and without, ids.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._ids = _Blocks(coordinator.allocate_ids, ID_BLOCK_MAX)
        self._short_keys = _Blocks(coordinator.allocate_keys, KEY_BLOCK_MAX)
        self._reserved: LruCache[int, int] = LruCache(RESERVATIONS_MAX)
        """By collection, a bound below which the coordinator has confirmed that it gets no further key."""

    async def draw(self, count: int, key_floor: int = 0) -> Column:
        """Return `count` new ascending numbers, int64 of shape (count,)."""
        return await (self._short_keys if key_floor else self._ids).draw(count, key_floor)

    async def draw_keys(self, field: FieldSchema, count: int, key_floor: int) -> Column:
        """Return new primary keys of the field's type; VARCHAR keys are decimal strings."""
        return as_keys(field, await self.draw(count, key_floor))

    async def reserve(self, view: CollectionView, keys: Column, now_ms: int) -> None:
        """Make sure that the collection draws none of the keys that a client has supplied."""
        if not view.key_floor:
            return
        collection_id, highest_key = view.description.collection_id, highest_near_key(keys, now_ms)
        if highest_key >= (self._reserved.get(collection_id) or FIRST_KEY_MIN):
            self._reserved.put(collection_id, await self._coordinator.reserve_keys(collection_id, highest_key))

    async def draw_for_shards(self, field: FieldSchema, shards: Shards, shard_count: int, key_floor: int = 0) -> Column:
        """Return new keys such that the i-th hashes to `shards[i]`, by over-allocating and matching per shard."""
        missing = np.arange(len(shards))
        chosen: list[Column] = []
        positions: list[Shards] = []
        for _ in range(DRAW_ROUNDS_MAX):
            keys = await self.draw_keys(field, len(missing) * shard_count, key_floor)
            offered, target = shards_of(keys, shard_count), shards[missing]
            taken = np.zeros(len(missing), np.bool_)
            for shard in range(shard_count):
                found, needed = np.flatnonzero(offered == shard), np.flatnonzero(target == shard)
                fit = min(len(found), len(needed))
                chosen.append(keys.take(found[:fit]))
                positions.append(missing[needed[:fit]])
                taken[needed[:fit]] = True
            missing = missing[~taken]
            if not len(missing):
                order = np.argsort(np.concatenate(positions))
                return concatenate(chosen).take(order)
        raise UnavailableError("could not allocate ids for all shards")
