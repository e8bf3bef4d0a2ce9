"""A read that a write, an iterator or an export depends on is complete, or it fails and names the partition."""

import pytest

from elanus.base.errors import ElanusError, UnavailableError
from elanus.model.errors import PartitionNotLoadedError
from elanus.model.requests import (
    CollectionRequest,
    Comparison,
    Consistency,
    LoadRequest,
    MissingRow,
    QueryRequest,
    WriteCondition,
)
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.testing.client import REPEATED_KEYS, Client, row, rows
from elanus.testing.harness.standalone import World, play


async def create(world: World, properties: dict[str, str] | None = None) -> Client:
    client = Client(world)
    await client.create(shard_count=2, properties=properties or {})
    await client.create_partition("cold")
    await client.insert(rows(range(5), 9))
    await client.insert(rows(range(5, 10), 9), partition="cold")
    return client


async def start_iterator(client: Client) -> Consistency:
    return Consistency(guarantee_timestamp=(await client.query(iterator=True, limit=1)).session_timestamp)


@pytest.mark.parametrize("is_unique", [False, True])
@pytest.mark.parametrize("proxy_checks", [True, False])
def test_writes_do_not_take_a_released_partition_for_empty(
    is_unique: bool, proxy_checks: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not proxy_checks:  # as with a stale cache
        monkeypatch.setattr(CollectionEntry, "require_partitions", lambda *_: None)

    async def scenario(world: World) -> None:
        client = await create(world, {"primary_key.unique": str(is_unique)})
        await client.release("cold")
        partition = "" if is_unique else "cold"
        newer = WriteCondition("value", Comparison.GREATER, MissingRow.INSERT)
        error, text = (PartitionNotLoadedError, "cold") if proxy_checks else (UnavailableError, "partition")
        for write in (
            client.upsert([row(5)], partial_update=True, partition=partition),
            client.upsert([row(6, 1)], condition=newer, partition=partition),
            client.delete("value == 9"),
        ):
            with pytest.raises(error, match=text):
                await write
        assert (await client.delete("value == 9", partition="_default")).delete_count == 5
        await client.load()
        assert await client.rows() == rows(range(5, 10), 9)

    play(scenario)


@pytest.mark.parametrize("change", ["release", "load another", "drop", "truncate"])
@pytest.mark.parametrize("restarts", [False, True])
def test_an_iterator_fails_if_it_loses_rows_and_a_new_one_does_not(change: str, restarts: bool) -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        pinned = await start_iterator(client)
        if change == "truncate":
            await world.proxy.truncate_collection(CollectionRequest(collection="c"))
        elif change == "load another":
            await client.release()
            await client.load("_default")
        else:
            await client.release("cold")
        if change == "drop":
            await client.drop_partition("cold")
        if restarts:
            await world.crash()
        with pytest.raises(ElanusError, match="truncated" if change == "truncate" else "cold"):
            await client.ids(iterator=True, consistency=pinned)
        remaining = [] if change == "truncate" else list(range(5))
        assert await client.ids(iterator=True, consistency=await start_iterator(client)) == remaining
        if remaining:
            assert await client.ids(iterator=True, consistency=pinned, partitions=("_default",)) == remaining

    play(scenario)


def test_a_partial_upsert_keeps_the_fields_that_are_not_loaded() -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        await client.flush()
        await client.release()
        await world.proxy.load(LoadRequest(collection="c", load_fields=("id", "vector")))
        await client.upsert([{"id": 1, "value": 2}], partial_update=True)
        await client.load()
        assert await client.rows("id == 1") == [row(1, 2)]

    play(scenario)


def test_an_export_needs_every_partition() -> None:
    async def scenario(world: World) -> None:
        await (await create(world)).release("cold")
        with pytest.raises(PartitionNotLoadedError, match="cold"):
            await world.proxy.query(QueryRequest(collection="c", params={"all_partitions": "True", "limit": "1"}))

    play(scenario)


@pytest.mark.parametrize("filter", ["", "value == 1"])
def test_a_search_iterator_returns_the_fields_of_the_row_that_it_ranked(filter: str) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(shard_count=2, properties=REPEATED_KEYS)
        await client.insert(rows(range(4), 1))
        await client.insert([row(50 + key, 2, id=key) for key in range(4)])
        params = {"iterator": "True", "search_iter_v2": "True", "search_iter_batch_size": "10"}
        assert await client.search_rows([0, 0], filter=filter, output_fields=("*",), params=params) == rows(range(4), 1)

    play(scenario)


def test_pruning_keeps_the_trailing_nuls_of_a_constant() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(1, name="ada\0\0"), row(2, name="bo")])
        await client.flush()
        await world.settle()
        for filter in ("name == {text}", "name <= {text}"):
            assert await client.ids(filter, templates={"text": "ada\0\0"}) == [1]

    play(scenario)
