"""Every entry of an imported directory is read, named in a note, or the cause of a refusal."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elanus.exchange.errors import UnreadableError
from tests.exchange.test_vectors import MATRIX, assert_vectors, outcome_of


def write_shard(directory: Path, key: int) -> None:
    directory.mkdir(parents=True)
    pq.write_table(pa.table({"id": [key]}), directory / "part.parquet")


@pytest.mark.parametrize(
    ("values", "kind", "expected"),
    [
        (["09", "10"], "VARCHAR", ["09", "10"]),
        (["9", "10"], "INT64", [9, 10]),
        (["9", "other"], "VARCHAR", ["9", "other"]),
        (["9", "__HIVE_DEFAULT_PARTITION__"], "INT64", [9, None]),
    ],
)
def test_partition_column_has_one_type(tmp_path: Path, values: list[str], kind: str, expected: list[Any]) -> None:
    for key, value in enumerate(values):
        write_shard(tmp_path / str(key) / f"_month={value}", key)
    for outcome in (outcome_of(tmp_path), outcome_of(tmp_path / "0", tmp_path / "1")):
        assert (outcome.proposal.fields["month"].type, outcome.columns["month"]) == (kind, expected)


def test_links_are_followed_once_and_the_rest_is_named(tmp_path: Path) -> None:
    for key, name in enumerate(["table/a", "elsewhere", "table/_drafts", "table/.old", "neighbour"]):
        write_shard(tmp_path / name, key)
    for name, target in {"b": "../elsewhere", "latest": "a", "a/loop": "..", "upward": "..", "gone": "none"}.items():
        (tmp_path / "table" / name).symlink_to(target)
    outcome = outcome_of(tmp_path / "table")
    assert outcome.columns["id"] == [0, 1]
    for name in ("_drafts", ".old", "latest", "a/loop", "upward", "gone"):
        assert name in outcome.notes


@pytest.mark.parametrize("imported", [".", "table", "table/data", "table/data/year=2024"])
@pytest.mark.parametrize(
    ("marker", "package"),
    [
        ("_delta_log/0.json", "deltalake"),
        (".hoodie/hoodie.properties", "hudi"),
        ("metadata/v1.metadata.json", "pyiceberg"),
    ],
)
def test_table_formats_are_refused(tmp_path: Path, marker: str, package: str, imported: str) -> None:
    write_shard(tmp_path / "table/data/year=2024", 0)
    (tmp_path / "table" / marker).parent.mkdir()
    (tmp_path / "table" / marker).touch()
    with pytest.raises(UnreadableError, match=rf"(?s)from {package}.*elanus\.write"):
        outcome_of(tmp_path / imported)


@pytest.mark.parametrize("parts", [{".": slice(6)}, {"1": slice(2), "2": slice(2, 6)}])
def test_numbered_npy_columns(tmp_path: Path, parts: dict[str, slice]) -> None:
    for directory, rows in parts.items():
        (tmp_path / directory).mkdir(exist_ok=True)
        for name, array in {"id": np.arange(6) + 10, "vector1": MATRIX, "vector2": MATRIX + 1}.items():
            np.save(tmp_path / directory / name, array[rows])
    outcome = outcome_of(tmp_path)
    assert outcome.columns["id"] == list(range(10, 16))
    assert_vectors(outcome, "vector2", MATRIX + 1)
