"""Every property key of Milvus 2.6 and 3 is honoured, rejected, or harmless for a stated reason."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from elanus.model.errors import BadParameterError, RequestError, UnsupportedError
from elanus.model.properties import HARMLESS, PROPERTIES, REJECTED
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest, DatabaseRequest, IndexRequest
from elanus.nodes.protocols.contracts import denials
from elanus.testing.harness.standalone import World, play
from tests.nodes.node_calls import Client, refused, rows
from tests.nodes.proxy.fake_roles import Bench
from tests.nodes.proxy.requests import ID, VECTOR, collection, schema
from tests.row_security.reference import Server

_RATES = ("insertRate.%s.mb", "upsertRate.%s.mb", "deleteRate.%s.mb", "bulkLoadRate.%s.mb")
_RATES += ("queryRate.%s.qps", "searchRate.%s.vps")
DENIED = ("writing", "reading", "ddl", "collectionDDL", "partitionDDL", "index", "flush", "compaction")
MILVUS_KEYS = {
    *"""
    allow_insert_auto_id cipher.enabled cipher.ezID cipher.key collection.autocompaction.enabled collection.description
    collection.diskProtection.diskQuota.mb collection.external_source collection.external_spec
    collection.function.allowInsertNonBM25FunctionOutputs collection.insert.idempotency.enabled
    collection.on.truncating collection.replica.number collection.resource_groups collection.shardNum
    collection.shardSplitMode collection.ttl.seconds consistency_level database.diskQuota.mb database.max.collections
    database.replica.number database.resource_groups disable_func_runtime_check dynamicfield.enabled field.description
    field.skipLoad index.nonEncoding indexoffsetcache.enabled lazyload.enabled load_priority local_format max_field_id
    mmap.enabled namespace.enabled namespace.mode namespace.sharding.enabled partition.diskProtection.diskQuota.mb
    partitionkey.isolation query_mode replicate.endTS replicate.id rls.enabled rls.force timezone ttl_field warmup
    warmup.scalarField warmup.scalarIndex warmup.vectorField warmup.vectorIndex
    """.split(),  # noqa: SIM905 - one key per line would fill a page
    *(f"collection.{rate % bound}" for rate in _RATES for bound in ("min", "max")),
    *(f"database.force.deny.{what}" for what in DENIED),
}
"""The property keys in Milvus's `pkg/common/common.go`."""


def test_every_key_of_milvus_is_declared_rejected_or_harmless() -> None:
    assert {*PROPERTIES, *REJECTED, *HARMLESS} >= MILVUS_KEYS
    assert REJECTED.keys().isdisjoint({*PROPERTIES, *HARMLESS}) and {*REJECTED, *HARMLESS} <= MILVUS_KEYS
    assert [denials({f"database.force.deny.{what}": "true"}) for what in DENIED] == [(what,) for what in DENIED]


def test_an_index_is_created_again_after_its_properties_have_changed() -> None:
    async def scenario(world: World) -> None:
        client, params = Client(world), {"index_type": "BITMAP", "mmap.enabled": "true"}
        await client.create(load=False)
        await client.index("value", params)
        altered = {"mmap.enabled": "false", "indexoffsetcache.enabled": "true", "warmup": "async"}
        await world.proxy.alter_collection(
            AlterPropertiesRequest(collection="c", index_name="value", properties=altered)
        )
        await client.index("value", params)
        (index,) = await world.proxy.describe_index(IndexRequest(collection="c", index_name="value"))
        assert altered.items() <= index.params.items()
        with pytest.raises(RequestError, match="at most one distinct index"):
            await client.index("value", {"index_type": "STL_SORT"})
        described = await Server(world).post("/v2/vectordb/collections/describe")
        assert [index["fieldName"] for index in described["indexes"]] == ["vector", "value"]

    play(scenario)


@pytest.mark.parametrize("value", ["true", "TRUE", "1", "partition"])
def test_rejected_keys_are_never_stored(value: str) -> None:
    async def main() -> None:
        bench = Bench()
        await collection(
            bench, schema(ID, VECTOR), load=False, properties=dict.fromkeys(REJECTED, "") | {"rls.enabled": "false"}
        )
        for key in REJECTED:
            properties = {key: value}
            for call in (
                collection(bench, schema(ID, VECTOR), load=False, properties=properties),
                bench.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties)),
                bench.proxy.create_database(DatabaseRequest(database="d", properties=properties)),
                bench.proxy.alter_database(DatabaseRequest(database="default", properties=properties)),
            ):
                with pytest.raises((UnsupportedError, BadParameterError), match=key.partition(".")[0]):
                    await call

    asyncio.run(main())


def test_properties_that_change_the_schema_also_work_at_creation(composed: Any) -> None:
    async def scenario(world: World) -> None:
        await Client(world).create(properties={"dynamicfield.enabled": "true", "collection.description": "notes"})
        made = (await world.proxy.describe_collection(CollectionRequest(collection="c"))).schema
        assert made.dynamic is not None and made.description == "notes"

    composed(scenario)


def test_automatic_compaction_can_be_switched_off(composed: Any) -> None:
    key = "collection.autocompaction.enabled"

    async def scenario(world: World) -> None:
        async def segments_after_flushes() -> int:
            for number in range(5):
                await client.upsert(rows([number]))
                await client.flush()
            await world.settle()
            return await client.segment_count()

        client = Client(world)
        await refused(client.create(properties={key: "no"}), BadParameterError, key)
        await client.create(properties={key: "False"})
        assert await segments_after_flushes() == 5
        await client.compact()
        assert await segments_after_flushes() == 6
        await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", delete_keys=(key,)))
        await world.settle()
        assert await client.segment_count() == 1

    composed(scenario)
