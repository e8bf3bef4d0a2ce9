"""A bulk import reads the sources that the operator lists, and nothing else."""

from __future__ import annotations

import io
import json
import threading
from collections.abc import Iterable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import parse_qs, unquote, urlsplit

import obstore
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pymilvus import DataType, MilvusException

import elanus
from elanus.app.config.import_sources import parse_import_sources
from elanus.app.config.settings import Settings, SettingsError, StorageSettings
from tests.support import services
from tests.support.launcher import LocalCluster
from tests.support.servers import FIRST_OF_EACH, ONE_OF_EACH, LocalServer, StartRefusedError
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def encode(keys: Iterable[int], version: int = 0) -> bytes:
    keys, sink = list(keys), io.BytesIO()
    pq.write_table(pa.table({"id": keys, "vector": [[1.0, 0.0]] * len(keys), "version": [version] * len(keys)}), sink)
    return sink.getvalue()


def put(path: Path, content: bytes = b"") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def start_job(client: Any, collection: str, name: object, **options: str) -> str:
    body = {"collectionName": collection, "files": [[str(name)]], "options": options}
    return client._post("/v2/vectordb/jobs/import/create", body, 60)["jobId"]


def describe(client: Any, job_id: str) -> dict[str, Any]:
    return client._post("/v2/vectordb/jobs/import/describe", {"jobId": job_id}, 60)


def finish(client: Any, job_id: str) -> str:
    """Return why the job has failed, or ''."""
    wait_until(lambda: describe(client, job_id)["state"] in ("Completed", "Failed"))
    return describe(client, job_id).get("reason", "")


def run_job(client: Any, collection: str, name: object, **options: str) -> str:
    return finish(client, start_job(client, collection, name, **options))


def count(client: Any, collection: str, condition: str = "") -> int:
    return client.query(collection, condition, ["count(*)"], consistency_level="Strong")[0]["count(*)"]


