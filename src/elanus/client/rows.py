"""Packs the rows of an insert or upsert column by column.

It packs dense vectors, which are most of pymilvus's time, and plain scalars. pymilvus packs all other fields (JSON,
arrays, sparse vectors, nullable and dynamic fields), so that its conversions and checks apply to them.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import Any, Final

import numpy as np
from pymilvus import DataType
from pymilvus.client.prepare import Prepare
from pymilvus.grpc_gen import milvus_pb2, schema_pb2

from elanus.base.protobuf import chunk, integer
from elanus.client.vectors import array_bytes, float_bytes, length_prefix

SCALAR_MEMBERS: Final = {
    DataType.BOOL: "bool_data",
    DataType.INT8: "int_data",
    DataType.INT16: "int_data",
    DataType.INT32: "int_data",
    DataType.INT64: "long_data",
    DataType.FLOAT: "float_data",
    DataType.DOUBLE: "double_data",
    DataType.VARCHAR: "string_data",
}
"""The member of `ScalarField` that holds each plain type."""
_VECTOR_MEMBERS: Final = {DataType.FLOAT_VECTOR: 2, DataType.FLOAT16_VECTOR: 4, DataType.INT8_VECTOR: 7}
_ELEMENTS: Final[dict[Any, np.dtype[Any]]] = {
    DataType.FLOAT16_VECTOR: np.dtype("<f2"),
    DataType.INT8_VECTOR: np.dtype("i1"),
}
_COLLECTION, _PARTITION, _FIELDS, _ROW_COUNT, _SCHEMA_TIMESTAMP = 3, 4, 5, 7, 8
"""Field numbers of both `InsertRequest` and `UpsertRequest`."""
_DIMENSION, _FLOATS, _VECTORS = 1, 1, 4


class _ScalarColumn:
    """Packs a field of plain scalars. Protobuf checks the values, as it does for pymilvus."""

    def __init__(self, field: Mapping[str, Any]) -> None:
        self.name: str = field["name"]
        self._get = itemgetter(self.name)
        self._type = int(field["type"])
        self._member = SCALAR_MEMBERS[field["type"]]

    def pack(self, rows: list[Any], message: Any) -> None:
        """Add the column to the request `message`."""
        values = list(map(self._get, rows))
        if self._member == "string_data" and set(map(type, values)) != {str}:
            raise TypeError("not strings")
        field = message.fields_data.add(type=self._type, field_name=self.name)
        getattr(field.scalars, self._member).data.extend(values)


class _VectorColumn:
    """Packs a field of dense vectors."""

    def __init__(self, field: Mapping[str, Any]) -> None:
        self.name: str = field["name"]
        self._get = itemgetter(self.name)
        self._type = field["type"]
        self._dimension = int(field["params"]["dim"])
        self._head = schema_pb2.FieldData(type=self._type, field_name=self.name).SerializeToString()
        self._last_prefix = (-1, b"")

    def pack(self, rows: list[Any]) -> tuple[bytes, bytes]:
        """Return the `fields_data` entry in two parts."""
        values = list(map(self._get, rows))
        element = _ELEMENTS.get(self._type)
        if element is None:
            packed = float_bytes(values, self._dimension)
        elif {value.dtype for value in values} == {element}:
            packed = array_bytes(values, element, self._dimension)
        else:
            raise TypeError("not arrays of the field's type")
        size_bytes, prefix = self._last_prefix
        if size_bytes != len(packed):
            self._last_prefix = size_bytes, prefix = len(packed), self._prefix(len(packed))
        return prefix, packed

    def _prefix(self, size_bytes: int) -> bytes:
        prefix = b"" if self._type in _ELEMENTS else length_prefix(_FLOATS, size_bytes)
        for before, number in (
            (integer(_DIMENSION, self._dimension), _VECTOR_MEMBERS[self._type]),
            (self._head, _VECTORS),
            (b"", _FIELDS),
        ):
            prefix = before + length_prefix(number, len(prefix) + size_bytes) + prefix
        return prefix


class RowPacker:
    """Builds the insert or upsert requests for one version of a collection's schema, as pymilvus describes it."""

    def __init__(self, collection: str, schema: Mapping[str, Any], *, is_upsert: bool) -> None:
        self.schema = schema
        self._collection = collection
        self._prepare = Prepare.row_upsert_param if is_upsert else Prepare.row_insert_param
        self._timestamp = schema.get("update_timestamp", 0)
        self._head = chunk(_COLLECTION, collection.encode())
        self._tail = integer(_SCHEMA_TIMESTAMP, self._timestamp) if self._timestamp else b""
        inputs = [
            field
            for field in schema["fields"]
            if not field.get("is_function_output") and (is_upsert or not field.get("auto_id"))
        ]
        plain = [field for field in inputs if not field.get("nullable") and "default_value" not in field]
        self._scalars = [_ScalarColumn(field) for field in plain if field["type"] in SCALAR_MEMBERS]
        self._vectors = [_VectorColumn(field) for field in plain if field["type"] in _VECTOR_MEMBERS]
        self._column_count = len(self._scalars) + len(self._vectors)
        self._packs_all = self._column_count == len(inputs) and not schema.get("struct_array_fields")
        # When pymilvus packs the other fields it also gets the primary key, since it needs at least one field.
        key = next(field["name"] for field in schema["fields"] if field.get("is_primary"))
        self._scalars_but_key = [column for column in self._scalars if column.name != key]
        self._packed_names = {column.name for column in self._scalars_but_key} | {one.name for one in self._vectors}
        self._other_fields = [field for field in schema["fields"] if field["name"] not in self._packed_names]
        self._is_dynamic = bool(schema.get("enable_dynamic_field"))

    def pack(self, rows: list[Any], partition: str) -> bytes:
        """Return the request. Raises MilvusException or one of BAD_VALUE for rows that are left to pymilvus."""
        if set(map(type, rows)) != {dict}:
            raise TypeError("not dicts")
        message = milvus_pb2.InsertRequest()
        if self._packs_all and set(map(len, rows)) == {self._column_count}:
            scalars = self._scalars
            if self._is_dynamic:
                dynamic = message.fields_data.add(type=int(DataType.JSON), field_name="$meta", is_dynamic=True)
                dynamic.scalars.json_data.data.extend([b"{}"] * len(rows))
        else:
            scalars = self._scalars_but_key
            message.fields_data.extend(self._pack_others(rows))
        for scalar in scalars:
            scalar.pack(rows, message)
        parts = [self._head, chunk(_PARTITION, partition.encode()) if partition else b"", message.SerializeToString()]
        for vector in self._vectors:
            parts += vector.pack(rows)
        parts += integer(_ROW_COUNT, len(rows)), self._tail
        return b"".join(parts)

    def _pack_others(self, rows: list[dict[str, Any]]) -> Any:
        packed = self._packed_names
        others = [{name: value for name, value in row.items() if name not in packed} for row in rows]
        structs = self.schema.get("struct_array_fields", [])
        request = self._prepare(
            self._collection, others, "", self._other_fields, structs, enable_dynamic=self._is_dynamic
        )
        return request.fields_data
