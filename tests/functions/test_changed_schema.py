"""Fields added to a schema are validated like new ones; existing fields are not revalidated."""

from __future__ import annotations

import msgspec
import pytest

from elanus.functions.schema_changes import changed_schema
from elanus.model.errors import BadParameterError, FieldNameError
from elanus.model.properties import DEFAULT_TIMEZONE
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema, StructSchema
from elanus.model.schema_changes import AddFunctionField, AddStruct
from elanus.model.types import DataType
from elanus.rows.time_and_geometry import with_stored_defaults

TEXT = FieldSchema(101, "text", DataType.VARCHAR, type_params={"max_length": "99", "enable_analyzer": "true"})
PLACE = FieldSchema(102, "place", DataType.GEOMETRY, nullable=True, default="POINT (1 2)")
VECTOR = FieldSchema(103, "v", DataType.FLOAT_VECTOR, type_params={"dim": "2"})
KEY = FieldSchema(100, "id", DataType.INT64, is_primary=True)
STORED = with_stored_defaults(CollectionSchema("c", (KEY, TEXT, PLACE, VECTOR)), DEFAULT_TIMEZONE)
WORDS = FieldSchema(0, "words", DataType.SPARSE_FLOAT_VECTOR)
BM25 = FunctionSchema(0, "bm25", 1, input_field_names=("text",), output_field_names=("words",))


def test_stored_default_does_not_block_schema_change() -> None:
    capacity = {"max_capacity": "9"}
    part = FieldSchema(0, "clips[n]", DataType.ARRAY, nullable=True, element_type=DataType.INT64, type_params=capacity)
    changed = changed_schema(STORED, AddStruct(StructSchema(0, "clips", nullable=True), (part,)), {})
    assert changed.fields[2] == STORED.fields[2]
    assert changed.field("clips[n]") is not None


def test_field_added_with_function_is_validated_like_any_other() -> None:
    changed = changed_schema(
        STORED, AddFunctionField(field=msgspec.structs.replace(WORDS, is_dynamic=True), function=BM25), {}
    )
    words = changed.field("words")
    assert words is not None
    assert (words.is_function_output, words.is_dynamic) == (True, False)
    for name in ("RowID", "my words"):
        function = msgspec.structs.replace(BM25, output_field_names=(name,))
        with pytest.raises((BadParameterError, FieldNameError)):
            changed_schema(
                STORED, AddFunctionField(field=msgspec.structs.replace(WORDS, name=name), function=function), {}
            )