@pytest.fixture(scope="module")
def lake(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("home") / "a lake"


@pytest.fixture(scope="module")
def root(lake: Path) -> Iterator[Any]:
    """A client of a server whose own data directory lies within its source."""
    server = LocalServer(lake / "store", f"--set=storage.import_sources={lake}", "--set=access.enabled=true")
    try:
        with closing(elanus.connect(server.wait_ready().uri, token="root:Milvus")) as client:
            client.server_uri = server.uri
            yield client
    finally:
        server.kill()


def test_directories_below_a_prefix_become_columns(root: Any, lake: Path) -> None:
    schema = root.create_schema(enable_dynamic_field=True)
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("tenant", DataType.INT64, nullable=True)
    root.create_collection("columns", schema=schema, index_params=root.prepare_index_params("vector"))
    table = lake / "run=1/out.parquet"
    put(table / "tenant=7/city=S%C3%A3o%20Paulo/part-0.snappy.parquet", encode([1]))
    put(table / "tenant=__HIVE_DEFAULT_PARTITION__/city=12/part-0.parquet", encode([2]))
    for name in ("_SUCCESS", "README.md", ".part-0.parquet.crc", "_drafts/part-9.parquet"):
        put(table / name, b"no rows")
    put(lake / "lines/tenant=8/rows.jsonl", json.dumps({"id": 3, "vector": [0, 1]}).encode())
    assert run_job(root, "columns", f"file://{table}/") == run_job(root, "columns", f"{lake}/lines/") == ""
    rows = root.query("columns", "id > 0", ["tenant", "city", "run"], consistency_level="Strong")
    expected = [
        {"id": 1, "tenant": 7, "city": "São Paulo"},
        {"id": 2, "tenant": None, "city": "12"},
        {"id": 3, "tenant": 8},
    ]
    assert list(rows) == expected


def test_other_places_and_the_files_of_stores_are_refused(root: Any, lake: Path) -> None:
    root.create_collection("refusals", dimension=2)
    root.insert("refusals", [{"id": 1, "vector": [1, 0]}])
    root.flush("refusals")
    segment = next(lake.glob("store/objects/collection/**/scalars.parquet"))
    outside = lake.with_name("a lake2") / "secret.parquet"
    put(outside, encode([5]))
    put(copied := lake / "backup" / segment.relative_to(lake / "store/objects"), segment.read_bytes())
    (lake / "linked").mkdir()
    (lake / "linked/secret.parquet").symlink_to(outside)
    for path, reason in {
        outside: "storage.import_sources",
        lake / "../a lake2/secret.parquet": "storage.import_sources",
        lake / "linked/secret.parquet": "storage.import_sources",
        segment: "belongs to a store",
        copied: "belongs to a store",
        lake / "store/wal/marks.json": "belongs to a store",
    }.items():
        with pytest.raises(MilvusException, match=reason):
            start_job(root, "refusals", f"file://{path}")
    with pytest.raises(MilvusException, match=r"storage\.import_sources"):
        start_job(root, "refusals", "s3://unlisted/rows.parquet")
    assert "has no file" in run_job(root, "refusals", outside)
    assert "storage.import_sources" in run_job(root, "refusals", f"file://{lake}/linked/")
    assert "belongs to a store" in run_job(root, "refusals", f"file://{lake}/backup/")
    assert count(root, "refusals") == 1


def test_a_prefix_whose_rows_could_go_unread_fails_the_job(root: Any, lake: Path) -> None:
    root.create_collection("unread", dimension=2)
    for number, (name, reason) in enumerate(
        {
            "_delta_log/0.json": "Delta Lake",
            "metadata/v1.metadata.json": "Iceberg",
            "more.json.gz": "compressed or unfinished",
            "more.csv": "several formats",
        }.items()
    ):
        put(lake / f"unread{number}/rows.parquet", encode([1]))
        put(lake / f"unread{number}" / name, b"rows")
        assert reason in run_job(root, "unread", f"file://{lake}/unread{number}")
    assert "no file to import below" in run_job(root, "unread", f"file://{lake}/nothing/")


def test_replacing_rows_needs_the_right_to_delete(root: Any, lake: Path) -> None:
    root.create_collection("rights", dimension=2)
    root.create_user("ada", "password1")
    root.create_role("loader")
    root.grant_role("ada", "loader")
    root.grant_privilege_v2("loader", "Import", "rights", db_name="default")
    put(lake / "rights.parquet", encode([1]))
    with closing(elanus.connect(root.server_uri, token="ada:password1")) as ada:
        with pytest.raises(MilvusException, match="Delete"):
            start_job(ada, "rights", lake / "rights.parquet", write_mode="upsert")
        root.grant_privilege_v2("loader", "Delete", "rights", db_name="default")
        assert finish(root, start_job(ada, "rights", lake / "rights.parquet", write_mode="upsert")) == ""


def test_a_malformed_source_stops_the_start(tmp_path: Path) -> None:
    with pytest.raises(StartRefusedError, match="import_sources"):
        LocalServer(tmp_path, "--set=storage.import_sources=https://example.com/lake").wait_ready()


@pytest.mark.parametrize("source", ["s3://a?colour=red", "s3://a?endpoint=host", "s3://a?region=", "gs://a?region=b"])
def test_a_malformed_option_of_a_source_is_refused(source: str) -> None:
    with pytest.raises(SettingsError, match="import_sources"):
        parse_import_sources(Settings(storage=StorageSettings(import_sources=source)))


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    minio = services.start_minio(tmp_path)
    for name, value in services.s3_environment(minio.port).items():
        monkeypatch.setenv(name, value)
    yield obstore.store.S3Store(services.BUCKET, client_options={"allow_http": True})
    minio.kill()


@pytest.mark.extended
def test_a_name_may_start_at_the_root_of_the_bucket(bucket: Any, tmp_path: Path) -> None:
    home = f"s3://{services.BUCKET}"
    server = LocalServer(
        f"{home}/store", f"--cache={tmp_path}/cache", f"--set=storage.import_sources={home}/lake", spawn=True
    )
    try:
        with closing(elanus.connect(server.wait_ready().uri)) as client:
            client.create_collection("docs", dimension=2)
            for key, directory in enumerate(("store/bulk", "lake/bulk", "private")):
                bucket.put(f"{directory}/1.parquet", encode([key]))
            bucket.put("store/athena/day=1/000000_0", encode([3]))
            bucket.put("store/athena/day=1/.000000_0.crc", b"sum")
            assert run_job(client, "docs", "athena/day=1/") == ""
            assert run_job(client, "docs", "store/bulk/1.parquet") == run_job(client, "docs", "lake/bulk/") == ""
            assert f"tried {home}/store/private/1.parquet" in run_job(client, "docs", "private/1.parquet")
            assert [row["id"] for row in client.query("docs", "id >= 0", consistency_level="Strong")] == [0, 1, 3]
    finally:
        server.kill()


class LakeHandler(BaseHTTPRequestHandler):
    """An S3 bucket with directory markers, of which only `table/day=1` may be listed. It records the signed regions."""

    objects: ClassVar = {
        "table/day=1/": b"",
        "table/day=1/source=faq.json/": b"",
        "table/day=1/source=faq.json/000000_0": encode([1]),
    }
    regions: ClassVar[set[str]] = set()

    def do_GET(self) -> None:
        self.regions.add(self.headers["Authorization"].split("/")[2])
        url, headers = urlsplit(self.path), {"ETag": '"1"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if not url.query:
            content = self.objects[unquote(url.path).removeprefix("/lake/")]
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            status, body = 206, content[first : last + 1]
            headers["Content-Range"] = f"bytes {first}-{last}/{len(content)}"
        elif parse_qs(url.query)["prefix"] == ["table/day=1/"]:
            version = '<ETag>"1"</ETag><LastModified>2026-01-01T00:00:00.000Z</LastModified>'
            entries = (
                f"<Contents><Key>{key}</Key><Size>{len(data)}</Size>{version}</Contents>"
                for key, data in self.objects.items()
            )
            status, body = 200, f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()
        else:
            status, body = 403, b"<Error><Code>AccessDenied</Code></Error>"
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.extended
def test_a_source_with_its_own_endpoint_markers_and_no_right_to_list_above(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), LakeHandler) as lake,
        ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as other,
    ):
        for name, value in services.s3_environment(other.server_port).items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=lake.serve_forever, daemon=True).start()
        query = f"region=eu-north-1&endpoint=http://127.0.0.1:{lake.server_port}"
        server = LocalServer(tmp_path, f"--set=storage.import_sources=s3://lake,s3://lake/table?{query}", spawn=True)
        try:
            with closing(elanus.connect(server.wait_ready().uri)) as client:
                client.create_collection("docs", dimension=2)
                assert run_job(client, "docs", "s3://lake/table/day=1/") == ""
                assert count(client, "docs", 'source == "faq.json"') == 1
                with pytest.raises(MilvusException, match="import_sources"):
                    start_job(client, "docs", f"s3://lake?{query}/table/a.parquet")
        finally:
            server.kill()
            lake.shutdown()
    assert LakeHandler.regions == {"eu-north-1"}


