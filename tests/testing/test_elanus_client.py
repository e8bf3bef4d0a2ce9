"""The public `elanus_client` pytest fixture."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import elanus
from elanus.model.properties import HISTORY_PROPERTY
from elanus.testing.databases import drop_whole_database

pytestmark = pytest.mark.slow

SUITE = """
import pytest

@pytest.mark.parametrize("number", range(6))
def test_it(number, elanus_client, elanus_database):
    assert elanus_client.list_databases() == ["default", elanus_database] and not elanus_client.list_collections()
    elanus_client.create_collection("notes", dimension=2)
    if number % 3 == 1:
        elanus_client.close()
    if number % 3 == 2:
        elanus_client.drop_collection("notes")
        elanus_client.use_database("default")
        elanus_client.drop_database(elanus_database)
"""


def test_a_database_is_dropped_with_whatever_it_holds(
    elanus_client: Any, elanus_store: Path, elanus_database: str
) -> None:
    client = elanus_client
    assert client.list_collections() == []
    client.create_collection("notes", dimension=2, properties={"deletion_protection": "true"})
    client.create_collection("past", dimension=2, properties={HISTORY_PROPERTY: "3600"})
    client.insert("notes", [{"id": 1, "vector": [0.1, 0.2]}])
    client.create_alias("notes", "latest")
    client.create_snapshot("loose", "notes")
    client.create_snapshot("pinned", "notes")
    client.pin_snapshot_data("pinned", "notes")
    client.alter_database_properties(elanus_database, {"database.force.deny.ddl": "true"})
    with closing(elanus.connect(elanus_store)) as owner:
        drop_whole_database(owner, elanus_database)
        assert owner.list_databases() == ["default"]
        assert owner.list_snapshots(db_name=elanus_database) == ["pinned"]


@pytest.mark.extended
@pytest.mark.parametrize("workers", ["0", "2"])
def test_a_suite_gets_empty_databases_and_leaves_no_store(tmp_path: Path, workers: str) -> None:
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "-n", workers, "--basetemp", tmp_path / "base", "test_suite.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0 and "6 passed" in done.stdout, done.stdout
    assert not list(tmp_path.rglob("meta.db"))
