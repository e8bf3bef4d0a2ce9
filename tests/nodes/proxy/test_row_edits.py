"""Updates, undeletes and stable keys change rows in place, beside other writers and within every limit."""

import asyncio
import json
import random
from collections.abc import Callable
from contextlib import closing
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pymilvus
import pytest
from msgspec.structs import replace
from pymilvus import MilvusException

import elanus
from elanus.model.errors import ReadTimeoutError, ShardNotReadyError
from elanus.model.row_edits import EditRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.writes import row_edits
from elanus.quotas.errors import RateLimitError
from elanus.testing.client import FIELDS, ID, NAME, REPEATED_KEYS, VALUE, Client, row, rows, sent
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.test_history import HOUR, alter, now, restore
from tests.row_security.reference import RefusedError, Server
from tests.support.servers import LocalServer


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_edits, "PAGE_ROWS_MAX", 7)


async def edit(world: World, **body: Any) -> tuple[int, int]:
    reply = await Server(world).post(
        "/elanus/undelete" if {"asOf", "source"} & body.keys() else "/elanus/update", **body
    )
    return reply["matched"], reply["written"]


async def create(world: World, count: int, **options: Any) -> Client:
    client = Client(world)
    await client.create(shard_count=2, **options)
    await client.insert(rows(range(count)))
    return client


@pytest.mark.extended
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("seed", range(3))
def test_beside_other_writers_no_update_is_lost_and_no_row_returns(seed: int) -> None:
    async def scenario(world: World) -> None:
        client = await create(world, 90)
        rng = random.Random(seed)

        async def disturb(key: int) -> None:
            for _ in range(rng.randrange(200)):
                await asyncio.sleep(0)
            if key % 3 == 0:
                await client.delete_ids([key])
            else:
                change = {"name": "renamed"} if key % 3 == 1 else {"value": -1}
                await client.upsert([{"id": key, **change}], partial_update=True)

        (matched, written), *_ = await asyncio.gather(
            edit(world, filter="value >= 0", set={"value": 1}), *map(disturb, range(90))
        )
        assert written < matched, "no write came between the listing and the update"
        expected = [row(key, 1, name="renamed") if key % 3 == 1 else row(key, -1) for key in range(90) if key % 3]
        assert await client.rows() == expected

    play(scenario, Options(codec=True), seed=seed)


def test_an_update_destroys_no_row_that_shares_a_key() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, 2, properties=REPEATED_KEYS)
        await client.create_partition("other")
        await client.insert([row(1, 5)], partition="other")
        assert await edit(world, filter="id == 1", set={"name": None}) == (2, 2)
        assert await client.rows(partitions=("other",)) == [row(1, 5, name=None)]
        await client.insert([row(0, 7)])
        with pytest.raises(RefusedError, match="shares its primary key"):
            await edit(world, filter="value == 7", set={"name": "x"})
        assert await client.count() == 4

    play(scenario)


def test_invalid_edits_are_refused_even_if_nothing_matches() -> None:
    async def scenario(world: World) -> None:
        await create(world, 1)
        for text, body in {
            "primary key": {"set": {"id": 3}},
            "at least one": {"set": {}},
            "not nullable": {"set": {"value": None}},
            "length": {"set": {"name": "x" * 99}},
            "needs a filter": {"set": {"value": 1}, "filter": " "},
            "1100": {"set": {"value": 1}, "filter": "id < 0) or (id >= 0"},
            "not available": {"asOf": "10m"},
            "not a time": {"asOf": "yesterday"},
        }.items():
            with pytest.raises(RefusedError, match=text):
                await edit(world, **{"filter": "id < 0", **body})

    play(scenario)


@pytest.mark.usefixtures("small_pages")
def test_undelete_brings_back_only_absent_unexpired_rows() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, 10, properties={"collection.ttl.seconds": "60", "primary_key.unique": "true"})
        await world.sleep(50)
        await client.create_partition("other")
        await client.insert(rows(range(10, 100)), partition="other")
        as_of = await now(world)
        await client.delete("id >= 0")
        await client.insert([row(10, 5)])
        await client.flush()
        await world.sleep(15)
        assert await edit(world, asOf=as_of, dryRun=True) == (90, 89) and await client.count() == 1
        racing = await asyncio.gather(edit(world, asOf=as_of), edit(world, asOf=as_of))
        assert sum(written for _, written in racing) == 89
        assert await edit(world, asOf=as_of) == (90, 0)
        assert await client.rows(partitions=("other",)) == rows(range(11, 100)) and await client.count() == 90

    play(scenario)


