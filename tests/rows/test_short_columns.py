"""Short columns are validated, taken and appended like the Arrow arrays that they stand for."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.base.errors import ElanusError
from elanus.model.columns import BINARY, STRING, Column, FewStrings, concatenate, to_arrow
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows import validate_column
from elanus.segment.growing_columns import GrowingColumn

DOCUMENTS = (
    *(b"{}", b' {"a": [1, 2]}\n', b"null", b"", b"1 2", b"{", b'"\xff"', b'"a\nb"', b'"\\ud800"', b"NaN", b"1e999"),
    *(b"[" * depth + b"]" * depth for depth in (255, 256, 257)),
    b'"' + b"a" * 65536 + b'"',
)
SHORT: dict[str, tuple[DataType, Column]] = {
    **{f"json {place}": (DataType.JSON, FewStrings([b"1", one], BINARY)) for place, one in enumerate(DOCUMENTS)},
    **{f"text {size}": (DataType.VARCHAR, FewStrings([("é" * size).encode()], STRING)) for size in (0, 2, 3)},
    "bytes as text": (DataType.VARCHAR, FewStrings([b"a"], BINARY)),
    "text as json": (DataType.JSON, FewStrings([b"1"], STRING)),
    **{f"float {one}": (DataType.FLOAT, Column(np.array([one], "<f4"))) for one in (1, 3e38, np.inf, np.nan)},
    **{f"width {one}": (DataType.FLOAT_VECTOR, Column(np.ones((1, one), "<f4"))) for one in (2, 3)},
    "wide integer": (DataType.INT8, Column(np.array([300]))),
}


@pytest.mark.parametrize("name", SHORT)
def test_short_validation_matches_full(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, column = SHORT[name]
    field = FieldSchema(100, "f", kind, type_params={"max_length": "4", "dim": "2"})

    def outcome() -> Any:
        try:
            return to_arrow(validate_column.validate_column_values(field, column))
        except ElanusError as error:
            return error.message

    short = outcome()
    monkeypatch.setattr(validate_column, "FEW_ROWS", 0)
    assert short == outcome()


@settings(max_examples=40, deadline=None)
@given(st.lists(st.text(max_size=3), min_size=3, max_size=8), st.data())
def test_few_strings_behave_like_arrow(texts: list[str], data: st.DataObject) -> None:
    valid = np.array([len(text) != 1 for text in texts[1:]])
    column = Column(pa.array(texts, STRING)[1:], valid)
    rows = data.draw(st.lists(st.integers(0, len(column) - 1), min_size=1, max_size=5))
    few, expected = column.take(np.array(rows)), to_arrow(column).take(rows)
    assert isinstance(few, FewStrings)
    assert to_arrow(few) == expected
    assert few.nbytes == Column(few.values, few.valid).nbytes
    assert to_arrow(few.slice(1, 3)) == expected[1:3]
    assert to_arrow(concatenate([few, few]).take(np.array([len(rows)]))) == expected[:1]
    growing, count = GrowingColumn(few), 0
    for part in few, column, few:
        growing.extend(part, count)
        count += len(part)
    assert to_arrow(growing.view(count)) == pa.concat_arrays([expected, to_arrow(column), expected])
