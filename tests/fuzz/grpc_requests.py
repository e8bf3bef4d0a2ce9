"""Generates gRPC requests: any call from its message's descriptor, and writes and reads that fit a collection."""

from __future__ import annotations

import json
import math
import struct
from typing import Any

import numpy as np

from elanus.model.columns import to_bfloat16
from elanus.wire.proto.messages import messages
from elanus.wire.rpc_table import CALLS
from tests.fuzz.rest_requests import COLLECTIONS, PROPERTIES, SEARCH_PARAMETERS, RestRequests
from tests.fuzz.values import FLOATS, INTEGERS, TEXTS, Field, Values

_KEYS = (
    *PROPERTIES,
    *SEARCH_PARAMETERS,
    "limit",
    "offset",
    "topk",
    "iterator",
    "group_by_field",
    "group_size",
    "params",
)
_KEYS += ("search_iter_v2", "search_iter_batch_size", "search_iter_last_bound", "ignore_growing", "time_fields", "dim")
_KEYS += ("order_by_fields", "metric_type", "index_type", "reduce_stop_for_best", "collection_id", "hints")
_NAMES = {"partition": ("p", "_default"), "field": ("id", "v", "f0", "f1"), "index": ("v", "f0"), "db": ("", "default")}
_NAMES |= {"collection": COLLECTIONS, "key": _KEYS, "value": ("true", "1", "v", "f0", "{}")}
_RANGES = {"int32": (-(2**31), 2**31), "int64": (-(2**63), 2**63), "uint32": (0, 2**32), "uint64": (0, 2**64)}
_TYPES = {1: "int32", 2: "int64", 3: "uint32", 4: "uint64", 5: "float", 6: "float", 7: "bool", 8: "enum", 9: "string"}
"""By `FieldDescriptor.cpp_type`."""
_SCALAR_DATA = {"Bool": "bool_data", "Int8": "int_data", "Int32": "int_data", "Int64": "long_data", "JSON": "json_data"}
_SCALAR_DATA |= {"Float": "float_data", "Double": "double_data", "VarChar": "string_data", "Timestamptz": "string_data"}
_SCALAR_DATA |= {"Geometry": "geometry_wkt_data"}
_VECTOR_DATA = {"Float16Vector": ("float16_vector", "<f2"), "BFloat16Vector": ("bfloat16_vector", "<u2")}
_VECTOR_DATA |= {"Int8Vector": ("int8_vector", "i1"), "BinaryVector": ("binary_vector", "u1")}
_NAMING = ("CreateCollection", "DropCollection", "RenameCollection", "CreateAlias", "RestoreSnapshot")
"""Calls that would invalidate the REST generator's picture of which collections exist."""
_FLOAT_VECTOR = 101


