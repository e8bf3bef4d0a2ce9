"""A WAL record that cannot be applied quarantines its shard. The channel's other shards go on."""

from __future__ import annotations

import re
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pymilvus import MilvusClient, MilvusException

from elanus.app.server.roles import ProcessContext, Roles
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
from tests.support.servers import LocalServer, StartRefusedError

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


def test_skipping_the_named_write_keeps_all_others(monkeypatch: pytest.MonkeyPatch, reported: list[str]) -> None:
    apply, skipped = Shard.apply, []

    def fail_on_two_rows(shard: Shard, record: Any, position: Any) -> None:
        apply(shard, record, position)
        if record.batch is not None and record.batch.row_count == 2:
            raise MemoryError("injected")

    def roles(context: ProcessContext) -> Roles:
        log = msgspec.structs.replace(context.settings.log, skip_records=", ".join(skipped))
        return Roles(replace(context, settings=msgspec.structs.replace(context.settings, log=log)))

    async def scenario(world: World) -> None:
        client, _ = await two_collections(world)
        await client.insert(rows([2, 3]))
        await client.insert(rows([4]))
        monkeypatch.setattr(Shard, "apply", fail_on_two_rows)
        await world.restart()
        (reason,) = await reasons(world, ConditionKind.QUARANTINED)
        assert "rows: 2, deletes: 2" in reason
        skipped.extend(["unknown@1", *re.findall(r"log\.skip_records=([^,]+)", reason)])
        await world.restart()
        assert await client.ids() == [1, 4]
        await client.flush()
        skipped.clear()
        await world.restart()
        assert await client.ids() == [1, 4]
        assert len(reported) == 1

    play(scenario, ONE_CHANNEL, parts=roles)


DIE_IN_APPLY = """
import os, signal, sys
from elanus.app.cli import main
from elanus.nodes.streaming.shard import Shard

apply = Shard.apply
die = lambda: os.kill(os.getpid(), signal.SIGKILL)
Shard.apply = lambda shard, *rest: die() if shard.schema.name == "c" else apply(shard, *rest)
sys.exit(main(sys.argv[4:]))
"""


@pytest.mark.extended
def test_record_that_kills_the_process_twice_quarantines_its_shard(tmp_path: Path) -> None:
    def counts(*prefix: str) -> list[int | str]:
        """Start a server, write one row to each collection that is new, and count them."""
        server = LocalServer(tmp_path, prefix=prefix)
        try:
            client, found = MilvusClient(server.wait_ready().uri), []
            for name in ("c", "other"):
                if not client.has_collection(name):
                    client.create_collection(name, dimension=2)
                    client.insert(name, [{"id": 1, "vector": [1, 0]}])
                try:
                    found.append(len(client.get(name, [1], consistency_level="Strong")))
                except MilvusException as error:
                    found.append(error.message)
            return found
        finally:
            server.kill()

    poisoned = (sys.executable, "-c", DIE_IN_APPLY)
    assert counts() == [1, 1]
    for _ in range(2):
        with pytest.raises(StartRefusedError) as refusal:
            counts(*poisoned)
        assert refusal.value.args[0] == -signal.SIGKILL
    message, other = counts(*poisoned)
    assert "the process died 2 times during the replay" in str(message) and other == 1
    for marker in (tmp_path / "jobs" / "streaming").iterdir():
        marker.unlink()
    assert counts() == [1, 1]
    assert list((tmp_path / "jobs" / "streaming").iterdir()) == []
