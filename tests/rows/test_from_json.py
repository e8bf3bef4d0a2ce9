"""Any JSON value for a field either becomes a column or is rejected with the field's name."""

from __future__ import annotations

from typing import Any, Final

import pytest

from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.rows.from_json import WrittenValueError, columns_of

ODD: Final[tuple[Any, ...]] = (
    "abc",
    "",
    "1.5",
    2,
    -1,
    1.5,
    1e300,
    2**70,
    True,
    [],
    [None],
    ["a"],
    {},
    {"a": [1]},
    "[1",
    "{",
    "[" * 100_000 + "]" * 100_000,
)
PARAMS: Final = {"dim": "8", "max_length": "9", "max_capacity": "9"}
KINDS: Final = [kind for kind in DataType if kind is not DataType.NONE and kind < DataType.ARRAY_OF_STRUCT]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.label)
def test_odd_values(kind: DataType) -> None:
    element = DataType.INT64 if kind is DataType.ARRAY else DataType.FLOAT_VECTOR
    field = FieldSchema(100, "odd", kind, element_type=element, type_params=PARAMS)
    schema = CollectionSchema(name="odd", fields=(field,))
    for value in ODD:
        try:
            (column,) = columns_of(schema, [{"odd": value}])
        except WrittenValueError as error:
            assert "field odd takes" in error.message
        else:
            assert len(column.column) == 1
