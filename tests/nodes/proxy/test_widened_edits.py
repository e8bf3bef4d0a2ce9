"""A misspelt dynamic key widens no delete or update, and an undelete brings back no row that an upsert has replaced."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.model.errors import BadParameterError
from elanus.model.requests import AlterPropertiesRequest
from elanus.model.row_policies import PutRowPolicyRequest, RowAction
from elanus.nodes.proxy.writes import replaced_keys
from elanus.testing.client import FIELDS, ID, Client, row
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.test_history import HOUR, now, restore
from tests.nodes.proxy.test_row_edits import edit
from tests.row_security.reference import RefusedError, Server


async def create_with_keys(world: World) -> Client:
    client = Client(world)
    await client.create(shard_count=2, dynamic=True)
    await client.insert([row(key, status="keep" if key % 2 else "drop", tags=[]) for key in range(6)])
    await client.create_partition("other")
    await client.insert([row(6, name=None, rare=1)], partition="other")
    return client


def test_a_misspelt_key_is_refused() -> None:
    async def scenario(world: World) -> None:
        client = await create_with_keys(world)
        for text in (
            'stauts != "keep"',
            'not (stauts == "keep" and id >= 0)',
            'not (stauts like "k%") and random_sample(0.5)',
            'stauts["a"] not in [1, 2]',
            "(stauts + 1) != (3)",
            "array_length(stauts) == 0",
            'name != "" or stauts != 1',  # Only the row without a name needs the key.
            'exists status and $meta["stauts"] != 1',
        ):
            with pytest.raises(BadParameterError, match="`stauts is null or"):
                await client.delete(text)
            with pytest.raises(RefusedError, match="`stauts is null or"):
                await edit(world, filter=text, set={"value": 1})
        with pytest.raises(BadParameterError, match=r'\$meta\["a \\"b"\] is null'):
            await client.delete(r'$meta["a \"b"] != 1')
        assert await client.count("value == 0") == 7

    play(scenario, Options(codec=True))


def test_other_filters_pass() -> None:
    async def scenario(world: World) -> None:
        client = await create_with_keys(world)
        for text, count in {
            'status != "keep"': 4,
            "array_length(tags) == 0": 7,
            "stauts == 1": 0,
            "id < 0 and stauts != 1": 0,
            "id >= 0 or stauts != 1": 7,
            "not (not (stauts == 1))": 0,
            "stauts is null or stauts != 1": 7,
            "exists stauts and stauts != 1": 0,
        }.items():
            assert await edit(world, filter=text, set={"value": 1}, dryRun=True) == (count, count), text
        assert (await client.delete("rare != 1", partition="_default")).delete_count == 6
        await client.delete_ids([6])
        assert (await client.delete("stauts != 1")).delete_count == 0

    play(scenario)


def test_only_rows_of_the_caller_show_a_key() -> None:
    async def scenario(world: World) -> None:
        client = await create_with_keys(world)
        await Server(world).protect()
        for name, action, using in (("own", RowAction.DELETE, "id in [0, 1]"), ("all", RowAction.QUERY, "true")):
            with pytest.raises(ElanusError, match="rare is null" if name == "all" else "polic"):
                await client.delete("rare != 1", principal="ann")
            policy = PutRowPolicyRequest(collection="c", name=name, actions=(action,), using=using)
            await world.proxy.put_row_policy(policy)
        assert (await client.delete("rare != 1", principal="ann")).delete_count == 2

    play(scenario)


async def create_automatic(world: World) -> tuple[Client, list[Any]]:
    client = Client(world, fields=(replace(ID, auto_id=True), *FIELDS[1:]))
    await client.create(shard_count=2, properties=HOUR)
    reply = await client.insert([{"vector": [0, 0], "value": value} for value in range(8)])
    return client, reply.keys.values.tolist()


async def upsert(client: Client, key: int, value: int) -> int:
    return int((await client.upsert([row(0, value, id=key)])).keys.values[0])


@pytest.mark.parametrize("compacts", [False, True])
def test_an_undelete_skips_the_old_versions_of_upserted_rows(compacts: bool) -> None:
    async def scenario(world: World) -> None:
        async def undelete() -> list[int]:
            if compacts:
                await client.flush()
                await client.compact()
            planned = await edit(world, asOf=as_of, dryRun=True)
            assert await edit(world, asOf=as_of) == planned
            return sorted((await client.values()).values())

        client, keys = await create_automatic(world)
        as_of = await now(world)
        await upsert(client, await upsert(client, keys[0], 10), 20)
        await client.insert([{"vector": [0, 0], "value": 9}])
        await client.delete("1 <= value <= 3")
        await upsert(client, keys[4], 14)
        await client.delete_ids(keys[5:6])
        assert await undelete() == [1, 2, 3, 5, 6, 7, 9, 14, 20]
        await world.sleep(5)
        await upsert(client, keys[1], 11)
        await client.delete_ids(keys[2:3])
        assert await undelete() == [2, 3, 5, 6, 7, 9, 11, 14, 20]

    play(scenario, Options(codec=compacts))


def test_an_undelete_from_a_source_is_refused_beside_new_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replaced_keys, "COMPARED_KEYS_MAX", 2)

    async def scenario(world: World) -> None:
        client, keys = await create_automatic(world)
        await restore(world, await now(world))
        await client.delete_ids(keys[:1])
        assert await edit(world, source="restored") == (8, 1)
        await client.delete_ids(keys[:1])
        await upsert(client, keys[1], 11)
        with pytest.raises(RefusedError, match=r"primary_key\.stable on both"):
            await edit(world, source="restored")
        assert await client.count() == 7
        for name in ("c", "restored"):
            request = AlterPropertiesRequest(collection=name, properties={"primary_key.stable": "true"})
            await world.proxy.alter_collection(request)
        assert await edit(world, source="restored", filter="value == 0") == (1, 1)

    play(scenario)
