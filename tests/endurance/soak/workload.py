"""The soak workload, its model, and the verdict on what it measured.

One round stands for an hour. The live data is the same after every round, so whatever grows is a leak:

- `memory`: an agent upserts, deletes and searches single rows of a fixed key range.
- `chat`: a trickle, written too often to ever be idle.
- `documents`: a flood. It is emptied and reloaded in every round.
- `scratch`: created, filled, altered and dropped in every round.

The snapshot of `memory` is replaced in every round, and now and then it gains or loses a field. The server is killed
twice early on and runs undisturbed afterwards, because a restart would hide a leak.

Every search and every round's contents are compared with a dict per collection.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

TICKS: Final = 8
"""Per round: a tick is shorter than the ten minutes after which an idle shard is flushed."""
KEYS: Final = {"memory": 64, "chat": 8, "documents": 200, "scratch": 50}
DIMENSION: Final = 64
ROW_BYTES: Final = 4 * DIMENSION + 16
GROWTH_MAX: Final = 1.2
KILLED_AT: Final = (0.05, 0.3)
ALTERED_AT: Final = (0.0, 0.1, 0.5, 0.7)
"""Shares of the run. The catalog keeps every schema version of a live collection, so these changes are few."""

Row = dict[str, Any]
Sample = Mapping[str, float]


class Server(Protocol):
    """A server under soak. Its collections have the fields `id`, `vector` and `value`, and a FLAT L2 index."""

    async def create(self, name: str) -> None: ...
    async def drop(self, name: str) -> None: ...
    async def upsert(self, name: str, rows: Sequence[Row]) -> None: ...
    async def delete(self, name: str, filter_: str) -> None: ...
    async def nearest(self, name: str, vector: Sequence[float], count: int) -> list[int]: ...
    async def values(self, name: str) -> dict[int, int]: ...
    async def set_extra_field(self, name: str, *, present: bool) -> None: ...
    async def set_snapshot(self, name: str, *, present: bool) -> None: ...
    async def crash(self) -> None: ...
    async def tick(self) -> None: ...
    async def sample(self) -> Sample: ...


def vector_at(x: float) -> list[float]:
    return [x] + [0.0] * (DIMENSION - 1)


class Soak:
    """Runs the workload and checks every answer against the model."""

    def __init__(self, server: Server, seed: int = 0) -> None:
        self.model: dict[str, dict[int, int]] = {}
        self._server = server
        self._random = random.Random(seed)
        self._version = 0

    async def run(self, round_count: int) -> list[Sample]:
        """Return the sample taken after each round."""
        for name in ("memory", "chat", "documents"):
            await self._create(name)
        await self._server.set_snapshot("memory", present=True)
        samples, altered = [], [int(share * round_count) for share in ALTERED_AT]
        for number in range(round_count):
            if number in {int(share * round_count) for share in KILLED_AT}:
                await self._server.crash()
            if number in altered:
                await self._server.set_extra_field("memory", present=altered.index(number) % 2 == 0)
            await self._round()
            await self.verify()
            samples.append(await self._server.sample())
        return samples

    async def verify(self) -> None:
        for name, expected in self.model.items():
            assert await self._server.values(name) == expected, name

    async def empty(self, name: str) -> None:
        await self._server.delete(name, "id >= 0")
        self.model[name].clear()

    async def _create(self, name: str) -> None:
        await self._server.create(name)
        self.model[name] = {}
        await self._upsert(name, range(KEYS[name]))

    async def _upsert(self, name: str, keys: Iterable[int]) -> None:
        self._version += 1
        rows = [{"id": key, "vector": vector_at(key), "value": self._version} for key in keys]
        await self._server.upsert(name, rows)
        self.model[name].update((row["id"], self._version) for row in rows)

    async def _round(self) -> None:
        server = self._server
        await self.empty("documents")
        await self._upsert("documents", range(KEYS["documents"]))
        await self._create("scratch")
        await server.set_extra_field("scratch", present=True)
        await server.drop("scratch")
        del self.model["scratch"]
        await server.set_snapshot("memory", present=False)
        await server.set_snapshot("memory", present=True)
        for tick in range(TICKS):
            await self._upsert("chat", [tick % KEYS["chat"]])
            await self._agent_turn()
            await server.tick()

    async def _agent_turn(self) -> None:
        """Forget one row, remember the one forgotten before and revise another, then search."""
        known, keys = self.model["memory"], range(KEYS["memory"])
        missing, forgotten = [key for key in keys if key not in known], self._random.choice(sorted(known))
        await self._server.delete("memory", f"id == {forgotten}")
        del known[forgotten]
        for key in (*missing, self._random.choice(sorted(known))):
            await self._upsert("memory", [key])
        x = self._random.choice(keys) + 0.25
        assert await self._server.nearest("memory", vector_at(x), 3) == sorted(known, key=lambda key: abs(key - x))[:3]


def tenths(samples: Sequence[Sample]) -> dict[str, tuple[float, float]]:
    """Return the mean of each measure over the second tenth of the run and over the last."""
    tenth = len(samples) // 10
    parts = samples[tenth : 2 * tenth], samples[-tenth:]
    means = {name: [sum(sample[name] for sample in part) / tenth for part in parts] for name in samples[0]}
    return {name: (early, late) for name, (early, late) in means.items()}


def grown(samples: Sequence[Sample]) -> dict[str, tuple[float, float]]:
    """Return the measures that are not flat.

    The WAL is a sawtooth whose mean depends on how the hourly flushes fall, so it has grown only if it exceeds its peak
    of the first half too. A tenth may hold no peak.
    """
    found = {name: (early, late) for name, (early, late) in tenths(samples).items() if late > GROWTH_MAX * early}
    tenth, wal = len(samples) // 10, [sample.get("WAL bytes", 0) for sample in samples]
    if max(wal[-tenth:]) <= GROWTH_MAX * max(wal[: len(wal) // 2]):
        found.pop("WAL bytes", None)
    return found
