"""The console's REST routes on a real server: import, export, the map, and who may use them."""

from __future__ import annotations

import io
import json
from base64 import b64encode
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pymilvus
import pytest

import elanus
from tests.console.requests import READER, ROOT, console_command, rest, send
from tests.support import servers

pytestmark = pytest.mark.extended

CSV = b"""Id,Name,Price,Sold,Note
1,kite,1.5,2024-01-02,a small bird of prey that hovers
2,hawk,,2024-03-04,a larger bird of prey that dives
"""


def upload(name: str, content: bytes, **more: Any) -> dict[str, Any]:
    return {"fileName": name, "content": b64encode(content).decode(), **more}


def rows_of(uri: str, name: str) -> list[dict[str, Any]]:
    return rest(uri, "entities/query", {"collectionName": name, "consistencyLevel": "Strong"})


def typed_file() -> bytes:
    columns = {
        "id": [2**62 + 1, 2],
        "tags": [["a"], []],
        "doc": [{"k": 1}, None],
        "at": pa.array([0, 10**15], pa.timestamp("us", "UTC")),
        "vector": pa.array([[0.5, 1.0] * 4, [1.0, 0.0] * 4], pa.list_(pa.float32(), 8)),
    }
    pq.write_table(pa.table(columns), sink := io.BytesIO())
    return sink.getvalue()


def workbook() -> bytes:
    book = openpyxl.Workbook()
    for row in (("id", "count"), (1, 10), (2, 20)):
        book.worksheets[0].append(row)
    book.save(sink := io.BytesIO())
    return sink.getvalue()


@pytest.mark.parametrize(("name", "make"), [("t.csv", lambda: CSV), ("p.parquet", typed_file), ("w.xlsx", workbook)])
def test_import_gives_what_the_command_gives(uri: str, tmp_path: Path, name: str, make: Any) -> None:
    (tmp_path / name).write_bytes(make())
    done = servers.elanus("import", str(tmp_path / name), "--to", uri, "--into", f"{name[0]}_command", "--yes")
    assert done.returncode == 0, done.stderr
    summary = rest(uri, "elanus/files/import", upload(name, make()))
    assert summary == {"collectionName": name[0], "rowCount": 2, "addedCount": 2, "replacedCount": 0, "skippedCount": 0}
    ours, theirs = (
        rest(uri, "collections/describe", {"collectionName": one}) for one in (name[0], f"{name[0]}_command")
    )
    for described in (ours, theirs):
        for field in described["fields"]:
            field["params"] = {one["key"]: one["value"].lower() for one in field.get("params", ())}
    assert [ours[part] for part in ("fields", "functions", "indexes")] == [
        theirs[part] for part in ("fields", "functions", "indexes")
    ]
    assert rows_of(uri, name[0]) == rows_of(uri, f"{name[0]}_command")


def test_the_exact_name_of_a_snapshot_with_the_longest_name_finds_it_only(uri: str) -> None:
    target = {"collectionName": "exact"}
    rest(uri, "collections/create", target | {"dimension": 2})
    rest(uri, "snapshots/create", named := target | {"snapshotName": "n" * 255})
    exact = target | {"snapshotName": rest(uri, "elanus/history", target)["snapshots"][0]["exactName"]}
    rest(uri, "snapshots/drop", exact)
    rest(uri, "snapshots/create", named)
    assert "not found" in send(uri, "/v2/vectordb/snapshots/drop", exact).json["message"]


def test_a_collection_gets_the_name_that_the_command_gives(uri: str) -> None:
    assert rest(uri, "elanus/files/import", upload("2024.csv", CSV))["collectionName"] == "field_2024"


def test_invalid_rows_fail_an_import_unless_they_are_skipped(uri: str) -> None:
    request = upload("../../birds.csv", CSV)
    proposal = rest(uri, "elanus/files/propose", request)["proposal"]
    proposal["fields"]["price"]["nullable"] = False
    refused = send(uri, "/elanus/files/import", request | {"proposal": proposal}).json
    assert "line 3, column Price" in refused["message"]
    assert "birds" not in rest(uri, "collections/list")

    summary = rest(uri, "elanus/files/import", request | {"proposal": proposal, "skipBad": True})
    assert (summary["rowCount"], summary["skippedCount"]) == (1, 1)
    assert "exists already" in send(uri, "/elanus/files/import", request).json["message"]

    rest(uri, "elanus/files/import", upload("more.csv", CSV.replace(b",,", b",9,"), collectionName="birds"))
    assert [row["price"] for row in rows_of(uri, "birds")] == [1.5, 9], "rows with the same key are replaced"


@pytest.mark.parametrize(
    ("request_body", "words"),
    [
        (upload("x.parquet", b"not parquet"), "magic bytes"),
        (upload("x.csv", CSV, proposal={"collection": "x", "fields": {"a": {"type": "NOPE"}}}), "unknown type"),
    ],
)
def test_unusable_uploads_are_refused_with_the_reason(uri: str, request_body: Any, words: str) -> None:
    response = send(uri, "/elanus/files/import", request_body).json
    assert (response["code"], words in response["message"], "elanus-job" in response["message"]) == (
        1100,
        True,
        False,
    ), response


