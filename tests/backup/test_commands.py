"""`elanus backup`, `elanus backups` and `elanus restore`, from one server through a directory to another."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pymilvus import MilvusClient

import elanus as embedded
from tests.support.servers import LocalServer, elanus
from tests.support.services import free_port
from tests.support.waiting import WAIT_S_MAX

Serve = Callable[..., LocalServer]


@pytest.mark.slow
def test_verifying_a_location_without_backups_fails(tmp_path: Path) -> None:
    for location in (tmp_path, tmp_path / "missing"):
        done = elanus("backups", str(location), "--verify")
        assert done.returncode == 2 and "no backup" in done.stderr


@pytest.mark.extended
def test_backup_is_restored_into_another_store(serve: Serve, tmp_path: Path) -> None:
    position, server = str(tmp_path / "backups"), serve()
    client = MilvusClient(server.uri)
    client.create_collection("notes", dimension=2, metric_type="L2")
    client.insert("notes", [{"id": key, "vector": [key, 0], "text": f"note {key}"} for key in range(2000)])
    made = elanus("backup", position, "--from", server.uri)
    assert made.returncode == 0, made.stderr
    assert "1 collections" in made.stdout
    client.delete("notes", ids=[1, 2])
    again = elanus("backup", position, "--from", server.uri, "--keep", "1")
    assert "1 older ones deleted" in again.stdout, again.stderr
    listed = elanus("backups", position, "--verify")
    assert listed.returncode == 0, listed.stderr
    assert len(listed.stdout.splitlines()) == 1 and "default/notes" in listed.stdout
    taken = elanus("restore", position, "--to", server.uri)
    assert taken.returncode != 0 and "notes" in taken.stderr
    directory = str(tmp_path / "other.db")
    restored = elanus("restore", position, "--to", directory, "--collection", "notes=old")
    assert restored.returncode == 0, restored.stderr
    other = embedded.connect(directory)
    assert other.query("old", "", output_fields=["count(*)"])[0]["count(*)"] == 1998
    assert other.search("old", [[5, 0]], limit=1, output_fields=["text"])[0][0]["entity"] == {"text": "note 5"}
    other.close()


@pytest.mark.extended
def test_commands_resume_after_server_is_killed(tmp_path: Path) -> None:
    position, port = str(tmp_path / "backups"), free_port()
    server = LocalServer(tmp_path / "store", "--port", str(port)).wait_ready()
    client = MilvusClient(server.uri)
    client.create_collection("notes", dimension=256, metric_type="L2")
    for start in range(0, 20_000, 5000):
        rows = [{"id": key, "vector": [key / 1000] * 256} for key in range(start, start + 5000)]
        client.insert("notes", rows)
    client.close()
    commands = [["backup", position, "--from", server.uri]]
    commands += [["restore", position, "--to", server.uri, "--collection", f"notes=notes{turn}"] for turn in range(2)]
    try:
        for turn, words in enumerate(commands):
            running = subprocess.Popen([sys.executable, "-m", "elanus", *words], stderr=subprocess.PIPE, text=True)
            time.sleep(1.0 + turn / 4)
            server.kill()
            server = LocalServer(tmp_path / "store", "--port", str(port)).wait_ready()
            _, output = running.communicate(timeout=120)
            assert running.returncode == 0, output
            # Counting also waits for the loads. A second kill during the same one would quarantine its collection.
            with closing(MilvusClient(server.uri)) as client:
                names = sorted(client.list_collections())
                assert names == ["notes", "notes0", "notes1"][: turn + 1]
                for name in names:
                    rows = client.query(name, "", output_fields=["count(*)"], consistency_level="Strong")
                    assert rows[0]["count(*)"] == 20_000
    finally:
        server.kill()


@pytest.mark.extended
def test_a_database_is_restored_under_a_new_name(serve: Serve, tmp_path: Path) -> None:
    position, server = str(tmp_path / "backups"), serve()
    MilvusClient(server.uri).create_database("shop", properties={"database.max.collections": 7})
    shop = MilvusClient(server.uri, db_name="shop")
    for name in ("items", "orders"):
        shop.create_collection(name, dimension=2)
    shop.insert("items", [{"id": 1, "vector": [1, 0]}])
    shop.create_alias("items", "current")
    assert elanus("backup", position, "--from", server.uri).returncode == 0
    restored = elanus("restore", position, "--to", server.uri, "--database", "shop=copy")
    assert restored.returncode == 0, restored.stderr
    copy = MilvusClient(server.uri, db_name="copy")
    assert sorted(copy.list_collections()) == ["items", "orders"]
    assert copy.describe_database("copy")["database.max.collections"] == "7"
    assert copy.query("current", "id > 0", output_fields=["id"], consistency_level="Strong") == [{"id": 1}]
    assert (
        "no collection in the database none"
        in elanus("restore", position, "--to", server.uri, "--database", "none").stderr
    )


@pytest.mark.extended
def test_failover_to_a_standby_that_holds_the_backups(tmp_path: Path) -> None:
    primary, standby = (LocalServer(tmp_path / name).wait_ready() for name in ("primary", "standby"))
    location = tmp_path / "standby/objects/backups"
    arguments = ["backup", str(location), "--every", "200ms", "--keep-for", "1h", "--from"]
    loop = subprocess.Popen([sys.executable, "-m", "elanus", *arguments, primary.uri], stdout=subprocess.PIPE)
    try:
        client = MilvusClient(primary.uri)
        client.create_collection("notes", dimension=2)
        client.insert("notes", [{"id": key, "vector": [key, 1]} for key in range(100)])
        time.sleep(0.01)
        before_delete = datetime.now(UTC).isoformat()
        time.sleep(0.01)
        client.delete("notes", filter="id < 40")
        client.alter_database_properties("default", {"team": "a", "database.force.deny.writing": "true"})
        switched_s = time.time()
        assert loop.stdout is not None
        for line in loop.stdout:
            if datetime.fromisoformat(line.decode().split(" of ")[1][:19] + "Z").timestamp() > switched_s:
                break
        assert "last complete backup:" in elanus("status", primary.uri).stdout
        loop.terminate()
        assert loop.wait(WAIT_S_MAX) == 0
        primary.kill()
        assert location.stat().st_mode & 0o077 == 0
        assert "restorable: " in elanus("backups", str(location), "--verify").stdout

        # An empty store at the primary's address neither displaces its backups nor is restored in its place.
        assert "cluster id" in elanus(*arguments, standby.uri).stderr
        assert "--forget" in elanus("backup", str(location), "--from", standby.uri, "--keep", "1").stderr
        restore = ["restore", str(location), "--to", standby.uri]
        refusal = elanus(*restore).stderr
        assert "has no rows" in refusal
        assert elanus(*restore, "--backup", refusal.split()[-1]).returncode == 0
        assert elanus(*restore, "--as-of", before_delete, "--collection", "notes=earlier").returncode == 0
        assert "no backup holds" in elanus(*restore, "--as-of", "1d").stderr
        client = MilvusClient(standby.uri)
        for name, count in (("notes", 60), ("earlier", 100)):
            assert client.query(name, "", output_fields=["count(*)"])[0]["count(*)"] == count
        assert client.describe_database("default") == {"name": "default", "team": "a"}
        assert any(path.stat().st_nlink > 1 for path in location.rglob("vector-*"))
    finally:
        loop.kill()
        loop.communicate()
        primary.kill()
        standby.kill()
