"""`elanus.splits` divides one state of a collection among readers."""

from __future__ import annotations

import json
import pickle
import random
import threading
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import urllib3
from pymilvus import MilvusClient, MilvusException

import elanus
from elanus.exchange import Split, reading
from tests.exchange.test_import_sources import run_job
from tests.support.launcher import LocalCluster
from tests.support.servers import FIRST_OF_EACH, ONE_OF_EACH, LocalServer
from tests.support.servers import elanus as run_command

pytestmark = pytest.mark.slow


def fill(client: MilvusClient, name: str, keys: Sequence[Any]) -> None:
    options = {"id_type": "string", "max_length": 64} if isinstance(keys[0], str) else {}
    client.create_collection(name, dimension=2, num_shards=2, **options)
    table = pa.table({"id": keys, "vector": [[1.0, 0.0]] * len(keys), "even": [not at % 2 for at in range(len(keys))]})
    elanus.write(client, name, table[: len(keys) // 2])
    client.flush(name)
    elanus.write(client, name, table[len(keys) // 2 :])


def read_keys(client: MilvusClient, split: Split, **options: Any) -> list[Any]:
    return (
        elanus.read(client, pickle.loads(pickle.dumps(split)), columns=["id"], **options).read_all()["id"].to_pylist()
    )


@pytest.mark.parametrize("kind", ["uuid", "skewed"])
def test_splits_are_balanced_and_their_union_is_the_state_of_their_time(
    client: MilvusClient, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "SAMPLE_KEYS_MIN", 0)
    rng, name = random.Random(0), f"split_{kind}"
    keys: list[Any] = [-(2**63), 2**63 - 1, *(number**4 for number in range(3998))]
    if kind == "uuid":
        keys = [f'{uuid.UUID(int=rng.getrandbits(128))}"é\\' for _ in keys]
    fill(client, name, keys)
    whole, even = elanus.splits(client, name, 8), elanus.splits(client, name, 3, filter="even == true")
    client.delete(name, filter="even == true")
    client.upsert(name, [{"id": keys[1], "vector": [0, 1], "even": True}])
    client.flush(name)
    parts = [read_keys(client, split) for split in whole]
    assert len(parts) == 8 and max(map(len, parts)) <= 2 * len(keys) / 8
    assert [key for part in parts for key in part] == sorted(keys)
    assert [key for split in even for key in read_keys(client, split)] == sorted(keys[::2])
    assert [key for split in whole for key in read_keys(client, split, filter="even == false")] == sorted(keys[1::2])


def test_few_rows_give_few_splits_and_wrong_arguments_are_refused(client: MilvusClient) -> None:
    fill(client, "split_few", [-(2**63), 2, 3])
    assert [read_keys(client, split) for split in elanus.splits(client, "split_few", 8)] == [[-(2**63)], [2], [3]]
    (split,) = elanus.splits(client, "split_few", 8, filter="id > 9")
    assert read_keys(client, split) == []
    for options in ({"count": 0}, {"keep_for": "2d"}, {"keep_for": "soon"}, {"keep_for": -1}):
        with pytest.raises(MilvusException, match="must be"):
            elanus.splits(client, "split_few", **{"count": 2} | options)
    with pytest.raises(MilvusException, match="its own partitions and time"):
        elanus.read(client, split, as_of="1s")
    client.drop_collection("split_few")
    fill(client, "split_few", [1, 2])
    with pytest.raises(MilvusException):
        read_keys(client, split)


def test_keep_for_lengthens_the_lease_and_an_export_reads_in_parallel(
    client: MilvusClient, server: LocalServer, tmp_path: Path
) -> None:
    fill(client, "split_kept", list(range(2000)))
    elanus.splits(client, "split_kept", 2, keep_for=timedelta(hours=2))
    collections = urllib3.request("POST", f"{server.uri}/elanus/status", json={}).json()["data"]["collections"]
    (lease,) = (collection["oldestLease"] for collection in collections if collection["name"] == "split_kept")
    assert lease["expiresInS"] > 7000
    path = tmp_path / "rows.parquet"
    process = run_command("export", "split_kept", str(path), "--from", server.uri, "--jobs", "3")
    assert process.returncode == 0, process.stderr
    assert sorted(pq.read_table(path)["id"].to_pylist()) == list(range(2000))


@pytest.mark.extended
def test_only_the_list_gives_its_hold_back_and_an_operator_ends_any(client: MilvusClient, server: LocalServer) -> None:
    def list_leases(*flags: str) -> list[dict[str, Any]]:
        process = run_command("leases", "split_held", "--from", server.uri, "--json", *flags)
        assert process.returncode == 0, process.stderr
        return json.loads(process.stdout)["leases"]

    fill(client, "split_held", list(range(200)))
    with elanus.splits(client, "split_held", 2, keep_for="1d") as splits:
        copies = pickle.loads(pickle.dumps(splits))
        assert type(copies) is list and copies == splits
        elanus.read(client, splits[0]).close()
        assert [key for split in splits for key in read_keys(client, split)] == list(range(200))
        assert list_leases()[0]["expiresInS"] > 80_000
    assert list_leases() == []
    elanus.splits(client, "split_held", 2, keep_for="1d")
    with pytest.raises(MilvusException):
        elanus.splits(client, "split_held", 2, keep_for="1d", filter="id ==")
    (lease,) = list_leases()
    assert lease["id"] in run_command("leases", "split_held", "--from", server.uri).stdout
    assert "has no lease 7" in run_command("leases", "split_held", "--from", server.uri, "--end", "7").stderr
    assert list_leases("--end", lease["id"]) == []


@pytest.mark.extended
@pytest.mark.soak
def test_eight_readers_outlast_ten_retention_periods_changes_and_a_failover(tmp_path: Path) -> None:
    retention_s, rng = 3, random.Random(0)
    keys = [str(uuid.UUID(int=rng.getrandbits(128))) for _ in range(40_000)]
    flags = ("--coordinators", "2", *ONE_OF_EACH[2:], f"--set=compaction.retention_ms={1000 * retention_s}")
    cluster = LocalCluster(tmp_path / "cluster", *flags)
    try:
        cluster.wait_for(*FIRST_OF_EACH, "coordinator 2")
        with closing(MilvusClient(cluster.uri)) as client:
            fill(client, "docs", keys)
            splits = elanus.splits(client, "docs", 8)
            has_ended = threading.Event()

            def read_repeatedly(split: Split) -> list[str]:
                first = read_keys(client, split, filter="even == true or even == false")
                while not has_ended.wait(1):
                    assert read_keys(client, split, filter="even == true or even == false") == first
                return first

            with ThreadPoolExecutor(len(splits)) as pool:
                parts = pool.map(read_repeatedly, splits)
                try:
                    change_for(client, cluster, keys, 10 * retention_s)
                finally:
                    has_ended.set()
                parts = list(parts)
            assert max(map(len, parts)) <= 2 * len(keys) / 8
            assert [key for part in parts for key in part] == sorted(keys)
    finally:
        cluster.kill()


def change_for(client: MilvusClient, cluster: LocalCluster, keys: list[str], duration_s: float) -> None:
    """Replace rows by ones without `even`, by upserts and by an import, and kill each coordinator in turn."""
    rng, end_s = random.Random(1), time.monotonic() + duration_s

    def draw_rows() -> list[dict[str, Any]]:
        return [{"id": key, "vector": [0, 1]} for key in rng.sample(keys, 4000)]

    path = cluster.folder / "objects/import/rows.json"
    path.parent.mkdir()
    path.write_text(json.dumps(draw_rows()))
    with closing(elanus.connect(cluster.uri)) as own_client:
        assert run_job(own_client, "docs", "import/rows.json", write_mode="upsert") == ""
    coordinators = [
        child for child in psutil.Process(cluster.process.pid).children() if "coordinator" in child.cmdline()
    ]
    while coordinators or time.monotonic() < end_s:
        client.upsert("docs", draw_rows())
        client.flush("docs")
        client.compact("docs")
        if coordinators:
            coordinators.pop().kill()
