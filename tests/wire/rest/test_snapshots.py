"""Snapshots over REST: create, restore, export and import."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import wait_until
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow
FILMS = {"collectionName": "films"}
FIRST = {**FILMS, "snapshotName": "first"}


@pytest.fixture(scope="module", autouse=True)
def films(address: str) -> None:
    """Create a collection of ten rows, snapshot it, and delete five rows."""
    rest = RestClient(address)
    rest.data("collections/create", **FILMS, dimension=2)
    rest.data("entities/insert", **FILMS, data=[{"id": key, "vector": [key, 1]} for key in range(10)])
    rest.data("snapshots/create", **FIRST, description="ten films", compactionProtectionSeconds=60)
    rest.data("entities/delete", **FILMS, filter="id < 5")


def ended(rest: RestClient, path: str, job_id: int) -> dict[str, Any]:
    """Wait for the job to finish and return it."""
    describe = partial(rest.data, path, jobId=str(job_id))
    wait_until(lambda: not describe()["state"].endswith("Executing"))
    return describe()  # type: ignore[no-any-return]


def count(rest: RestClient, name: str) -> int:
    request = {"collectionName": name, "outputFields": ["count(*)"], "consistencyLevel": "Strong"}
    return int(rest.data("entities/query", **request)[0]["count(*)"])


def test_a_snapshot_is_described_pinned_and_restored(rest: RestClient) -> None:
    assert rest.data("snapshots/list", **FILMS) == ["first"]
    message = rest.data("snapshots/describe", **FIRST)
    assert (message["snapshotName"], message["description"], message["partitionNames"]) == (
        "first",
        "ten films",
        ["_default"],
    )
    pin_id = rest.data("snapshots/pin", **FIRST, ttlSeconds=60)["pinId"]
    assert rest.ask("snapshots/drop", **FIRST)["code"] == 2601
    rest.data("snapshots/unpin", pinId=pin_id)
    names = {"sourceCollectionName": "films", "targetCollectionName": "old_films"}
    job_id = rest.data("snapshots/restore", snapshotName="first", **names)["jobId"]
    job = ended(rest, "jobs/snapshot/describe", job_id)
    assert (job["state"], job["progress"], job["reason"]) == ("RestoreSnapshotCompleted", 100, "")
    assert job in rest.data("jobs/snapshot/list")["records"]
    assert (count(rest, "films"), count(rest, "old_films")) == (5, 10)


@pytest.mark.parametrize("is_outside", [False, True])
def test_snapshot_is_exported_and_restored(rest: RestClient, shared: Path, is_outside: bool) -> None:
    position = f"file://{shared}/films" if is_outside else "exports/films"
    begun = rest.data("jobs/snapshot/export", **FIRST, targetS3Path=position)
    job = ended(rest, "jobs/snapshot/export/describe", begun["jobId"])
    assert (job["state"], job["progress"], job["reason"]) == ("ExportSnapshotCompleted", 100, "")
    assert job["copiedFiles"] == job["totalFiles"] > 0 < job["totalBytes"]
    assert job["snapshotMetadataURI"] == begun["snapshotMetadataURI"]
    assert job["snapshotMetadataURI"].startswith(f"{position}/backup/")
    target = f"back_{is_outside}"
    requested = {"targetCollectionName": target, "snapshotMetadataURI": job["snapshotMetadataURI"]}
    job_id = rest.data("jobs/snapshot/restore_external", **requested)["jobId"]
    assert ended(rest, "jobs/snapshot/describe", job_id)["state"] == "RestoreSnapshotCompleted"
    assert count(rest, target) == 10


def test_invalid_requests_are_rejected(rest: RestClient, shared: Path) -> None:
    for position in (
        f"file://{shared.parent}/data",
        f"file://{shared}/../data",
        f"file://{shared}s",
        "collection/1",
        "/",
    ):
        assert rest.ask("jobs/snapshot/export", **FIRST, targetS3Path=position)["code"] == 1100, position
    assert rest.ask("jobs/snapshot/export", **FIRST, targetS3Path="exports", externalSpec="{}")["code"] == 10
    for file in ("exports/backup/none.moment", "exports/none.json", "backup/none.moment", "cluster"):
        requested = {"targetCollectionName": "back", "snapshotMetadataURI": file}
        assert rest.ask("jobs/snapshot/restore_external", **requested)["code"] == 1100, file
    for path in ("jobs/snapshot/describe", "jobs/snapshot/export/describe"):
        assert rest.ask(path, jobId="7")["code"] == rest.ask(path, jobId="seven")["code"] == 1100
