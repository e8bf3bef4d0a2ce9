"""Fields are added, filled and dropped under reads and crashes; every result follows exactly one schema."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from elanus.base.errors import ElanusError
from elanus.model.requests import AddFieldRequest, CollectionRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.types import DataType
from elanus.nodes.streaming.shard import Shard
from elanus.testing.client import FIELDS, Client, rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from tests.testing.sim.timeouts import answered

ROWS = 12
ROUNDS = 4
FAULTS = ("coordinator-1", "coordinator-2", "streaming-1", "streaming-2")
FIELD = FieldSchema(0, "mark", DataType.INT64, nullable=True)


class Evolver:
    """Repeatedly adds and drops the field `mark`, which holds the round number in all rows or in none."""

    def __init__(self, cluster: VirtualCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._client = Client(cluster)
        self._round = 0
        self._is_over = False

    async def run(self) -> None:
        """Run all rounds, with concurrent readers and faults."""
        await self._client.create(shard_count=2, dynamic=True)
        await self._client.upsert(rows(range(ROWS)))
        self._client.fields = (*FIELDS, FIELD)
        readers = [asyncio.ensure_future(self._read()) for _ in range(2)]
        for self._round in range(1, ROUNDS + 1):
            await self._until(True, lambda: self._client.proxy.add_field(AddFieldRequest(collection="c", field=FIELD)))
            assert await answered(self._cluster, self._marks) == {None}, (
                "a field that has come back holds what it held before"
            )
            await answered(self._cluster, self._fill)
            if self._rng.random() < 0.5:
                await answered(self._cluster, self._client.flush)
            assert await answered(self._cluster, self._marks) == {self._round}
            if self._rng.random() < 0.5:
                self._cluster.crash(self._rng.choice(FAULTS))
            change = ChangeSchemaRequest(collection="c", change=DropField("mark"))
            await self._until(False, lambda: self._client.proxy.change_schema(change))  # noqa: B023
        self._is_over = True
        await asyncio.gather(*readers)

    async def _fill(self) -> None:
        changed = [{"id": key, "mark": self._round} for key in range(ROWS)]
        await self._client.upsert(changed, partial_update=True)

    async def _marks(self) -> set[Any]:
        return {one["mark"] for one in await self._client.rows("", ("mark",))}

    async def _read(self) -> None:
        """Filter by the value that rows get one by one and lose all at once."""
        while not self._is_over:
            seen, number = 0, self._round
            while number == self._round and not self._is_over:
                try:
                    found = len(await self._client.ids(f"mark == {number}"))
                except ElanusError:
                    found = seen
                else:
                    assert found >= seen or found == 0, f"{found} of {ROWS} rows have a field that goes"
                seen = max(seen, found) if found else 0
                await self._cluster.sleep(0.01)

    async def _until(self, is_there: bool, call: Callable[[], Awaitable[None]]) -> None:
        """Retry a DDL operation, whose replies may be lost, until it has taken effect."""

        async def has_field() -> bool:
            described = await self._client.proxy.describe_collection(CollectionRequest(collection="c"))
            return described.schema.field("mark") is not None

        while await answered(self._cluster, has_field) is not is_there:
            try:
                await call()
            except ElanusError:
                await self._cluster.sleep(0.1)


def play(seed: int) -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        await Evolver(cluster, random.Random(seed)).run()

    simulate(scenario, seed=seed)


@pytest.mark.extended
def test_schema_changes_are_atomic() -> None:
    play(0)


def highest_id_of_all(schema: CollectionSchema) -> int:
    """Mutant: ignore the ids of dropped fields."""
    return 1 + max(field.field_id for field in schema.fields)


SWITCHED_OFF: dict[str, tuple[Any, str, Any]] = {
    "id-of-a-dropped-field-given-again": (CollectionSchema, "next_field_id", property(highest_id_of_all)),
    "read-by-names-that-have-changed": (Shard, "check_meaning", lambda self, read: None),
}


@pytest.mark.extended
@pytest.mark.parametrize("rule", SWITCHED_OFF)
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*SWITCHED_OFF[rule])
    with pytest.raises(AssertionError, match="a field that"):
        for seed in range(3):
            play(seed)
