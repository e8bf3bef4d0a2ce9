"""Handing rows to a server as a file for bulk import."""

from __future__ import annotations

import pyarrow as pa

from elanus.exchange.tables.bulk_import import unify_batch_types


def test_batches_share_one_type_where_values_allow() -> None:
    """A batch of a JSON file may hold only integers or nulls, and each type change would need another file."""
    floats, wholes = pa.large_list(pa.float64()), pa.large_list(pa.int64())
    provided = [pa.array([[0.5, 1]], floats), pa.array([[1, 2]], wholes), pa.nulls(1)]
    provided += [pa.array([[1, 2**53 + 1]], wholes), pa.array([[3, 4]], wholes)]
    found = [batch["v"] for batch in unify_batch_types(pa.RecordBatch.from_arrays([one], ["v"]) for one in provided)]
    assert [one.type for one in found] == [floats] * 3 + [wholes] * 2
    assert [one.to_pylist() for one in found] == [one.to_pylist() for one in provided]
