"""A page is refused if one of its names meant something else at its timestamp, and otherwise has the same rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from elanus.model import name_changes
from elanus.model.errors import RequestError
from elanus.model.requests import AddFieldRequest, Consistency, QueryRequest
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.types import DataType
from elanus.testing.client import STRONG, Client, python_values, row
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.test_history import alter


async def change(world: World, step: str) -> None:
    """Add (`+name`) or drop (`-name`) a field."""
    name = step[1:]
    if name == "$meta":
        await alter(world, {"dynamicfield.enabled": str(step[0] == "+")})
    elif step[0] == "+":
        field = FieldSchema(0, name, DataType.INT64, nullable=True)
        await world.proxy.add_field(AddFieldRequest(collection="c", field=field))
    else:
        await world.proxy.change_schema(ChangeSchemaRequest(collection="c", change=DropField(name)))


async def read(client: Client, text: str, outputs: Sequence[str], timestamp: int = 0) -> tuple[int, dict[str, Any]]:
    consistency = Consistency(guarantee_timestamp=timestamp) if timestamp else STRONG
    reply = await client.query(text, tuple(outputs), consistency=consistency, iterator=True, limit=100)
    return reply.session_timestamp, {output.field.name: python_values(output.column) for output in reply.fields}


@pytest.mark.parametrize(
    ("steps", "text", "outputs", "is_refused"),
    [
        ("+version", "version == 1", "id", True),
        ("+version", "version == 1 or version == 2 or version == 3", "id", True),
        ("+version", "version in []", "id", True),
        ("+version", "id > 0", "version", True),
        ("+version", '$meta["version"] == 1', '$meta["version"]', False),
        ("+version", "value == 7 and name != 'version'", "*", False),
        ("+other", "version == 1", "version value", False),
        ("-value", "value == 7", "id", True),
        ("-value", "id > 0", "value", True),
        ("-value", "id > 0", "*", True),
        ("-value", "version == 1", "name", False),
        ("-value +value", "value == 7", "id", True),
        ("-value +value", "id > 0", "value $meta", True),
        ("-$meta +$meta", "version == 1", "id", True),
        ("-$meta +$meta", "id > 0", "$meta", True),
        ("-$meta +$meta", "value == 7 and starts_with(name, 'n')", "name", False),
        ("-$meta +version", "version == 1", "id", True),
    ],
)
def test_a_page_is_refused_or_unchanged(steps: str, text: str, outputs: str, is_refused: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(dynamic=True, shard_count=2)
        await client.insert([row(key, 7, version=1) for key in range(1, 10)])
        timestamp, columns = await read(client, text, outputs.split())
        for step in steps.split():
            await change(world, step)
        if is_refused:
            with pytest.raises(RequestError, match="meant something else"):
                await read(client, text, outputs.split(), timestamp)
        else:
            assert (await read(client, text, outputs.split(), timestamp))[1] == columns
        new_timestamp, new_columns = await read(client, text, outputs.split())
        assert (await read(client, text, outputs.split(), new_timestamp))[1] == new_columns

    play(scenario, Options(codec=True))


def test_a_name_that_meant_nothing_and_an_export_of_both_meanings_are_served() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(1)])
        timestamp, _ = await read(client, "", ["id"])
        await change(world, "+version")
        await change(world, "+$meta")
        await change(world, "+other")
        assert (await read(client, "version is null", ["version"], timestamp))[1]["version"] == [None]
        assert (await read(client, "", ["other", "$meta"], timestamp))[1]["other"] == [None]

    play(scenario)


def test_reads_from_before_a_forgotten_drop_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_changes, "DROPPED_NAMES_MAX", 1)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(dynamic=True)
        await client.insert([row(1, 7)])
        timestamp, _ = await read(client, "value == 7", ["id"])
        await change(world, "-value")
        await change(world, "-name")
        with pytest.raises(RequestError, match="meant something else"):
            await read(client, "value == 7", ["id"], timestamp)

    play(scenario)


def test_a_dropped_group_field_does_not_become_a_dynamic_key() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(dynamic=True)
        await client.insert([row(1, 7)])
        timestamp, _ = await read(client, "", ["id"])
        await change(world, "-value")
        params, then = {"group_by_fields": "value", "iterator": "true"}, Consistency(guarantee_timestamp=timestamp)
        with pytest.raises(RequestError, match="meant something else"):
            await world.proxy.query(
                QueryRequest(collection="c", output_fields=("count(*)",), params=params, consistency=then)
            )

    play(scenario)
