"""A round of rescoring verifies the rows of all segments at once, and returns no row unchecked."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from elanus.base.errors import CorruptedError
from elanus.index.contract import Floats, Rows
from elanus.index.duplicates import hash_rows
from elanus.index.graphs import checked_rows
from elanus.index.graphs.checked_rows import CheckedRows, checksum_hashes
from elanus.index.known_scores import score_rows
from elanus.index.scan.brute_force import score_all, search_exact
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

VALUES = np.random.default_rng(0).standard_normal((4, 30, 9), np.float32)
QUERY = VALUES[0, 0]
OWNERS, ROWS = np.array([0, 0, 1, 3, 3, 3]), np.array([7, 2, 29, 0, 11, 5])


class Damaged(Vectors):
    """A column whose block checksums fail."""

    @property
    def unverified(self) -> Vectors:
        return Vectors(self.values)

    def take(self, rows: Rows) -> Floats:
        raise CorruptedError("damaged")


def open_columns() -> list[Vectors]:
    """Return four columns. The second has no row checksums, as if it were verified."""
    return [
        Vectors(one) if n == 1 else CheckedRows(Vectors(one), checksum_hashes(hash_rows(one)))
        for n, one in enumerate(VALUES)
    ]


@pytest.mark.parametrize("metric", [Metric.L2, Metric.IP, Metric.COSINE])
@pytest.mark.parametrize("is_checksum_wrong", [False, True])
def test_scores_are_those_of_each_column(
    metric: Metric, is_checksum_wrong: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    columns = open_columns()
    if is_checksum_wrong:
        columns[3] = CheckedRows(Vectors(VALUES[3]), np.zeros(30, np.uint32))
    monkeypatch.setattr(checked_rows, "hash_rows", counted := Mock(side_effect=hash_rows))
    expected = [score_all(Vectors(one), QUERY, metric, ROWS[n == OWNERS]) for n, one in enumerate(VALUES)]
    assert score_rows(columns, OWNERS, ROWS, QUERY, metric).tobytes() == np.concatenate(expected).tobytes()
    assert counted.call_count == 1


@pytest.mark.parametrize(("owner", "row"), [(0, 7), (3, 5)])
def test_only_a_damaged_row_fails_the_round(owner: int, row: int) -> None:
    columns, changed = open_columns(), VALUES[owner].copy()
    columns[owner] = CheckedRows(Damaged(changed), checksum_hashes(hash_rows(changed)))
    changed[row + 1, 4] += 1
    score_rows(columns, OWNERS, ROWS, QUERY, Metric.IP)
    changed[row, 4] += 1
    with pytest.raises(CorruptedError):
        score_rows(columns, OWNERS, ROWS, QUERY, Metric.IP)


def test_a_checked_column_can_be_scanned() -> None:
    assert search_exact(open_columns()[0], QUERY[None], 1, Metric.L2).rows.tolist() == [[0]]
