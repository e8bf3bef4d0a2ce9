"""Row-level security on a real server: pymilvus, `elanus.connect`, tables, commands, the console's jobs and copies."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from pymilvus import AnnSearchRequest, DataType, MilvusClient, MilvusException, RRFRanker

import elanus
from elanus.exchange.copying import CopyError, copy_collection
from tests.console.requests import rest, send
from tests.row_security.reference import EVERYTHING, OWN
from tests.support.servers import LocalServer
from tests.support.servers import elanus as run_elanus

pytestmark = pytest.mark.extended

OWNERS = ("ada", 'bo" or true')
KEYS = {owner: list(range(number, 12, 2)) for number, owner in enumerate(OWNERS)}
POINT = [1.0, 0.0]


def row(key: int, owner: str) -> dict[str, Any]:
    return {"id": key, "owner": owner, "vector": [1.0, float(key)]}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    server = LocalServer(tmp_path_factory.mktemp("protected") / "data")
    try:
        yield server.wait_ready()
        assert "Traceback" not in server.errors()
    finally:
        server.kill()


def create(client: MilvusClient) -> None:
    """Create the protected collection `c`, in which the owners have `KEYS`."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("owner", DataType.VARCHAR, max_length=20)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    index, properties = client.prepare_index_params("vector", metric_type="L2"), {"rls.enabled": "true"}
    client.create_collection("c", schema=schema, index_params=index, properties=properties, consistency_level="Session")
    client.create_row_policy("c", "own", "permissive", EVERYTHING, OWN, OWN, "Owners only")
    for owner, keys in KEYS.items():
        client.insert("c", [row(key, owner) for key in keys], rls_principal=owner)


@pytest.fixture
def client(server: LocalServer) -> Iterator[MilvusClient]:
    with closing(MilvusClient(server.uri)) as client:
        create(client)
        yield client
        for name in client.list_collections():
            client.drop_collection(name)


def keys_of(rows: Any) -> list[int]:
    return sorted(one["id"] for one in rows)


def drained(iterator: Any) -> list[Any]:
    return [one for page in iter(lambda: list(iterator.next()), []) for one in page]


def test_pymilvus_manages_policies_and_tags(client: MilvusClient) -> None:
    by_tag = "owner in $current_principal_tags['reports']"
    client.create_row_policy("c", "reports", "permissive", "search", "false")
    client.update_row_policy("c", "reports", "permissive", "query", by_tag)
    listed = {one["policy_name"]: one for one in client.list_row_policies("c")}
    assert (listed["own"]["description"], listed["reports"]["using_expr"]) == ("Owners only", by_tag)
    client.set_rls_principal_tags("c", "eve", {"reports": ["ada"], "level": 2})
    assert client.list_rls_principals("c") == ["eve"]
    assert keys_of(client.query("c", "id >= 0", rls_principal="eve")) == KEYS["ada"]
    client.delete_rls_principal_tags("c", "eve", ["reports"])
    assert client.get_rls_principal_tags("c", "eve") == {"level": 2}
    assert client.query("c", "id >= 0", rls_principal="eve") == []
    client.drop_row_policy("c", "reports")
    assert len(client.list_row_policies("c")) == 1


READS: dict[str, Callable[..., Any]] = {
    "search": lambda client, **who: client.search("c", [POINT], limit=20, **who)[0],
    "filtered": lambda client, **who: client.search("c", [POINT], "id >= 0", limit=20, **who)[0],
    "get": lambda client, **who: client.get("c", list(range(12)), **who),
    "query": lambda client, **who: client.query("c", "id >= {low}", filter_params={"low": 0}, limit=20, **who),
    "hybrid": lambda client, **who: client.hybrid_search(
        "c", [AnnSearchRequest([POINT], "vector", {}, 20)], RRFRanker(), 20, **who
    )[0],
    "query_iterator": lambda client, **who: drained(client.query_iterator("c", batch_size=4, **who)),
    "search_iterator": lambda client, **who: drained(client.search_iterator("c", [POINT], batch_size=4, **who)),
}


@pytest.mark.parametrize("connect", [MilvusClient, elanus.connect])
def test_principals_alternate_on_one_client(client: MilvusClient, server: LocalServer, connect: Any) -> None:
    """From its second call on, `elanus.connect` runs each small read as a statement."""
    with closing(connect(server.uri)) as shared:
        for name, read in READS.items():
            for owner in 3 * OWNERS:
                assert keys_of(read(shared, rls_principal=owner)) == KEYS[owner], name
                assert keys_of(read(shared, skip_rls=True)) == list(range(12)), name
                with pytest.raises(MilvusException, match="rls_principal is required"):
                    read(shared)
        deleted = [shared.delete("c", filter=f"id <= {key}", rls_principal=OWNERS[key % 2]) for key in range(4)]
        assert [one["delete_count"] for one in deleted] == [1] * 4