class GrpcRequests:
    """Shares its picture of the collections with the REST generator."""

    def __init__(self, values: Values, rest: RestRequests) -> None:
        self.values = values
        self._rest = rest
        self._calls = [name for name in CALLS if name in messages().methods and name not in _NAMING]

    def next(self) -> tuple[str, Any]:
        """Return a call's name and its request message."""
        v = self.values
        collection = v.one(COLLECTIONS)
        fields = self._rest.schemas.get(collection)
        if fields is None or v.rng(0.4):
            name = v.one(self._calls)
            message = messages().methods[name].request()
            self._fill(message)
            return name, message
        name = v.one(("Insert", "Upsert", "Search", "Search", "Query", "Query"))
        message = messages().methods[name].request(collection_name=collection)
        {"Search": self._search, "Query": self._query}.get(name, self._write)(message, fields)
        if v.rng(0.5):
            self._mutate(message)
        return name, message

    def _write(self, message: Any, fields: list[Field]) -> None:
        rows = self._rest.rows(fields)
        message.num_rows = len(rows)
        for field in fields:
            if (name := field["fieldName"]) in rows[0]:
                data = message.fields_data.add(field_name=name, type=field["dataType"])
                _put(data, field, [row[name] for row in rows])

    def _search(self, message: Any, fields: list[Field]) -> None:
        v = self.values
        message.nq, message.dsl_type, message.dsl = v.one((1, 1, 1, 20)), 1, v.filter(fields) if v.rng(0.3) else ""
        vectors = [struct.pack("<8f", *v.value({"dataType": "FloatVector"}, 0.1))] * message.nq
        group = messages().PlaceholderGroup()
        group.placeholders.add(tag="$0", type=_FLOAT_VECTOR, values=vectors)
        message.placeholder_group = group.SerializeToString()
        params = {"anns_field": "v", "topk": "16384" if v.rng(0.03) else "10", "params": "{}"}
        if v.rng(0.3):
            params |= {"iterator": "true", "search_iter_v2": v.one(("true", "false")), "search_iter_batch_size": "5"}
        self._read(message, message.search_params, params, fields)

    def _query(self, message: Any, fields: list[Field]) -> None:
        v = self.values
        message.expr = v.filter(fields)
        if v.rng(0.3):
            message.expr = f"{v.one(fields)['fieldName']} {v.one(('==', 'in', 'like'))} {{x}}"
            self._mutate(message.expr_template_values["x"])
        self._read(message, message.query_params, {"limit": "10", "iterator": v.one(("true", "false"))}, fields)

    def _read(self, message: Any, pairs: Any, params: dict[str, str], fields: list[Field]) -> None:
        v = self.values
        message.output_fields.extend(v.some([field["fieldName"] for field in fields]))
        if v.rng(0.3):
            params[v.one(_KEYS)] = v.extreme("")
        for key, value in params.items():
            pairs.add(key=key, value=value)

    def _fill(self, message: Any, depth: int = 0) -> None:
        for field in message.DESCRIPTOR.fields:
            if field.name == "collection_name" or self.values.rng(0.7 / (1 + depth)):
                self._set(message, field, depth, is_extreme=self.values.rng(0.15))

    def _mutate(self, message: Any) -> None:
        """Give one field, at any depth, an extreme value."""
        v = self.values
        inner = [
            part
            for field, value in message.ListFields()
            if field.message_type is not None and not field.message_type.GetOptions().map_entry
            for part in (value if field.is_repeated else (value,))
        ]
        if inner and v.rng(0.7):
            self._mutate(v.one(inner))
        elif fields := message.DESCRIPTOR.fields:
            self._set(message, v.one(fields), 0, is_extreme=True)

    def _set(self, message: Any, field: Any, depth: int, *, is_extreme: bool) -> None:
        held = getattr(message, field.name)
        if field.message_type is not None:
            if depth < 3 and not field.message_type.GetOptions().map_entry:
                self._fill(held.add() if field.is_repeated else held, depth + 1)
        elif not field.is_repeated:
            setattr(message, field.name, self._scalar(field, is_extreme))
        elif len(held) and self.values.rng(0.7):
            held[self.values.random.randrange(len(held))] = self._scalar(field, is_extreme)
        else:
            held.append(self._scalar(field, is_extreme))

    def _scalar(self, field: Any, is_extreme: bool) -> Any:
        v, kind = self.values, _TYPES[field.cpp_type]
        if kind in _RANGES:
            low, end = _RANGES[kind]
            return v.one([one for one in INTEGERS if low <= one < end]) if is_extreme else v.one((0, 1))
        if kind == "float":
            return v.one((*FLOATS, math.nan, math.inf))
        if kind == "bool":
            return v.rng(0.5)
        if kind == "enum":
            return v.one([value.number for value in field.enum_type.values] + [9999] * is_extreme)
        if field.type == field.TYPE_BYTES:
            return v.one((b"\xff", b"\x01\x07\0\0\0\xff\xff\xff\xff", v.one(TEXTS).encode()))
        names = next((names for part, names in _NAMES.items() if part in field.name.lower()), ("a", "b"))
        return v.extreme("") if is_extreme else v.one(names)


def _put(data: Any, field: Field, values: list[Any]) -> None:
    """Write a column into a `FieldData`."""
    kind = field["dataType"]
    if kind == "Array":
        data.scalars.array_data.element_type = field["elementDataType"]
        for value in values:
            getattr(data.scalars.array_data.data.add(), _SCALAR_DATA[field["elementDataType"]]).data.extend(value)
    elif kind in _SCALAR_DATA:
        encoded = [json.dumps(value).encode() for value in values] if kind == "JSON" else values
        getattr(data.scalars, _SCALAR_DATA[kind]).data.extend(encoded)
    elif kind == "SparseFloatVector":
        for value in values:
            entries = sorted((int(index), weight) for index, weight in value.items())
            data.vectors.sparse_float_vector.contents.append(b"".join(struct.pack("<If", *one) for one in entries))
    else:
        data.vectors.dim = field["elementTypeParams"]["dim"]
        numbers = np.array(values).ravel()
        if kind == "FloatVector":
            data.vectors.float_vector.data.extend(numbers.tolist())
        else:
            member, dtype = _VECTOR_DATA[kind]
            stored = to_bfloat16(numbers) if kind == "BFloat16Vector" else numbers.astype(dtype)
            setattr(data.vectors, member, stored.tobytes())
