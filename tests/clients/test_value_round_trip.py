"""Every field type, plain, nullable, with a default and nested, comes back unchanged through the real decoders.

Rows are written through REST and through pymilvus, and read through both. `make test-older-client` repeats this
with pymilvus 2.6.
"""

from __future__ import annotations

import base64
import json
import random
from collections.abc import Iterator
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
import pymilvus
import pytest
from pymilvus import MilvusClient

import elanus
from tests.support.servers import LocalServer
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow

DIMENSION = 8
ROW_COUNT = 80
"""Enough rows for the NumPy encoder of arrays; a small page takes the protobuf one."""
HAS_NULL_STRUCTS = int(pymilvus.__version__.split(".")[0]) >= 3
"""pymilvus 2.6 cannot send a null struct array, and shows one as an empty list."""
ELEMENTS: dict[str, list[Any]] = {
    "Bool": [True, False],
    "Int8": [7, -128, 127, 0],
    "Int16": [7, -(2**15), 0],
    "Int32": [7, 2**31 - 1, 0],
    "Int64": [7, -(2**63), 2**63 - 1, 0],
    "Float": [0.5, -1024.25, 0.0],
    "Double": [0.1, -1e300, 0.0],
    "VarChar": ["default", "", "null", "größe 😀"],
}
"""Sample values by type. The first one is the default."""
SCALARS = ELEMENTS | {
    "Timestamptz": ["2026-01-02T03:04:05Z", "1999-12-31T23:59:59.5Z"],
    "Geometry": ["POINT (1 2)", "LINESTRING (0 0, 1 1)"],
}
DOCUMENTS = [{}, {"a": [1, None, "x"]}, {"n": 2**53 + 1}]
VECTOR_DTYPES: dict[str, Any] = {
    "FloatVector": np.float32,
    "Float16Vector": np.float16,
    "BFloat16Vector": ml_dtypes.bfloat16,
    "Int8Vector": np.int8,
    "BinaryVector": np.uint8,
}


class Field(NamedTuple):
    """A field under test. `kind` is its REST type name; `parts` are the element types of an array or a struct."""

    name: str
    kind: str
    nullable: bool = False
    default: Any = None
    parts: tuple[str, ...] = ()


def both(name: str, kind: str, *parts: str) -> list[Field]:
    return [Field(name, kind, parts=parts), Field(f"{name}_null", kind, nullable=True, parts=parts)]


LAYOUTS: dict[str, list[Field]] = {
    "scalars": [
        *(field for kind in (*SCALARS, "JSON") for field in both(f"f{kind}", kind)),
        *(Field(f"f{kind}_default_{n}", kind, n, values[0]) for kind, values in SCALARS.items() for n in (False, True)),
        *(field for kind in ELEMENTS for field in both(f"a{kind}", "Array", kind)),
    ],
    "vectors": [Field(f"f{kind}", kind) for kind in (*VECTOR_DTYPES, "SparseFloatVector")],
    "null_vectors": [Field(f"f{kind}", kind, nullable=True) for kind in (*VECTOR_DTYPES, "SparseFloatVector")],
    "structs": [Field("s", "Struct", parts=(*ELEMENTS, *VECTOR_DTYPES))],
    "null_structs": [Field("s", "Struct", nullable=True, parts=(*VECTOR_DTYPES, *ELEMENTS))],
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalServer]:
    started = LocalServer(tmp_path_factory.mktemp("round_trip")).wait_ready()
    yield started
    started.kill()


def create(rest: RestClient, name: str, fields: list[Field]) -> None:
    def described(name: str, kind: str, element: str = "") -> dict[str, Any]:
        single = element or kind
        params = {"dim": DIMENSION} if single in VECTOR_DTYPES else {"max_length": 20} if single == "VarChar" else {}
        params |= {"max_capacity": 3} if element else {}
        return {"fieldName": name, "dataType": kind, "elementDataType": element, "elementTypeParams": params}

    plain = [{**described("id", "Int64"), "isPrimary": True}, described("v", "FloatVector")]
    structs, indexed = [], ["v"]
    for field in fields:
        if field.kind == "Struct":
            parts = [described(one, "ArrayOfVector" if one in VECTOR_DTYPES else "Array", one) for one in field.parts]
            structs.append({"fieldName": field.name, "nullable": field.nullable, "fields": parts})
            indexed += [f"{field.name}[{one}]" for one in VECTOR_DTYPES]
        else:
            options = {"nullable": field.nullable, "defaultValue": field.default}
            plain.append(described(field.name, field.kind, *field.parts) | options)
            indexed += [field.name] if field.kind.endswith("Vector") else []
    rest.data(
        "collections/create",
        collectionName=name,
        schema={"fields": plain, "structFields": structs},
        indexParams=[{"fieldName": one} for one in indexed],
        params={"consistencyLevel": "Strong"},
    )


