"""Clients that contend for a few rows, mostly with writes conditional on a newer version.

Each client takes the next version number and delivers it after a short delay, so versions arrive out of order. Both
fields of a row always hold its version, so the history knows for each field which value a condition compares.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Final

from elanus.base.errors import ElanusError
from elanus.model.requests import Comparison, MissingRow, WriteCondition
from elanus.testing.client import Row
from elanus.testing.sim.linearizability import Write
from elanus.testing.sim.workload import PARTITIONS, THINK_S_MAX, Load, Record, Site, UnknownOutcome, Worker, register

KEYS: Final = (500, 501, 502)
"""Keys that no other workload uses."""
OPERATIONS: Final = 30
LATE_S_MAX: Final = 0.15
WEIGHTS: Final = {"raise": 60, "upsert": 6, "delete": 4, "query": 30}
FIELDS: Final = ("value", "other")


class ConflictWorker(Worker):
    """One contending client."""

    def __init__(self, site: Site, load: Load, record: Record, rng: random.Random, versions: Iterator[int]) -> None:
        super().__init__(site, load, record, rng, 0)
        self._versions = versions

    async def run(self) -> None:
        """Run `OPERATIONS` random operations."""
        for _ in range(OPERATIONS):
            kind = self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
            try:
                await getattr(self, f"do_{kind}")()
            except ElanusError, UnknownOutcome:
                await self._site.sleep(self._rng.random() * 0.1)
            await self._site.sleep(self._rng.random() * THINK_S_MAX)

    def _keys(self) -> list[int]:
        return sorted(self._rng.sample(KEYS, self._rng.randint(1, 2)))

    def _some_keys(self) -> list[int]:
        return list(KEYS)

    def _partition(self) -> str:
        return PARTITIONS[0]

    def _row(self, key: int) -> Row:
        version = next(self._versions)
        return {"id": key, "vector": [float(key), 1.0], "value": version, "other": version}

    async def do_raise(self) -> None:
        """Write the rows whose stored version is older; the reply says which were written."""
        rows = [self._row(key) for key in self._keys()]
        missing = self._rng.choice((MissingRow.INSERT, MissingRow.INSERT, MissingRow.SKIP))
        await self._site.sleep(self._rng.random() * LATE_S_MAX)
        begun, name = self._history.tick(), self._site.name
        writes = [
            (position, Write(name, register(PARTITIONS[0], row["id"], one), row[one], begun, missing=missing))
            for position, row in enumerate(rows)
            for one in FIELDS
        ]
        for _, write in writes:
            self._history.wrote(write)
        condition = WriteCondition("value", Comparison.GREATER, missing)
        reported = {row["id"]: row["value"] for row in rows}
        try:
            reply = await self._call(
                "raise", self._client.upsert(rows, condition=condition), f"{reported} {missing.name}"
            )
        except ElanusError:
            for _, write in writes:
                self._history.withdraw(write)
            raise
        assert reply.written is not None
        written, ended = set(reply.written.tolist()), self._history.tick()
        self._site.trace.note(name, "wrote", [rows[position]["id"] for position in sorted(written)])
        for position, write in writes:
            write.ended, write.ended_s = ended, self._site.now_s()
            if position not in written:
                self._history.skip(write)
        self._session = max(self._session, reply.timestamp)
