"""The commands of the disaster recovery guide that need a cluster: it loses etcd, and then its whole site."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from pymilvus import MilvusClient

from tests.docs.examples import commands_of, examples_of
from tests.support.servers import LocalServer, cluster, elanus
from tests.support.services import start_etcd
from tests.support.waiting import WAIT_S_MAX

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/recovery.md"
ROWS_PER_S = 1000
BATCH_ROWS = 250
LOST_S_MAX = 30


def guide_command(name: str, places: dict[str, str]) -> list[str]:
    """Return the arguments of the guide's command, with this test's addresses for all of the guide's."""
    examples = [example for example in examples_of(GUIDE) if Path(__file__).name in example.mark]
    (words,) = [text.split()[1:] for example in examples for text, _ in commands_of(example) if text.split()[1] == name]
    return [places[word] if "://" in word else word for word in words]


def count_rows(client: MilvusClient, condition: str = "") -> int:
    return int(client.query("orders", condition, ["count(*)"], consistency_level="Strong")[0]["count(*)"])


def insert_batch(client: MilvusClient, first: int) -> None:
    client.insert("orders", [{"id": key, "vector": [key % 97, 1]} for key in range(first, first + BATCH_ROWS)])


@pytest.mark.extended
@pytest.mark.parametrize("writing_s", [0, pytest.param(99, marks=pytest.mark.soak)])
def test_etcd_and_then_the_site_are_lost(writing_s: int, tmp_path: Path) -> None:
    east, location = tmp_path / "east", tmp_path / "west/objects/standby"
    east.mkdir()
    with ExitStack() as stack:
        etcd, standby = start_etcd(east), LocalServer(tmp_path / "west").wait_ready()
        stack.callback(etcd.kill)
        stack.callback(standby.kill)
        meta, store = f"etcd://127.0.0.1:{etcd.port}/new", f"file://{east}/bucket"
        places = {
            "etcd://etcd:2379/elanus-new": meta,
            "s3://east/elanus": store,
            "s3://west/elanus/standby": str(location),
            "https://west:19530": standby.uri,
        }
        with (
            cluster(east / "up", "--meta", f"{meta}-lost", "--store", store) as address,
            closing(MilvusClient(f"http://{address}")) as client,
        ):
            client.create_collection("orders", dimension=2, num_shards=2)
            insert_batch(client, 0)
        rebuilt = elanus(*guide_command("rebuild", places))
        assert rebuilt.returncode == 0 and "default/orders: recovery point 2" in rebuilt.stderr, rebuilt.stderr

        with (
            cluster(east / "up", "--meta", meta, "--store", store) as address,
            closing(MilvusClient(f"http://{address}")) as client,
        ):
            written = count_rows(client)
            assert written == BATCH_ROWS
            arguments = guide_command("backup", places | {"https://east:19530": f"http://{address}"})
            backup = stack.enter_context(subprocess.Popen([sys.executable, "-m", "elanus", *arguments]))
            stack.callback(backup.kill)
            began_s = time.monotonic()
            while written < writing_s * ROWS_PER_S or not list(location.glob("backup/*.moment")):
                assert backup.poll() is None
                insert_batch(client, written)
                written += BATCH_ROWS
                time.sleep(max(0.0, began_s + written / ROWS_PER_S - time.monotonic()))
        etcd.kill()
        shutil.rmtree(east)
        backup.terminate()
        assert backup.wait(WAIT_S_MAX) == 0

        assert "restorable: " in elanus(*guide_command("backups", places)).stdout
        restore = elanus(*guide_command("restore", places))
        assert restore.returncode == 0, restore.stderr
        client = stack.enter_context(closing(MilvusClient(standby.uri)))
        restored = count_rows(client)
        print(f"lost {(written - restored) / ROWS_PER_S} s of writes")
        assert restored >= max(BATCH_ROWS, written - LOST_S_MAX * ROWS_PER_S)
        whole_batches = restored - restored % BATCH_ROWS  # The backup point may lie between one batch's shards.
        assert count_rows(client, f"id < {whole_batches}") == whole_batches