def test_edits_obey_row_policies() -> None:
    async def scenario(world: World) -> None:
        client, server = await create(world, 4), Server(world)
        await edit(world, filter="id < 3", set={"name": "ada"})
        await server.protect()
        await server.add_policy("own", "name == $current_principal")
        assert await edit(world, filter="id >= 0", set={"value": 1}, rlsPrincipal="ada") == (3, 3)
        for caller in ({"rlsPrincipal": "ada"}, {}):
            with pytest.raises(RefusedError, match=r"1401|principal"):
                await edit(world, filter="id >= 0", set={"name": "bo"}, **caller)
        as_of = await now(world)
        await client.delete("id >= 0", skip_rls=True)
        await client.insert([row(0, 9, name="bo")], skip_rls=True)
        assert await edit(world, asOf=as_of, rlsPrincipal="ada") == (3, 2)
        assert await client.values(skip_rls=True) == {0: 9, 1: 1, 2: 1}

    play(scenario)


def test_an_update_does_not_skip_a_moved_row_of_an_unready_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        tenant = replace(NAME, is_partition_key=True, nullable=False)
        client = Client(world, fields=tuple(tenant if field is NAME else field for field in FIELDS))
        await client.create()
        await client.insert([row(0, name="ada"), row(1, name="ada")])
        query, has_moved = row_edits.RowEditor._query, False

        async def disturb(editor: Any, update: Any, entry: Any, read: Any) -> Any:
            nonlocal has_moved
            if not has_moved:
                has_moved = True
                await client.upsert([row(0, name="bo")])
            if 0 < read.at_timestamp == update.previously_listed_at:
                raise ShardNotReadyError("the shard is not serviceable yet")
            return await query(editor, update, entry, read)

        monkeypatch.setattr(row_edits.RowEditor, "_query", disturb)
        with pytest.raises(RefusedError, match="not serviceable yet; the update has written at least 1 rows"):
            await edit(world, filter="id >= 0", set={"value": 7})

    play(scenario)


@pytest.mark.extended
@pytest.mark.usefixtures("small_pages")
def test_an_update_waits_for_its_quota_reports_its_progress_and_outlasts_its_timestamp() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, 120)
        await alter(world, {"collection.queryRate.max.qps": "0.2"})
        request = EditRequest(collection="c", filter="id >= 0", values=(sent(VALUE, [1]),))
        with pytest.raises((RateLimitError, ReadTimeoutError), match="has written at least 64 rows"):
            await world.proxy.edit_rows(replace(request, timeout_s=1))
        updating = asyncio.ensure_future(world.proxy.edit_rows(request))
        while not updating.done():
            await world.sleep(4)
            await client.flush()
            await client.compact()
        assert updating.result().written_count == await client.count("value == 1") == 120
        await alter(world, {"collection.insertRate.max.mb": "0", "collection.upsertRate.max.mb": "0"})
        with pytest.raises(RefusedError, match="quota"):
            await edit(world, filter="id >= 0", set={"value": 2})

    play(scenario, Options(retention_ms=0))


@pytest.mark.usefixtures("small_pages")
def test_a_sample_is_drawn_once() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, 400)
        matched, written = await edit(world, filter="id >= 0 and random_sample(0.25)", set={"value": 1})
        assert 60 < matched == written == await client.count("value == 1") < 140
        as_of = await now(world)
        await client.delete("id >= 0")
        matched, written = await edit(world, filter="random_sample(0.25)", asOf=as_of)
        assert 60 < matched == written == await client.count() < 140

    play(scenario)


def test_an_update_ends_beside_a_writer_that_changes_one_of_its_rows_all_the_time() -> None:
    async def scenario(world: World) -> None:
        client = await create(world, 60)
        rng = random.Random(0)
        updating = asyncio.ensure_future(edit(world, filter="id >= 0", set={"name": "new"}))

        async def write() -> None:
            while not updating.done():
                await client.upsert([{"id": rng.randrange(60), "value": 1}], partial_update=True)

        await asyncio.gather(write(), write(), write())
        assert updating.result() == (60, 60) and await client.count('name == "new"') == 60

    play(scenario, Options(codec=True))


def test_an_update_sets_json_paths() -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, FieldSchema(0, "meta", DataType.JSON, nullable=True)))
        await client.create(dynamic=True)
        await client.insert([row(0, meta={"a": [1, 2], "b": 0}, extra={"x": 1}), row(1, meta={"a": [3, 4]}, extra={})])
        values = {'meta["a"][1]': 9, "meta['c']['d']": "it's", 'extra["y"]': None, "value": 5}
        assert await edit(world, filter="id >= 0", set=values) == (2, 2)
        stored = [(json.loads(each["meta"]), json.loads(each["$meta"]), each["value"]) for each in await client.rows()]
        assert stored == [
            ({"a": [1, 9], "b": 0, "c": {"d": "it's"}}, {"extra": {"x": 1, "y": None}}, 5),
            ({"a": [3, 9], "c": {"d": "it's"}}, {"extra": {"y": None}}, 5),
        ]
        for name, text in {'value["a"]': "not a JSON field", "meta[a]": "as in a filter", 'meta["a"][7]': "a"}.items():
            with pytest.raises(RefusedError, match=text):
                await edit(world, filter="id >= 0", set={name: 1})

    play(scenario)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("is_automatic", [False, True])
