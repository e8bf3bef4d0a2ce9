"""A WAL record that cannot be applied quarantines its shard. The channel's other shards go on."""

from __future__ import annotations

from typing import Any

import pytest

from elanus.base.errors import OutcomeUnknownError, QuarantinedError
from elanus.base.runtime.tasks import LoopTasks
from elanus.model.health import ConditionKind
from elanus.model.requests import AddFieldRequest, CollectionRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.streaming.shard import Shard
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.containment.stores import reasons
from tests.nodes.node_calls import refused, run

ONE_CHANNEL = Options(pchannel_count=1, log_file_bytes_max=1024, codec=True)


@pytest.fixture
def reported(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Collect contained errors of every start."""
    names: list[str] = []
    monkeypatch.setattr(LoopTasks, "report", lambda self, name, error: names.append(name))
    return names


def break_after(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    """Make a method of the shards of `c` fail after it has changed the shard."""
    original = getattr(Shard, method)

    def broken(shard: Shard, *arguments: Any) -> None:
        original(shard, *arguments)
        if shard.schema.name == "c":
            raise MemoryError("injected")

    monkeypatch.setattr(Shard, method, broken)


async def two_collections(world: World) -> tuple[Client, Client]:
    clients = Client(world), Client(world, "other")
    for client in clients:
        await client.create()
        await client.insert(rows([1]))
    return clients


def test_poisoned_shard_is_quarantined_at_every_start_and_can_be_dropped(
    monkeypatch: pytest.MonkeyPatch, reported: list[str]
) -> None:
    async def scenario(world: World) -> None:
        client, other = await two_collections(world)
        break_after(monkeypatch, "apply")
        await refused(client.insert(rows([2])), OutcomeUnknownError, "MemoryError: injected")
        for number in (2, 3):
            stats = world.proxy.collection_row_count(CollectionRequest(collection="c"))
            for call in (client.count(), client.insert(rows([3])), client.flush(), stats):
                await refused(call, QuarantinedError, "MemoryError: injected")
            assert len(await reasons(world, ConditionKind.QUARANTINED)) == 1
            await other.insert(rows([number]))
            await other.flush()
            await world.restart()
        assert len(reported) == 3
        await client.drop()
        assert await reasons(world, ConditionKind.QUARANTINED) == []
        await world.restart()
        assert await other.ids() == [1, 2, 3]
        assert await reasons(world, ConditionKind.QUARANTINED) == []

    play(scenario, ONE_CHANNEL)


@pytest.mark.parametrize("method", ["apply", "apply_change"])
def test_replay_restores_a_shard_whose_error_has_passed(method: str, reported: list[str]) -> None:
    async def scenario(world: World) -> None:
        client, other = await two_collections(world)
        with pytest.MonkeyPatch.context() as patch:
            break_after(patch, method)
            if method == "apply":
                await refused(client.insert(rows([2])), OutcomeUnknownError)
            else:
                await client.insert(rows([2]))
            extra = FieldSchema(0, "extra", DataType.INT64, nullable=True, default=7)
            await world.proxy.add_field(AddFieldRequest(collection="c", field=extra))
        await refused(client.count(), QuarantinedError, "restart the server")
        for number in range(2, 6):  # must not truncate the quarantined shard's records
            await other.insert(rows([number]))
            await other.flush()
        await world.restart()
        assert await client.rows(fields=("extra",)) == [{"id": 1, "extra": 7}, {"id": 2, "extra": 7}]
        assert len(reported) == 1

    run(scenario, ONE_CHANNEL)
