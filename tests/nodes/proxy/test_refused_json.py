"""Errors for invalid JSON name the row and the reason."""

from __future__ import annotations

import pytest

from elanus.model.types import DataType
from tests.nodes.proxy.requests import expect, ids, insert, sent, vectors


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (rb'{"a": "\ud83d"}', "an escape is an unpaired surrogate, write the character itself"),
        (b"{'a': 1}", "JSON is malformed"),
        (b"1 2", "JSON is malformed: trailing characters"),
    ],
)
def test_the_first_bad_row_is_named(row: bytes, reason: str) -> None:
    rows = [b'{"a": 1}', rb'{"a": "\ud83d\ude00"}', row, b"{"]
    request = insert(ids(range(4)), vectors([[1, 2]] * 4), sent("doc", DataType.JSON, rows))
    text = f"field doc contains data that is not valid JSON, row 2: {reason}"
    expect(lambda bench: bench.proxy.insert(request), text, 1100)
