"""Automatic primary keys, allocated in order from blocks of coordinator ids. A lost block is never reused."""

from __future__ import annotations

from typing import Final

import numpy as np

from elanus.base.errors import UnavailableError
from elanus.model.columns import Column, concatenate
from elanus.model.schema import FieldSchema
from elanus.nodes.protocols.contracts import Coordinator, Range
from elanus.rows.defaults import as_keys
from elanus.rows.routing import Shards, shards_of

ID_BLOCK: Final = 10_000
ID_BLOCK_MAX: Final = 1 << 30
"""Blocks double up to this size, so that a busy proxy rarely needs one just while no coordinator is active."""
DRAW_ROUNDS_MAX: Final = 64


class IdSource:
    """Allocates unique int64 ids, calling the coordinator once per block."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._block = Range(0, 0)
        self._block_size = ID_BLOCK

    async def draw(self, count: int) -> Column:
        """Return `count` new ascending ids, int64 of shape (count,)."""
        if self._block.end - self._block.first < count:
            # A concurrent call may have fetched a block meanwhile. Keep the larger one; ids are plentiful.
            block = await self._coordinator.allocate_ids(max(count, self._block_size))
            self._block_size = min(2 * self._block_size, ID_BLOCK_MAX)
            if block.end - block.first > self._block.end - self._block.first:
                self._block = block
            else:
                return Column(np.arange(block.first, block.first + count))
        first = self._block.first
        self._block = Range(first + count, self._block.end)
        return Column(np.arange(first, first + count))

    async def draw_keys(self, field: FieldSchema, count: int) -> Column:
        """Return new primary keys of the field's type; VARCHAR keys are decimal strings."""
        return as_keys(field, await self.draw(count))

    async def draw_for_shards(self, field: FieldSchema, shards: Shards, shard_count: int) -> Column:
        """Return new keys such that the i-th hashes to `shards[i]`, by over-allocating and matching per shard."""
        missing = np.arange(len(shards))
        chosen: list[Column] = []
        positions: list[Shards] = []
        for _ in range(DRAW_ROUNDS_MAX):
            keys = await self.draw_keys(field, len(missing) * shard_count)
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