@pytest.mark.extended
@pytest.mark.parametrize("file_count", [200, pytest.param(5000, marks=pytest.mark.soak)])
def test_one_job_loads_many_files_through_a_kill_and_another_replaces_a_tenth(
    bucket: Any, tmp_path: Path, file_count: int
) -> None:
    lake, row_count = f"s3://{services.BUCKET}/lake", 20 * file_count
    for number in range(file_count):
        bucket.put(
            f"lake/first/day={number % 7}/part-{number:05}.parquet", encode(range(number, row_count, file_count))
        )
    bucket.put("lake/second/part-0.parquet", encode(range(0, row_count, 10), version=1))
    cluster = LocalCluster(tmp_path / "cluster", *ONE_OF_EACH, f"--set=storage.import_sources={lake}")
    try:
        cluster.wait_for(*FIRST_OF_EACH)
        with closing(elanus.connect(cluster.uri)) as client:
            client.create_collection("docs", dimension=2, num_shards=2)
            job_id = start_job(client, "docs", f"{lake}/first/")
            processes = psutil.Process(cluster.process.pid).children()
            (data_node,) = (process for process in processes if "data" in process.cmdline())
            assert describe(client, job_id)["state"] == "Importing"
            data_node.kill()
            assert finish(client, job_id) == "" and count(client, "docs") == row_count
            assert count(client, "docs", "day == 0") == 20 * len(range(0, file_count, 7))
            assert run_job(client, "docs", f"{lake}/second", write_mode="upsert") == ""
            assert (count(client, "docs"), count(client, "docs", "version == 1")) == (row_count, row_count // 10)
    finally:
        cluster.kill()
