"""No write changes, removes or shadows a row that its principal may not change."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from typing import Any

import pytest

from elanus.model.columns import Column
from elanus.model.errors import SchemaChangedError
from elanus.model.requests import CollectionRequest
from elanus.nodes.protocols.contracts import ShardWrite
from elanus.nodes.proxy.writes.protected import ProtectedWriter
from elanus.objects import paths
from elanus.testing.client import ID, REPEATED_KEYS, Client, sent
from elanus.testing.harness.standalone import World, play
from tests.row_security.reference import (
    PRINCIPALS,
    RefusedError,
    Row,
    Server,
    permits,
    random_policies,
    random_row,
    random_tags,
)

KEYS = range(24)


async def _stored(server: Server) -> dict[int, Row]:
    names = list(random_row(random.Random(), 0))
    found = await server.post("entities/query", filter="id >= 0", outputFields=names, skipRls=True)
    assert len(found) == (await server.post("entities/query", outputFields=["count(*)"], skipRls=True))[0]["count(*)"]
    return {row["id"]: row for row in found}


def _plain(row: Row) -> Row:
    """Return the values that the comparison needs; REST wraps arrays."""
    return {key: value for key, value in row.items() if key not in ("teams", "vector")}


@pytest.mark.parametrize(
    "seed",
    [
        0,
        *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 7)),
        *(pytest.param(seed, marks=[pytest.mark.extended, pytest.mark.soak]) for seed in range(7, 100)),
    ],
)
def test_random_writes_follow_the_reference(seed: int) -> None:
    rng = random.Random(seed)
    policies = {action: random_policies(rng) for action in ("insert", "upsert", "delete")}
    tags = {principal: random_tags(rng) for principal in PRINCIPALS}
    rows = {key: random_row(rng, key) for key in KEYS[::2]}

    async def step(server: Server, principal: str) -> None:
        def may(action: str, row: Row) -> bool:
            return permits(policies[action], row, principal, tags[principal])

        kind, keys = rng.choice(("insert", "upsert", "patch", "delete", "delete")), rng.sample(KEYS, rng.randint(1, 2))
        if kind == "delete":
            by_key = rng.random() < 0.7
            matching = [key for key, row in rows.items() if (key in keys if by_key else row["weight"] == 2)]
            gone = [key for key in matching if may("delete", rows[key])]
            filter = f"id in {keys}" if by_key else "weight == 2"
            assert await server.post("entities/delete", filter=filter, rlsPrincipal=principal) == {
                "deleteCount": len(gone)
            }
            for key in gone:
                del rows[key]
            return
        data = new = [random_row(rng, key) for key in keys]
        if kind == "patch":
            data = [{"id": row["id"], "level": row["level"]} for row in new if row["id"] in rows]
            new = [rows[patch["id"]] | patch for patch in data]
        action = "insert" if kind == "insert" else "upsert"
        is_allowed = all(may(action, row) and (row["id"] not in rows or may("upsert", rows[row["id"]])) for row in new)
        more = {"partialUpdate": kind == "patch"} if action == "upsert" else {}
        try:
            await server.post(f"entities/{action}", data=data, rlsPrincipal=principal, **more)
        except RefusedError as error:
            # To a partial upsert, a foreign row is a missing one, which it has too few fields to create.
            assert not (new and is_allowed) and (kind == "patch" or str(error).startswith("1401")), error
        else:
            assert is_allowed
            rows.update({row["id"]: row for row in new})

    async def scenario(world: World) -> None:
        server = Server(world)
        await server.create(properties={"primary_key.unique": True, "rls.enabled": True})
        await server.post("entities/insert", data=list(rows.values()), skipRls=True)
        for action, own in policies.items():
            await server.add_policies(own, [action])
        for principal in PRINCIPALS:
            await server.set_tags(principal, **tags[principal])
        for turn in range(40):
            await step(server, rng.choice(PRINCIPALS))
            if turn % 20 == 10:
                await Client(world).flush()
            stored = await _stored(server)
            assert {key: _plain(row) for key, row in stored.items()} == {key: _plain(row) for key, row in rows.items()}

    play(scenario, seed=seed)


def _row(key: int, owner: str | None) -> Row:
    return random_row(random.Random(key), key, owner=owner)


async def _owned(world: World, properties: dict[str, str] | None = None, **schema: Any) -> Server:
    server = Server(world)
    await server.create(properties={"rls.enabled": True, **(properties or {})}, **schema)
    await server.add_policy("own")
    return server


def test_a_foreign_key_cannot_be_reused_and_nothing_is_half_written() -> None:
    async def scenario(world: World) -> None:
        server = await _owned(world, REPEATED_KEYS)
        await server.post("entities/insert", data=[_row(1, "bo"), _row(2, None)], skipRls=True)
        own = [_row(key, "ada") for key in range(10, 20)]
        for path in ("entities/insert", "entities/upsert", "/v1/vector/insert", "/v1/vector/upsert"):
            for key in (1, 2):
                with pytest.raises(RefusedError, match=f"1401: .* denied by RLS using expression: primary key {key} "):
                    await server.post(path, data=[*own, _row(key, "ada")], rlsPrincipal="ada")
            with pytest.raises(RefusedError, match=r"1401: .* denied by RLS check expression at row 10"):
                await server.post(path, data=[*own, _row(3, "bo")], rlsPrincipal="ada")
            with pytest.raises(RefusedError, match="rls_principal is required"):
                await server.post(path, data=own)
        with pytest.raises(RefusedError, match="primary key 1 is taken"):
            await server.post("entities/upsert", data=[_row(1, "ada")], partialUpdate=True, rlsPrincipal="ada")
        await server.post("/v1/vector/delete", id=[1, 2], rlsPrincipal="ada")
        assert await server.ids() == [1, 2]

        # Rows of two owners can share a key only if the policies were skipped. A delete would remove both.
        await server.post("entities/insert", data=[_row(1, "ada"), _row(4, "ada")], skipRls=True)
        assert await server.post("entities/delete", filter="id > 0", rlsPrincipal="ada") == {"deleteCount": 1}
        assert await server.ids("bo") == [1]

    play(scenario)


@pytest.mark.parametrize("path", ["entities/delete", "entities/upsert", "entities/insert", "patch"])
def test_a_write_that_races_with_a_change_of_owner_touches_nothing_foreign(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        server = await _owned(world, shards=1)
        if path != "entities/insert":
            await server.post("entities/insert", data=[_row(1, "ada")], rlsPrincipal="ada")
        authorize = ProtectedWriter.authorize

        async def overtaken(*arguments: Any) -> ShardWrite | None:
            monkeypatch.undo()
            record = await authorize(*arguments)
            await server.post("entities/upsert", data=[_row(1, "bo")], skipRls=True)
            return record

        monkeypatch.setattr(ProtectedWriter, "authorize", overtaken)
        rows = {"data": [_row(1, "ada")], "partialUpdate": path == "patch"}
        body = {"filter": "id == 1"} if path == "entities/delete" else rows
        with suppress(RefusedError):
            await server.post("entities/upsert" if path == "patch" else path, rlsPrincipal="ada", **body)
        assert [row["owner"] for row in (await _stored(server)).values()] == ["bo"]

    play(scenario)


def test_a_write_needs_every_partition_that_could_hold_its_key() -> None:
    async def scenario(world: World) -> None:
        server, client = await _owned(world, shards=1), Client(world)
        await client.create_partition("other")
        await server.post("entities/insert", data=[_row(1, "bo")], partitionName="other", skipRls=True)
        await client.release("other")
        with pytest.raises(RefusedError, match=r"partition not loaded.partition=other"):
            await server.post("entities/insert", data=[_row(1, "ada")], rlsPrincipal="ada")
        await client.load("other")
        await server.post("entities/insert", data=[_row(2, "ada")], rlsPrincipal="ada")
        await client.release()
        with pytest.raises(RefusedError, match="collection not loaded"):
            await server.post("entities/upsert", data=[_row(1, "ada")], rlsPrincipal="ada")

    play(scenario)


def test_a_shard_refuses_a_record_that_no_policy_has_checked() -> None:
    async def scenario(world: World) -> None:
        await _owned(world, shards=1)
        described = await world.proxy.describe_collection(CollectionRequest(collection="c"))
        keys: Column = sent(ID, [1]).column
        write = ShardWrite(vchannel=described.virtual_channels[0], schema_version=0, delete_keys=keys)
        with pytest.raises(SchemaChangedError):
            await world.process.streaming.write(write)

    play(scenario)


def test_a_bulk_import_checks_every_row() -> None:
    async def run_import(server: Server, owners: list[str], **options: Any) -> dict[str, Any]:
        name = "-".join(owners) + ".json"
        rows = [{key: value for key, value in _row(0, owner).items() if key != "id"} for owner in owners]
        await server.world.process.objects.put(paths.imported(name) or "", json.dumps(rows).encode())
        job = await server.post("jobs/import/create", files=[[name]], options=options)
        while (state := await server.post("jobs/import/describe", **job))["state"] not in ("Completed", "Failed"):
            await server.world.sleep(0.5)
        return dict(state)

    async def scenario(world: World) -> None:
        server = await _owned(world, auto_id=True, shards=1)
        with pytest.raises(RefusedError, match="rls_principal is required"):
            await run_import(server, ["cy"])
        failed = await run_import(server, ["ada", "bo"], rls_principal="ada")
        assert "denied by RLS check expression at row 1" in failed["reason"]
        await run_import(server, ["ada", "ada"], rls_principal="ada")
        await run_import(server, ["bo"], skip_rls=True)
        await world.settle()
        assert [len(await server.ids(principal)) for principal in ("ada", "bo", "")] == [2, 1, 3]

        await server.post("collections/alter_properties", properties={"allow_insert_auto_id": True})
        with pytest.raises(RefusedError, match="cannot check who owns the keys"):
            await run_import(server, ["ada"], rls_principal="ada")

    play(scenario)