def test_undelete_brings_rows_back_from_a_restored_collection_with_their_keys(is_automatic: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(replace(ID, auto_id=is_automatic), *FIELDS[1:]))
        await client.create(shard_count=2, properties=HOUR)
        await client.create_partition("other")
        for partition in ("_default", "other"):
            new_rows = rows(range(100, 120) if partition == "other" else range(20))
            await client.insert(without_automatic_keys(new_rows), partition=partition)
        expected, in_other = await client.rows(), await client.ids(partitions=("other",))
        await restore(world, await now(world))
        await client.delete("value == 0")
        assert await edit(world, source="restored", filter='name != "n3"') == (39, 39)
        assert await edit(world, source="restored") == (40, 1)
        assert await client.rows() == expected and await client.ids(partitions=("other",)) == in_other

    def without_automatic_keys(new_rows: list[Any]) -> list[Any]:
        return [{name: each[name] for name in each if name != "id" or not is_automatic} for each in new_rows]

    play(scenario)


def test_undelete_obeys_the_row_policies_of_its_source_and_refuses_another_schema() -> None:
    async def scenario(world: World) -> None:
        client, server = await create(world, 4, properties=HOUR), Server(world)
        await server.protect()
        await server.add_policy("own", "name == $current_principal")
        await restore(world, await now(world))
        await client.delete("id >= 0", skip_rls=True)
        await server.protect(False)
        with pytest.raises(RefusedError, match="principal"):
            await edit(world, source="restored")
        assert await edit(world, source="restored", rlsPrincipal="n2") == (1, 1) and await client.ids() == [2]
        wider = replace(NAME, type_params={"max_length": "999"})
        other = Client(world, "other", (*FIELDS[:3], wider))
        await other.create()
        await other.insert(rows([9]))
        with pytest.raises(RefusedError, match="its field name has another type, or wider limits"):
            await edit(world, source="other")

    play(scenario)


@pytest.mark.parametrize("is_partial", [False, True])
def test_an_upsert_that_names_no_partition_finds_a_stable_key_in_any(is_partial: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(replace(ID, auto_id=True), *FIELDS[1:]))
        await client.create(shard_count=2, properties={"primary_key.stable": "true"})
        await client.create_partition("other")
        (key,) = (await client.insert([{"vector": [0, 0], "value": 0}], partition="other")).keys.values.tolist()
        reply = await client.upsert([row(1, 1, id=key)], partial_update=is_partial)
        assert reply.keys.values.tolist() == [key]
        assert await client.values() == await client.values(partitions=("other",)) == {key: 1}

    play(scenario)


def test_pages_shrink_when_rows_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_edits, "PAGE_BYTES", 200_000)

    async def scenario(world: World) -> None:
        text = FieldSchema(0, "name", DataType.VARCHAR, type_params={"max_length": "999"})
        client = Client(world, fields=(*FIELDS[:3], text))
        await client.create()
        await client.insert([row(key, name="x" * 900 * (key > 99)) for key in range(3000)])
        assert await edit(world, filter="id >= 0", set={"value": 1}) == (3000, 3000)

    play(scenario)


@pytest.mark.parametrize("is_partial", [False, True])
def test_stable_keys_stay_and_unknown_ones_are_replaced(is_partial: bool) -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(replace(ID, auto_id=True), *FIELDS[1:]))
        await client.create(shard_count=2, properties={"primary_key.stable": "true"})
        (key,) = (await client.insert([{"vector": [0, 0], "value": 0}])).keys.values.tolist()
        reply = await client.upsert([row(1, 1, id=key), row(2, 2)], partial_update=is_partial)
        same, drawn = reply.keys.values.tolist()
        assert same == key and drawn != 2 and await client.values() == {key: 1, drawn: 2}

    play(scenario)


