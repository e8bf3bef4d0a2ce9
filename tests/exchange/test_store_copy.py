"""`elanus import SERVER` moves a whole catalog, continues past a failure, and resumes after a kill."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from bench.systems.servers import MILVUS
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from tests.support import servers
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:this server returned no read timestamp"),
]

KILLED_HALFWAY = """
import os, sys
from elanus.app.cli import main
from elanus.exchange import copying
write = copying.write_table
is_archive = lambda fields: fields["partition_name"] == "archive"
copying.write_table = lambda *given, **options: os._exit(9) if is_archive(given[3]) else write(*given, **options)
main(sys.argv[1:])
"""


def create(client: MilvusClient, name: str, *, auto_id: bool = False, **options: Any) -> None:
    schema = client.create_schema(auto_id=auto_id, enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    client.create_collection(name, schema=schema, **options)
    table = {"vector": np.random.default_rng(0).random((500, 2), np.float32), "colour": ["grün"] * 500}
    elanus.write(client, name, table if auto_id else table | {"id": np.arange(500)})


def index(client: MilvusClient, name: str) -> None:
    client.create_index(name, client.prepare_index_params("vector", index_type="FLAT", metric_type="L2"))


def fill(uri: str) -> None:
    with closing(MilvusClient(uri, token="root:Milvus")) as client:  # Milvus records who grants.
        client.create_database("empty")
        client.create_database("shop")
        create(client, "cold")
        create(client, "released", properties={"collection.ttl.seconds": "9000"})
        index(client, "released")
        client.create_role("reader")
        client.grant_privilege("reader", "Collection", "Search", "items", "shop")
    with closing(MilvusClient(uri, db_name="shop")) as client:
        create(client, "items", auto_id=True)
        client.create_partition("items", "archive")
        client.insert("items", [{"vector": [1, 2], "size": 3}], partition_name="archive")
        index(client, "items")
        client.load_collection("items")
        client.create_alias("items", "current")


def dump(uri: str) -> dict[Any, Any]:
    """Return the catalog and the rows of a server, which leaves every collection loaded."""
    with closing(MilvusClient(uri)) as client:
        grants = client.describe_role("reader", db_name="shop")["privileges"]
        state: dict[Any, Any] = {"grants": sorted((grant["privilege"], grant["object_name"]) for grant in grants)}
        state["databases"] = sorted(client.list_databases())
    for database in state["databases"]:
        with closing(MilvusClient(uri, db_name=database)) as client:
            for name in client.list_collections():
                described = client.describe_collection(name)
                state[database, name] = described["aliases"], described["auto_id"], client.get_load_state(name)
                client.load_collection(name)
                for partition in client.list_partitions(name):
                    state[database, name, partition] = elanus.read(client, name, partitions=[partition]).read_all()
    return state


def copy_with_interruptions(old: str, new: str) -> None:
    command = ("import", old, "--to", new, "--yes", "--shards", "2")
    killed = subprocess.run([sys.executable, "-c", KILLED_HALFWAY, *command], capture_output=True, text=True)
    assert killed.returncode == 9, killed.stderr
    assert "has no index" in killed.stdout
    resumed = servers.elanus(*command)
    failures = resumed.stderr.partition("again:\n")[2].splitlines()
    assert [failure.split()[0] for failure in failures] == ["cold:"], resumed.stderr
    assert resumed.returncode and resumed.stdout.split()[-3:] == ["shop.items", "501", "501"]
    with closing(MilvusClient(old)) as source:
        index(source, "cold")
    finished = servers.elanus(*command)
    assert finished.returncode == 0, finished.stderr
    assert dump(new) == dump(old)
    with closing(MilvusClient(new, db_name="shop")) as target:
        assert target.describe_collection("items")["num_shards"] == 2
        copied = elanus.read(target, "items", columns=["id"]).read_all()["id"].to_pylist()
        assert set(copied).isdisjoint(target.insert("items", [{"vector": [1, 2]}] * 2000)["ids"])


def test_copy_from_elanus(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    old, new = serve(directory=tmp_path / "old").uri, serve(directory=tmp_path / "new").uri
    fill(old)
    with closing(MilvusClient(old)) as source, closing(MilvusClient(new)) as target:
        source.alter_database_properties("empty", {"database.max.collections": "3"})
        source.alter_collection_properties("released", {"deletion_protection": "true"})
        source.create_privilege_group("looking")
        source.add_privileges_to_group("looking", ["Query"])
        for privilege in ("looking", "CollectionReadOnly", "DescribeCollection"):
            source.grant_privilege_v2("reader", privilege, "items", "shop")
        for client in (source, target):
            client.create_user("ada", "a password")
        source.grant_role("ada", "reader")
        copy_with_interruptions(old, new)
        assert target.describe_database("empty") == source.describe_database("empty")
        assert target.describe_user("ada") == source.describe_user("ada")
        assert target.describe_collection("released")["properties"]["deletion_protection"] == "true"
        target.upsert("cold", [{"id": 499, "vector": [9, 9]}])
    assert "cold already exists and differs" in servers.elanus("import", old, "--to", new, "--yes").stderr


@pytest.fixture
def milvus(tmp_path: Path) -> Iterator[str]:
    MILVUS.setup()
    launch = MILVUS.launch(tmp_path)
    uri = f"http://127.0.0.1:{launch.port}"
    with launch.start() as server:

        def list_databases() -> None:
            server.check_alive()
            MilvusClient(uri, timeout=1).list_databases()

        wait_until(list_databases, "Milvus", ignoring=MilvusException, pause_s=1)
        yield uri


@pytest.mark.soak
def test_copy_from_milvus_and_back(milvus: str, serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    new = serve(directory=tmp_path / "new").uri
    fill(milvus)
    copy_with_interruptions(milvus, new)
    back = servers.elanus("import", new, "--to", milvus, "--database", "shop", "--into", "back", "--yes")
    assert back.returncode == 0, back.stderr
    assert "loses auto_id" in back.stdout
    assert back.stdout.split()[-3:] == ["shop.back", "2,501", "2,501"]
