"""Snapshots, backups and tables stored in a bucket of a real S3 server."""

from __future__ import annotations

import json
import shutil
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pymilvus import MilvusClient

import elanus as embedded
from elanus.app.cli import main
from tests.support.servers import LocalServer, elanus
from tests.support.services import BUCKET, s3_environment, start_minio
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended
Serve = Callable[..., LocalServer]


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the URL of a bucket that every test process can reach."""
    pytest.importorskip("obstore", reason="needs obstore: pip install 'elanus[cluster]'")
    service = start_minio(tmp_path_factory.mktemp("bucket"))
    with pytest.MonkeyPatch.context() as patch:
        for name, value in s3_environment(service.port).items():
            patch.setenv(name, value)
        yield f"s3://{BUCKET}"
    service.kill()


def _posted(uri: str, path: str, **body: Any) -> Any:
    request = urllib.request.Request(f"{uri}/v2/vectordb/{path}", json.dumps(body).encode())
    reply = json.load(urllib.request.urlopen(request, timeout=30))
    assert reply["code"] == 0, reply
    return reply.get("data")


def _ended(uri: str, path: str, job_id: int) -> Any:
    describe = partial(_posted, uri, path, jobId=job_id)
    wait_until(lambda: describe()["state"].endswith(("Completed", "Failed")), describe)
    job = describe()
    assert "Completed" in job["state"], job
    return job


def test_snapshots_and_backups_round_trip_through_bucket(bucket: str, serve: Serve, tmp_path: Path) -> None:
    server = serve("--set", f"storage.places={bucket}/shared")
    client = MilvusClient(server.uri)
    client.create_collection("notes", dimension=2, metric_type="L2", consistency_level="Strong")
    client.insert("notes", [{"id": key, "vector": [key, 0], "text": f"note {key}"} for key in range(2000)])
    client.delete("notes", ids=[1, 2])

    one = {"collectionName": "notes", "snapshotName": "one"}
    _posted(server.uri, "snapshots/create", **one)
    job = _posted(server.uri, "jobs/snapshot/export", **one, targetS3Path=f"{bucket}/shared/notes")
    left = _ended(server.uri, "jobs/snapshot/export/describe", job["jobId"])
    requested = {"targetCollectionName": "old", "snapshotMetadataURI": left["snapshotMetadataURI"]}
    job = _posted(server.uri, "jobs/snapshot/restore_external", **requested)
    _ended(server.uri, "jobs/snapshot/describe", job["jobId"])
    client.load_collection("old")
    assert client.query("old", "", output_fields=["count(*)"])[0]["count(*)"] == 1998

    made = elanus("backup", f"{bucket}/backups", "--from", server.uri)
    assert made.returncode == 0, made.stderr
    for position in (f"{bucket}/backups", f"{bucket}/shared/notes"):
        listed = elanus("backups", position, "--verify")
        assert listed.returncode == 0 and "default/notes" in listed.stdout, listed.stderr
    directory = str(tmp_path / "other.db")
    restored = elanus("restore", f"{bucket}/shared/notes", "--to", directory)
    assert restored.returncode == 0, restored.stderr
    other = embedded.connect(directory)
    assert other.query("notes", "", output_fields=["count(*)"])[0]["count(*)"] == 1998
    other.close()


def test_tables_round_trip_through_bucket(bucket: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory, local, film = (
        str(tmp_path / "films.db"),
        tmp_path / "films.csv",
        f"{bucket}/all tables/year=2024/films.csv",
    )
    local.write_text("id,title\n1,Alien\n2,Ran\n")
    wrong, elsewhere = f"{bucket}/films.txt", "s3://elsewhere/films.csv"

    def output(*words: str) -> str:
        with suppress(SystemExit):
            main([*words])
        return capsys.readouterr().err

    assert "2 rows are in films" in output("import", str(local), "--to", directory, "--yes")
    assert "2 rows are in" in output("export", "films", film, "--from", directory)
    assert "1 rows are in" in output("export", "films", film, "--from", directory, "--filter", "id == 2")
    assert "1 rows are in again" in output("import", film, "--to", directory, "--into", "again", "--yes")
    assert f"{wrong}: there is no such file" in output("import", wrong, "--to", directory, "--yes")
    assert f"{wrong}: the file's name has to end in" in output("export", "films", wrong, "--from", directory)
    assert f"{bucket} names no file" in output("export", "films", bucket, "--from", directory)
    refused = output("export", "films", elsewhere, "--from", directory)
    assert f"{elsewhere}: " in refused
    left = Path(refused.strip().rpartition(" it is written to ")[2])
    assert left.read_bytes().count(b"\n") == 3
    shutil.rmtree(left.parent)