@pytest.mark.slow
def test_the_client_needs_query_and_upsert_and_rejects_as_of_elsewhere(serve: Callable[..., LocalServer]) -> None:
    uri = serve("--set", "access.enabled=true").uri
    with closing(elanus.connect(uri, token="root:Milvus")) as root:
        root.create_collection("notes", dimension=2)
        root.insert("notes", [{"id": 1, "vector": [1, 2], "price": 1, "tag": "a"}])
        root.create_user("ada", "password1")
        root.create_role("editor")
        root.grant_role("ada", "editor")
        for privilege in ("DescribeCollection", "Query", "Upsert", "ListSnapshots"):
            root.grant_privilege_v2("editor", privilege, "notes", db_name="default")
        with closing(elanus.connect(uri, token="ada:password1")) as ada:
            assert ada.update("notes", filter="price == 1", set={"price": 2}) == {"matched": 1, "written": 1}
            assert ada.get("notes", [1], ["price", "tag"])[0] == {"id": 1, "price": 2, "tag": "a"}
            for privilege in ("Query", "Upsert"):
                root.revoke_privilege_v2("editor", privilege, "notes", db_name="default")
                with pytest.raises(MilvusException, match=privilege):
                    ada.update("notes", filter="id == 1", set={"price": 3})
                with pytest.raises(MilvusException, match=privilege):
                    ada.undelete("notes", as_of="0s")
                root.grant_privilege_v2("editor", privilege, "notes", db_name="default")
            root.create_collection("private", dimension=2)
            root.insert("private", [{"id": 2, "vector": [1, 2]}])
            with pytest.raises(MilvusException, match="Query"):
                ada.undelete("notes", source="private")
            root.grant_privilege_v2("editor", "Query", "private", db_name="default")
            assert ada.undelete("notes", source="private") == {"matched": 1, "written": 1}
        for method in (root.query, root.search, root.get, root.hybrid_search, root.query_iterator):
            with pytest.raises(MilvusException, match="does not take as_of"):
                method("notes", as_of="10m")


@pytest.mark.slow
def test_the_asynchronous_client_edits_rows(serve: Callable[..., LocalServer]) -> None:
    async def scenario(uri: str) -> None:
        client = await elanus.connect_async(uri)
        await client.create_collection("notes", dimension=2)
        await client.insert("notes", [{"id": 1, "vector": [1, 2]}])
        assert await client.update("notes", "id == 1", {"vector": np.ones(2)}) == {"matched": 1, "written": 1}
        assert await client.undelete("notes", as_of="0s") == {"matched": 1, "written": 0}
        with pytest.raises(MilvusException, match="does not take as_of"):
            await client.hybrid_search("notes", as_of="10m")
        await client.close()

    asyncio.run(scenario(serve().uri))


@pytest.mark.extended
@pytest.mark.soak
def test_a_million_rows_are_updated_within_a_gibibyte(serve: Callable[..., LocalServer]) -> None:
    count, dimension = 1_000_000, 32
    server = serve("--memory", "1G")
    with closing(elanus.connect(server.uri)) as client:
        schema = client.create_schema()
        schema.add_field("id", pymilvus.DataType.INT64, is_primary=True)
        schema.add_field("vector", pymilvus.DataType.FLOAT_VECTOR, dim=dimension)
        schema.add_field("price", pymilvus.DataType.INT64)
        client.create_collection(
            "big",
            schema=schema,
            index_params=client.prepare_index_params("vector", index_type="FLAT", metric_type="L2"),
        )
        values = np.random.default_rng(0).random(count * dimension, np.float32)
        vectors = pa.FixedSizeListArray.from_arrays(values, dimension)
        elanus.write(client, "big", pa.table({"id": np.arange(count), "vector": vectors, "price": np.arange(count)}))
        assert client.update("big", filter="price >= 0", set={"price": 7}) == {"matched": count, "written": count}
        assert client.query("big", "price == 7", ["count(*)"])[0] == {"count(*)": count}
    assert psutil.Process(server.process.pid).memory_info().rss < 2**30


def test_the_count_comes_in_time_and_the_running_page_still_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    upsert = row_edits.RowEditor._upsert

    async def scenario(world: World) -> None:
        async def stall_second_page(editor: row_edits.RowEditor, edit: Any, patch: Any) -> None:
            await world.sleep(60 if edit.written_count else 0)
            await upsert(editor, edit, patch)

        client = await create(world, 200)
        monkeypatch.setattr(row_edits, "PAGE_ROWS_MAX", 10)
        monkeypatch.setattr(row_edits.RowEditor, "_upsert", stall_second_page)
        request = EditRequest(collection=client.name, filter="id >= 0", values=(sent(VALUE, [-7]),), timeout_s=30)
        async with asyncio.timeout(request.timeout_s):
            with pytest.raises(ReadTimeoutError, match="has written at least 64 rows"):
                await world.proxy.edit_rows(request)
        await world.sleep(200)
        assert await client.count("value == -7") == 64 + 10

    play(scenario)
