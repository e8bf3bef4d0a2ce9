"""Every property key of Milvus 2.6 and 3 is honoured, rejected, or harmless for a stated reason."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import elanus
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.properties import HARMLESS, REJECTED
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest, DatabaseRequest
from elanus.nodes.protocols.contracts import denials
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import Client, refused, rows
from tests.nodes.proxy.fake_roles import Bench
from tests.nodes.proxy.requests import ID, VECTOR, collection, schema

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

HONOURED = {
    "model/index.py": "mmap.enabled warmup warmup.scalarField warmup.scalarIndex warmup.vectorField warmup.vectorIndex",
    "model/properties.py": "collection.autocompaction.enabled collection.description disable_func_runtime_check "
    "collection.function.allowInsertNonBM25FunctionOutputs query_mode rls.enabled rls.force",
    "model/schema.py": "consistency_level dynamicfield.enabled",
    "model/ttl.py": "collection.ttl.seconds ttl_field",
    "nodes/coordinator/api/collections.py": "database.max.collections",
    "nodes/coordinator/metadata/alter.py": "field.description",
    "nodes/proxy/ddl/isolation.py": "partitionkey.isolation",
    "quotas/rates.py": " ".join(f"collection.{rate % 'max'}" for rate in _RATES),
    "quotas/storage.py": "collection.diskProtection.diskQuota.mb database.diskQuota.mb "
    "partition.diskProtection.diskQuota.mb",
    "rows/rules.py": "allow_insert_auto_id",
    "rows/time_and_geometry.py": "timezone",
}
"""The honoured keys, by the module that defines them for the code that acts on them."""
COMPOSED = {f"{scope}.{key}" for scope in ("collection", "database") for key in ("replica.number", "resource_groups")}
"""Honoured keys that `nodes/coordinator/api/loads.py` puts together from these parts."""
SOURCE = Path(elanus.__file__).parent


def test_every_key_of_milvus_is_honoured_rejected_or_harmless() -> None:
    for module, keys in HONOURED.items():
        text = (SOURCE / module).read_text(encoding="utf-8")
        assert [key for key in keys.split() if f'"{key}"' not in text] == [], module
    denying = [f"database.force.deny.{what}" for what in DENIED if denials({f"database.force.deny.{what}": "true"})]
    honoured = [*" ".join(HONOURED.values()).split(), *COMPOSED]
    assert sorted([*honoured, *denying, *REJECTED, *HARMLESS]) == sorted(MILVUS_KEYS)
    manual = (Path(__file__).parents[3] / "docs/reference/properties.md").read_text(encoding="utf-8")
    assert [key for key in honoured if f"`{key}`" not in manual] == []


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