def drawn(draw: random.Random, kind: str, parts: tuple[str, ...] = ()) -> Any:
    """Draw a value in the form that REST takes."""
    if kind == "Struct":
        return [{part: drawn(draw, part) for part in parts} for _ in range(draw.randrange(4))]
    if kind == "Array":
        return [drawn(draw, parts[0]) for _ in range(draw.randrange(4))]
    if kind in VECTOR_DTYPES:
        return [draw.randrange(256)] if kind == "BinaryVector" else [draw.randint(-99, 99) for _ in range(DIMENSION)]
    if kind == "SparseFloatVector":
        return {str(draw.randrange(1000)): 0.5}
    return draw.choice(DOCUMENTS if kind == "JSON" else SCALARS[kind])


def for_pymilvus(value: Any, kind: str) -> Any:
    if value is None:
        return None
    if kind == "Struct":
        return [{part: for_pymilvus(one, part) for part, one in element.items()} for element in value]
    if kind == "SparseFloatVector":
        return {int(index): weight for index, weight in value.items()}
    if kind in VECTOR_DTYPES:
        return bytes(value) if kind == "BinaryVector" else np.array(value, VECTOR_DTYPES[kind])
    return value


def received(value: Any, kind: str) -> Any:
    """Convert what a client returns to the form of `drawn`."""
    if value is None:
        return None
    if kind == "Struct":
        return [{part: received(one, part) for part, one in element.items()} for element in value]
    if kind == "Array":
        return next(iter(value["Data"].values()))["data"] if isinstance(value, dict) else list(value)
    if kind == "SparseFloatVector":
        return {str(index): weight for index, weight in value.items()}
    if kind in VECTOR_DTYPES:
        value = base64.b64decode(value) if isinstance(value, str) else value
        value = value[0] if isinstance(value, list) and isinstance(value[0], bytes) else value
        if isinstance(value, list) and isinstance(value[0], np.uint16):  # pymilvus shows bfloat16 as its bits.
            value = np.array(value)
        if kind != "FloatVector" and not isinstance(value, list):
            value = np.frombuffer(value if isinstance(value, bytes) else value.tobytes(), VECTOR_DTYPES[kind])
        return [float(number) for number in value]
    return json.loads(value) if kind == "JSON" and isinstance(value, str) else value


@pytest.mark.parametrize("layout", LAYOUTS)
def test_values_come_back_in_their_own_rows(server: LocalServer, layout: str) -> None:
    fields, draw = LAYOUTS[layout], random.Random(layout)
    rest, client = RestClient(server.address), MilvusClient(server.uri)
    create(rest, layout, fields)
    expected: dict[int, dict[str, Any]] = {}
    for key in range(ROW_COUNT):
        sends_nulls = key < ROW_COUNT // 2 or HAS_NULL_STRUCTS or fields[0].kind != "Struct"
        absent = [one.name for one in fields if (one.nullable or one.default is not None) and draw.random() < 0.4]
        expected[key] = {
            one.name: None if sends_nulls and one.name in absent else drawn(draw, one.kind, one.parts) for one in fields
        }
    rows = [{"id": key, "v": [1.0] * DIMENSION, **row} for key, row in expected.items()]
    rest.data("entities/insert", collectionName=layout, data=rows[: ROW_COUNT // 2])
    client.flush(layout)
    later = [
        row | {one.name: for_pymilvus(row[one.name], one.kind) for one in fields} for row in rows[ROW_COUNT // 2 :]
    ]
    client.insert(layout, later)
    for row in expected.values():
        row.update({one.name: one.default for one in fields if row[one.name] is None})

    def check(found: list[Any], count: int, *, shows_null_structs: bool) -> None:
        assert len(found) == count
        for row in found:
            for one in fields:
                requested = expected[row["id"]][one.name]
                requested = [] if requested is None and one.kind == "Struct" and not shows_null_structs else requested
                assert received(row[one.name], one.kind) == requested, (row["id"], one.name)

    for limit in (7, ROW_COUNT):
        request = {"limit": limit, "output_fields": ["*"]}
        check(list(client.query(layout, "id >= 0", **request)), limit, shows_null_structs=HAS_NULL_STRUCTS)
        hits = client.search(layout, [[1.0] * DIMENSION], anns_field="v", **request)[0]
        check([hit["entity"] for hit in hits], limit, shows_null_structs=HAS_NULL_STRUCTS)
        found = rest.data("entities/query", collectionName=layout, filter="id >= 0", limit=limit)
        check(found, limit, shows_null_structs=True)
    if fields[0].kind == "Struct":
        table = elanus.read(client, layout).read_all()
        assert dict(zip(table["id"].to_pylist(), table["s"].to_pylist(), strict=True)) == {
            key: row["s"] for key, row in expected.items()
        }
    client.close()
