"""Clients that insert the same few keys into two partitions, of a default collection and of one with unique keys.

Nothing is deleted. So once an insert of a key is acknowledged, every Strong read must count exactly one row with it: in
that partition by default, and in the whole collection with unique keys.
"""

from __future__ import annotations

import random
from collections import defaultdict
from typing import Final

from elanus.base.errors import ElanusError
from elanus.model.properties import UNIQUE_KEYS_PROPERTY
from elanus.testing.client import Client, rows
from elanus.testing.sim.workload import PARTITIONS, THINK_S_MAX, Load, Record, Site, UnknownOutcome, Worker, WrongResult

UNIQUE: Final = "unique"
PROPERTIES: Final = {UNIQUE: {UNIQUE_KEYS_PROPERTY: "true"}, "replacing": {}}
"""By collection."""
KEY_COUNT: Final = 8
OPERATIONS: Final = 30
WEIGHTS: Final = {"insert": 50, "count": 40, "flush": 7, "compact": 3}

type InsertedKeys = defaultdict[tuple[str, tuple[str, ...]], set[int]]
"""The acknowledged keys, by collection and by the partitions in which each has one row; none stands for all."""


async def create_unique_collections(site: Site, shard_count: int) -> None:
    """Create and load the collections. It is safe to repeat."""
    for name, properties in PROPERTIES.items():
        client = Client(site, name)
        await client.create(shard_count=shard_count, properties=properties)
        await client.create_partition(PARTITIONS[1])


class UniqueKeysWorker(Worker):
    """One inserting client. All such clients share `inserted`."""

    def __init__(self, site: Site, load: Load, record: Record, rng: random.Random, inserted: InsertedKeys) -> None:
        super().__init__(site, load, record, rng, 0)
        self._acknowledged = inserted

    async def run(self) -> None:
        """Run `OPERATIONS` random operations."""
        for kind in self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=OPERATIONS):
            self._client = Client(self._site, self._rng.choice(list(PROPERTIES)))
            try:
                await getattr(self, f"do_{kind}")()
            except ElanusError, UnknownOutcome:
                await self._site.sleep(self._rng.random() * 0.1)
            await self._site.sleep(self._rng.random() * THINK_S_MAX)

    async def do_insert(self) -> None:
        """Insert a few keys, which may repeat."""
        name, keys, partition = (
            self._client.name,
            self._rng.choices(range(KEY_COUNT), k=3),
            self._rng.choice(PARTITIONS),
        )
        insert = self._client.insert(rows(keys), partition=partition)
        await self._call("insert unique", insert, f"{name} {partition} {keys}")
        self._acknowledged[name, self._scope_of(partition)].update(keys)

    async def do_count(self) -> None:
        """Count the rows of the acknowledged keys. Raises WrongResult unless there is one for each."""
        name, scope = self._client.name, self._scope_of(self._rng.choice(PARTITIONS))
        keys = sorted(self._acknowledged[name, scope])
        count = await self._call("count unique", self._client.count(f"id in {keys}", partitions=scope), keys)
        if count != len(keys):
            raise WrongResult(f"T11: {count} rows have the {len(keys)} keys {keys} in {name} {scope}")

    def _scope_of(self, partition: str) -> tuple[str, ...]:
        return () if self._client.name == UNIQUE else (partition,)