def test_tables_and_commands(client: MilvusClient, server: LocalServer, tmp_path: Path) -> None:
    table = elanus.read(client, "c", rls_principal="ada").read_all()
    assert table["id"].to_pylist() == KEYS["ada"]
    assert elanus.write(client, "c", table, upsert=True, rls_principal="ada").row_count == 6
    for upsert in (False, True):
        with pytest.raises(MilvusException, match="denied by RLS check expression at row 0"):
            elanus.write(client, "c", table, upsert=upsert, rls_principal="eve")

    file, source = tmp_path / "rows.jsonl", ("--from", server.uri)
    assert "rls_principal is required" in run_elanus("export", "c", str(file), *source).stderr
    assert run_elanus("export", "c", str(file), *source, "--principal", "ada").returncode == 0
    assert keys_of(map(json.loads, file.read_text(encoding="utf-8").splitlines())) == KEYS["ada"]
    importing = ("import", str(file), "--to", server.uri, "--into", "c", "--yes", "--no-wait")
    assert "denied by RLS" in run_elanus(*importing, "--principal", "eve").stderr
    assert run_elanus(*importing, "--skip-rls").returncode == 0
    explained = run_elanus("explain", "c", *source, "--vector", str(POINT), "--principal", "ada", "--json")
    assert keys_of(json.loads(explained.stdout)["results"]) == KEYS["ada"]

    with pytest.raises(CopyError, match="row-level security"):
        copy_collection(client, client, "c", "copy", lambda _: None)
    assert client.list_collections() == ["c"]


def test_routes_with_workers(client: MilvusClient, server: LocalServer) -> None:
    content = base64.b64encode(json.dumps(row(20, "ada")).encode()).decode()
    bodies: dict[str, dict[str, Any]] = {
        "/v1/vector/search": {"vector": POINT},
        "/elanus/map": {"field": "vector"},
        "/elanus/files/export": {"format": "jsonl"},
        "/elanus/files/import": {"fileName": "rows.jsonl", "content": content},
    }

    def post(path: str, principal: str) -> Any:
        return send(server.uri, path, {"collectionName": "c", "rlsPrincipal": principal, **bodies[path]})

    for path in bodies:
        assert "rls_principal is required" in post(path, "").json["message"], path
    assert keys_of(post("/v1/vector/search", "ada").json["data"]) == KEYS["ada"]
    mapped = post("/elanus/map", "ada").json["data"]
    assert (sorted(map(int, mapped["ids"])), mapped["rowCount"]) == (KEYS["ada"], 6)
    assert keys_of(map(json.loads, post("/elanus/files/export", "ada").body.splitlines())) == KEYS["ada"]
    assert "denied by RLS check" in post("/elanus/files/import", "eve").json["message"]
    assert post("/elanus/files/import", "ada").json["data"]["rowCount"] == 1


def test_forks_history_and_backups_stay_protected(
    client: MilvusClient, server: LocalServer, serve: Callable[..., LocalServer], tmp_path: Path
) -> None:
    def check(uri: str, name: str) -> None:
        with closing(MilvusClient(uri)) as reader:
            reader.load_collection(name)
            assert reader.get_rls_principal_tags(name, "ada") == {"level": 1}
            assert keys_of(reader.query(name, "id >= 0", rls_principal="ada")) == KEYS["ada"]
            with pytest.raises(MilvusException, match="rls_principal is required"):
                reader.query(name, "id >= 0")

    client.set_rls_principal_tags("c", "ada", {"level": 1})
    assert run_elanus("fork", "c", "forked", "--from", server.uri).returncode == 0
    check(server.uri, "forked")
    backups, restored = str(tmp_path / "backups"), tmp_path / "restored"
    assert run_elanus("backup", "--from", server.uri, backups).returncode == 0
    assert run_elanus("restore", backups, "--to", str(restored)).returncode == 0
    check(serve(directory=restored).uri, "c")

    client.alter_collection_properties("c", {"history.seconds": 3600})
    time.sleep(0.05)  # Times have a resolution of a millisecond.
    earlier = time.time()
    time.sleep(0.05)
    assert rest(server.uri, "entities/delete", {"collectionName": "c", "filter": "id >= 0", "skipRls": True})
    assert elanus.read(client, "c", as_of=earlier, rls_principal="ada").read_all()["id"].to_pylist() == KEYS["ada"]
    client.update_row_policy("c", "own", "permissive", "query_iterator", "false")
    assert not elanus.read(client, "c", as_of=earlier, rls_principal="ada").read_all()
