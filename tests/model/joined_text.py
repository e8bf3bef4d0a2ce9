"""Compares the scores of a BM25 function with extra inputs to those of a collection that is given the joined text."""

from __future__ import annotations

from typing import Any

import pytest
from pymilvus import DataType, Function, FunctionType

from tests.model.session import NAME, Session
from tests.model.state import EXTRA_INPUTS

QUERIES = ["n7 kite", "zoë", "red oak n3", "labels rank"]
"""The last has only keys of JSON objects."""
HITS_MAX = 16_384


def list_strings(value: Any) -> list[str]:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return [string for element in value for string in list_strings(element)]
    return [value] if isinstance(value, str) else []


def check_scores(session: Session) -> None:
    """Every partition must be loaded."""
    client, rows = session.client, session.state.rows
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=999, enable_analyzer=True)
    schema.add_field("terms", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("count", FunctionType.BM25, ["text"], ["terms"]))
    indexes = client.prepare_index_params("terms", metric_type="BM25")
    client.create_collection("joined", schema=schema, index_params=indexes, consistency_level="Strong")
    texts = [" ".join(list_strings([row[name] for name in (*EXTRA_INPUTS, "text")])) for row in rows]
    client.insert("joined", [{"id": number, "text": text} for number, text in enumerate(texts)])
    for query in QUERIES:
        (expected,) = client.search("joined", [query], limit=HITS_MAX)
        (hits,) = client.search(NAME, [query], anns_field="terms", limit=HITS_MAX, **session.acting_as())
        best = {rows[hit["id"]]["id"]: hit["distance"] for hit in reversed(list(expected))}  # Keys may repeat.
        assert {hit["id"]: hit["distance"] for hit in hits} == pytest.approx(best, rel=1e-5), query
    client.drop_collection("joined")