@pytest.fixture(scope="module")
def clusters(uri: str) -> pymilvus.MilvusClient:
    """The collection `clusters` on two shards: 3,000 rows in the three clusters `id % 3`, in every kind of vector."""
    client, kinds, random = pymilvus.MilvusClient(uri), pymilvus.DataType, np.random.default_rng(0)
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("id", kinds.INT64, is_primary=True)
    schema.add_field("at", kinds.TIMESTAMPTZ, nullable=True)
    schema.add_field("shape", kinds.GEOMETRY)
    schema.add_field("long", kinds.FLOAT16_VECTOR, dim=400)
    schema.add_field("bits", kinds.BINARY_VECTOR, dim=400)
    schema.add_field("sparse", kinds.SPARSE_FLOAT_VECTOR)
    indexes = client.prepare_index_params()
    for name, metric in (("long", "L2"), ("bits", "HAMMING"), ("sparse", "IP")):
        indexes.add_index(name, index_type="AUTOINDEX", metric_type=metric)
    client.create_collection("clusters", schema=schema, index_params=indexes, num_shards=2)
    vectors = random.standard_normal((3, 400))[np.arange(3000) % 3] + 0.5 * random.standard_normal((3000, 400))
    rows = [
        {
            "id": key,
            "at": "2024-01-02T03:04:05Z" if key % 2 else None,
            "shape": f"POINT ({key} 1)",
            "long": vector.astype(np.float16),
            "bits": np.packbits(vector > 0).tobytes(),
            "sparse": {int(index): float(vector[index]) for index in np.flatnonzero(vector > 0.8)},
            "extra": key,
        }
        for key, vector in enumerate(vectors)
    ]
    client.insert("clusters", rows)
    return client


def test_export_has_the_rows_that_read_returns(uri: str, clusters: pymilvus.MilvusClient) -> None:
    request = {"collectionName": "clusters", "filter": "id < 10 or id >= 1000"}
    response = send(uri, "/elanus/files/export", request)
    assert response.headers["content-disposition"] == 'attachment; filename="clusters.parquet"', response.body[:300]
    expected = elanus.read(clusters, "clusters", filter=request["filter"]).read_all()
    assert len(expected) == 2010
    assert pq.read_table(pa.BufferReader(response.body)).to_pylist() == expected.to_pylist()

    lines = send(uri, "/elanus/files/export", request | {"format": "jsonl", "outputFields": ["shape", "extra"]}).body
    assert json.loads(lines.splitlines()[3]) == {"shape": "POINT (3 1)", "extra": 3}


@pytest.mark.parametrize("field", ["long", "bits", "sparse"])
def test_map_samples_the_filtered_rows_evenly_and_separates_clusters(uri: str, clusters: Any, field: str) -> None:
    found = rest(uri, "elanus/map", {"collectionName": "clusters", "field": field, "limit": 600, "filter": "id >= 600"})
    keys, points = np.array(found["ids"]), np.array([found["x"], found["y"]]).T
    assert found["rowCount"] == 2400
    assert 580 <= len(set(found["ids"])) == len(points) <= 600
    assert keys.min() >= 600
    assert 1600 < keys.mean() < 2000
    neighbours = ((points[:, None] - points) ** 2).sum(axis=2).argsort(axis=1)[:, 1]
    assert (keys[neighbours] % 3 == keys % 3).mean() > 0.98


def test_map_refuses_what_it_cannot_draw(uri: str, clusters: Any) -> None:
    request = {"collectionName": "clusters", "field": "long"}
    assert "one vector per row" in send(uri, "/elanus/map", request | {"field": "shape"}).json["message"]
    assert "50000" in send(uri, "/elanus/map", request | {"limit": 50_001}).json["message"]
    assert rest(uri, "elanus/map", request | {"filter": "id < 0"}) == {"ids": [], "x": [], "y": [], "rowCount": 0}


def test_routes_have_the_callers_privileges(guarded: str) -> None:
    refused = {
        "map": {"collectionName": "secret", "field": "vector"},
        "files/export": {"collectionName": "secret"},
        "files/propose": upload("x.csv", CSV),
        "files/import": upload("x.csv", CSV, collectionName="shared"),
        "demo/load": {},
        "demo/embed": {"collectionName": "secret", "text": "x"},
    }
    for route, body in refused.items():
        assert [send(guarded, f"/elanus/{route}", body, token).status for token in ("", READER)] == [401, 403], route
    assert len(rest(guarded, "elanus/map", {"collectionName": "shared", "field": "vector"}, READER)["ids"]) == 5

    shared, secret = (rest(guarded, "elanus/session", {"collectionName": one}, READER) for one in ("shared", "secret"))
    assert shared["user"] == "reader"
    assert set(shared["privileges"]) - set(secret["privileges"]) == {"Search", "Query"}
    assert secret == rest(guarded, "elanus/session", {"collectionName": "missing"}, READER)
    assert "DropCollection" in set(rest(guarded, "elanus/session", {}, ROOT)["privileges"]) - set(shared["privileges"])


@pytest.mark.parametrize("loopback", ["false", "true"])
def test_ui_command_needs_the_key_that_its_token_buys_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loopback: str
) -> None:
    monkeypatch.setenv("ELANUS_EMBEDDED_LOOPBACK", loopback)
    monkeypatch.setenv("ELANUS_EMBEDDED_IDLE_EXIT_S", "1")
    with console_command("ui", str(tmp_path / "my.db")) as (uri, fragment):
        token = fragment.removeprefix("token=")
        listing = "/v2/vectordb/collections/list"
        assert [send(uri, listing, {}, one).status for one in ("", token)] == [401, 401]
        assert [send(uri, "/ui/token", body).status for body in ({"token": "é"}, {"token": ""}, [])] == [401] * 3
        assert send(uri, "/ui/token", {"token": token}, headers={"Origin": "http://other.example"}).status == 403
        key = send(uri, "/ui/token", {"token": token}).json["data"]["key"]
        assert [send(uri, "/ui/token", {"token": one}).status for one in (token, "")] == [401, 401]
        assert rest(uri, "collections/list", {}, key) == []
        assert send(uri, listing, {}, key, {"Host": "rebound.example"}).status == 403
