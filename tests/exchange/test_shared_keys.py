"""Reads, exports and copies drop no row of partitions or tenants that share primary keys."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.exchange import reading
from elanus.exchange.copying import CollectionCopy
from tests.support.servers import LocalServer
from tests.support.servers import elanus as run_command

pytestmark = pytest.mark.slow
VECTOR = [1.0, 0.0]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reading, "FIRST_PAGE_ROWS", 4)
    monkeypatch.setattr(reading, "PAGE_ROWS_MAX", 9)


def read_rows(client: MilvusClient, source: Any, **options: Any) -> list[tuple[Any, ...]]:
    table = elanus.read(client, source, columns=["id", "tenant", "version"], **options).read_all()
    return [tuple(row.values()) for row in table.to_pylist()]


def create(client: MilvusClient, name: str, kind: DataType, *, is_partition_key: bool, **options: Any) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    limits = {"max_length": 16} if kind == DataType.VARCHAR else {}
    schema.add_field("tenant", kind, is_partition_key=is_partition_key, **limits)
    schema.add_field("version", DataType.INT64)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    client.create_collection(name, schema=schema, index_params=client.prepare_index_params("vector"), **options)


def insert(client: MilvusClient, name: str, keys: Any, tenant: Any, version: int, **options: Any) -> None:
    client.insert(
        name, [{"id": key, "tenant": tenant, "version": version, "vector": VECTOR} for key in keys], **options
    )


@pytest.mark.parametrize("replaces", [True, False])
def test_each_partition_has_its_newest_row_of_a_key(
    client: MilvusClient, server: LocalServer, tmp_path: Path, replaces: bool
) -> None:
    name, keys = f"shared_partitions_{replaces}", {"A": range(30), "B": range(20, 40)}
    properties = {} if replaces else {"primary_key.unique": "false"}
    create(client, name, DataType.VARCHAR, is_partition_key=False, properties=properties)
    for partition, own in keys.items():
        client.create_partition(name, partition)
        for version in (0, 1):
            insert(client, name, own, partition, version, partition_name=partition)
    expected = sorted((key, partition, 1) for partition, own in keys.items() for key in own)
    assert sorted(read_rows(client, name)) == sorted(read_rows(client, name, partitions=["B", "A", "B"])) == expected
    assert sorted(row for split in elanus.splits(client, name, 3) for row in read_rows(client, split)) == expected
    assert read_rows(client, name, filter="id < 20") == expected[:20]
    assert reading.read_newest(client, name, columns=["id"]).read_all()["id"].to_pylist() == list(range(40))
    run_command("export", name, str(tmp_path / "all.parquet"), "--from", server.uri)
    assert pq.read_table(tmp_path / "all.parquet").num_rows == 50


@pytest.mark.parametrize("seed", range(4))
def test_a_key_of_several_tenants_is_read_only_on_request(client: MilvusClient, seed: int) -> None:
    chance, name = random.Random(seed), f"shared_tenants_{seed}"
    tenants: list[Any] = ["", "a", 'b"', "é", "z", "zz"] if seed % 2 else [-5, 0, 1, 2, 7, 2**40]
    create(client, name, DataType.VARCHAR if seed % 2 else DataType.INT64, is_partition_key=True, num_shards=2)
    newest = {key: (key, chance.choice(tenants), 0) for key in range(40)}
    for key, tenant, version in newest.values():
        insert(client, name, [key], tenant, version)
    key, former, _ = newest[chance.randrange(40)]
    newest[key] = key, chance.choice([tenant for tenant in tenants if tenant != former]), 1
    insert(client, name, [key], *newest[key][1:])
    copy = CollectionCopy(client, client, name, f"{name}_copy")
    for attempt in lambda: elanus.read(client, name, columns=["version"]).read_all(), lambda: copy.run(lambda _: None):
        with pytest.raises(MilvusException, match=f"the key {key} of {name} has rows with several values of tenant"):
            attempt()
    assert [one for one in client.list_collections() if name in one] == [name]
    assert (key, former, 0) in read_rows(client, name, filter=f"tenant == {json.dumps(former)}")
    client.alter_collection_properties(name, {"primary_key.unique": "false"})
    copy.run(lambda _: None)
    assert read_rows(client, name) == read_rows(client, f"{name}_copy") == list(newest.values())


def test_rows_that_a_tenant_inserted_again_stay_in_key_order(client: MilvusClient) -> None:
    create(client, "inserted_again", DataType.INT64, is_partition_key=True)
    for version in (0, 1):
        for tenant in range(5):
            insert(client, "inserted_again", range(tenant, 40, 5), tenant, version)
    assert read_rows(client, "inserted_again") == [(key, key % 5, 1) for key in range(40)]
