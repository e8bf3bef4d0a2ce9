"""Collection snapshots through pymilvus 3."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from pymilvus import MilvusClient, MilvusException

import elanus
from tests.support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(MilvusClient, "create_snapshot"), reason="this pymilvus has no snapshots")
def test_a_snapshot_is_made_restored_and_dropped(tmp_path: Path) -> None:
    client = elanus.connect(tmp_path / "films.db")
    client.create_collection("films", dimension=2, consistency_level="Strong")
    client.insert("films", [{"id": key, "vector": [key, 1]} for key in range(10)])
    client.create_snapshot("first", "films", description="ten films")
    client.delete("films", ids=list(range(5)))
    assert client.list_snapshots("films") == ["first"]
    message = client.describe_snapshot("first", "films")
    assert (message.name, message.description, message.collection_name) == ("first", "ten films", "films")
    assert abs(message.create_ts / 1000 - time.time()) < 600
    pin_id = client.pin_snapshot_data("first", "films", ttl_seconds=60)
    with pytest.raises(MilvusException, match="snapshot is pinned"):
        client.drop_snapshot("first", "films")
    client.unpin_snapshot_data(pin_id)
    job_id = client.restore_snapshot("first", target_collection_name="old_films", source_collection_name="films")
    wait_until(lambda: client.get_restore_snapshot_state(job_id).state != "RestoreSnapshotExecuting")
    job = client.get_restore_snapshot_state(job_id)
    assert (job.state, job.progress, job.collection_name) == ("RestoreSnapshotCompleted", 100, "old_films")
    assert [one.job_id for one in client.list_restore_snapshot_jobs()] == [job_id]
    assert client.query("old_films", "", output_fields=["count(*)"])[0]["count(*)"] == 10
    client.drop_snapshot("first", "films")
    assert client.list_snapshots("films") == []
    client.close()
