"""Data directory detection: a milvus-lite store is never opened as an empty Elanus store."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from elanus.app.server.data_directory import check_directory, lock_directory
from elanus.base.errors import StorageError
from tests.support.servers import elanus

FILL = """
import sys
from pymilvus import MilvusClient
client = MilvusClient(sys.argv[1])
client.create_collection("notes", dimension=2)
client.insert("notes", [{"id": 1, "vector": [1, 2]}])
"""


@pytest.fixture
def lite(tmp_path: Path) -> Path:
    """Create a directory with the layout of milvus-lite 3."""
    directory = tmp_path / "notes.db"
    (directory / "collections" / "notes").mkdir(parents=True)
    (directory / "LOCK").touch()
    return directory


def test_milvus_lite_directory_is_reported_and_untouched(lite: Path) -> None:
    before = sorted(lite.rglob("*"))
    with pytest.raises(StorageError, match=r"store of milvus-lite.*milvus-lite>=3.*another name"):
        lock_directory(str(lite))
    assert sorted(lite.rglob("*")) == before


def test_elanus_directory_opened_by_milvus_lite_is_still_accepted(lite: Path) -> None:
    (lite / "meta.db").touch()
    lock_directory(str(lite)).release()


def test_error_for_a_file_says_what_kind_it_is(tmp_path: Path) -> None:
    """milvus-lite 2 keeps a store in one SQLite file."""
    database = sqlite3.connect(tmp_path / "old.db")
    database.execute("CREATE TABLE notes (id INTEGER)")
    database.close()
    with pytest.raises(StorageError, match=r"milvus-lite 2.*milvus-lite<3"):
        check_directory(str(tmp_path / "old.db"))
    (tmp_path / "letter").write_text("Dear")
    with pytest.raises(StorageError, match=r"is a file.*not taken"):
        check_directory(str(tmp_path / "letter"))


def test_directory_is_created_and_locked(tmp_path: Path) -> None:
    lock = lock_directory(str(tmp_path / "new" / "notes.db"))
    assert os.listdir(tmp_path / "new" / "notes.db") == ["LOCK"]
    lock.release()


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    ["serve --port 0 --data", "promote --meta etcd://h/x --store s3://x", "demote --meta etcd://h/x --store s3://x"],
)
def test_every_command_reports_milvus_lite_directory(lite: Path, command: str) -> None:
    found = elanus(*command.split(), str(lite))
    assert found.returncode != 0
    assert "milvus-lite" in found.stderr
    assert "Traceback" not in found.stderr


@pytest.mark.slow
def test_real_milvus_lite_store_is_recognized(tmp_path: Path) -> None:
    """Runs only if milvus-lite is installed."""
    pytest.importorskip("milvus_lite", reason="milvus-lite is not installed")
    subprocess.run([sys.executable, "-c", FILL, str(tmp_path / "notes.db")], check=True, timeout=120)
    with pytest.raises(StorageError, match="milvus-lite"):
        check_directory(str(tmp_path / "notes.db"))
