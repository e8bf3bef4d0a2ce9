"""Clients that insert the same few keys into two partitions of a collection with unique keys.

Nothing is deleted, so once an insert of a key is acknowledged, every Strong read must count exactly one row with it.
"""

from __future__ import annotations

import random
from typing import Final

from elanus.base.errors import ElanusError
from elanus.model.properties import UNIQUE_KEYS_PROPERTY
from elanus.testing.client import Client, rows
from elanus.testing.sim.workload import PARTITIONS, THINK_S_MAX, Load, Record, Site, UnknownOutcome, Worker, WrongResult

COLLECTION: Final = "unique"
KEY_COUNT: Final = 8
OPERATIONS: Final = 20
WEIGHTS: Final = {"insert": 50, "count": 40, "flush": 7, "compact": 3}


async def create_unique_collection(site: Site, shard_count: int) -> None:
    """Create and load the collection. It is safe to repeat."""
    client = Client(site, COLLECTION)
    await client.create(shard_count=shard_count, properties={UNIQUE_KEYS_PROPERTY: "true"})
    await client.create_partition(PARTITIONS[1])


class UniqueKeysWorker(Worker):
    """One inserting client. `inserted` are the acknowledged keys, which all such clients share."""

    def __init__(self, site: Site, load: Load, record: Record, rng: random.Random, inserted: set[int]) -> None:
        super().__init__(site, load, record, rng, 0)
        self._client = Client(site, COLLECTION)
        self._acknowledged = inserted

    async def run(self) -> None:
        """Run `OPERATIONS` random operations."""
        for kind in self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=OPERATIONS):
            try:
                await getattr(self, f"do_{kind}")()
            except ElanusError, UnknownOutcome:
                await self._site.sleep(self._rng.random() * 0.1)
            await self._site.sleep(self._rng.random() * THINK_S_MAX)

    async def do_insert(self) -> None:
        """Insert a few keys, which may repeat."""
        keys, partition = self._rng.choices(range(KEY_COUNT), k=3), self._rng.choice(PARTITIONS)
        await self._call("insert unique", self._client.insert(rows(keys), partition=partition), f"{partition} {keys}")
        self._acknowledged.update(keys)

    async def do_count(self) -> None:
        """Count the rows of the acknowledged keys. Raises WrongResult unless there is one for each."""
        keys = sorted(self._acknowledged)
        count = await self._call("count unique", self._client.count(f"id in {keys}"), keys)
        if count != len(keys):
            raise WrongResult(f"T11: {count} rows have the {len(keys)} unique keys {keys}")
