"""Geometries and JSON values that would overflow a stack or a kernel are refused, and stored ones stay readable."""

import struct

import numpy as np
import pyarrow as pa
import pytest
import shapely

from elanus.base.limits import GEOMETRY_DEPTH_MAX, JSON_DEPTH_MAX
from elanus.expr import FilterError
from elanus.expr.execution.json_shredding import INTEGER, shred_column
from elanus.expr.operators import geometry, wkb
from elanus.expr.parsing.parser import parse
from elanus.model.columns import Column
from elanus.model.errors import BadParameterError
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows.validate_column import validate_column_values

POINT = struct.pack("<BIdd", 1, 1, 1.0, 1.0)
CURVE = struct.pack("<BII6d", 1, 8, 3, 0, 0, 1, 1, 2, 0)


def nested_wkt(depth: int) -> str:
    return "GEOMETRYCOLLECTION(" * (depth - 1) + "POINT(1 1)" + ")" * (depth - 1)


def nested_wkb(depth: int, inner: bytes = POINT, kind: int = wkb.COLLECTION) -> bytes:
    return struct.pack("<BII", 1, kind, 1) * (depth - 1) + inner


def checked(kind: DataType, *values: str | bytes) -> Column:
    arrow = pa.large_string() if isinstance(values[0], str) else pa.large_binary()
    return validate_column_values(FieldSchema(name="f", field_id=100, data_type=kind), Column(pa.array(values, arrow)))


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (nested_wkt(GEOMETRY_DEPTH_MAX + 1), "nests deeper"),
        (nested_wkt(60_000), "nests deeper"),
        (nested_wkb(GEOMETRY_DEPTH_MAX + 1), "nests deeper"),
        (nested_wkb(60_000, kind=4), "nests deeper"),
        ("CircularString(0 0,1 1,2 0)", "only points"),
        ("GEOMETRYCOLLECTION(CIRCULARSTRING(0 0,1 1,2 0))", "only points"),
        (CURVE, "only points"),
        (nested_wkb(2, CURVE), "only points"),
        ("LINESTRING(0 0,nan 1)", "coordinates"),
        ("POINT(1e999 0)", "coordinates"),
    ],
    ids=range(10),
)
def test_geometries_that_geos_cannot_handle_are_refused(value, reason):
    ordinary = "POINT(1 1)" if isinstance(value, str) else POINT
    with pytest.raises(BadParameterError, match=f"row 1 .*{reason}"):
        checked(DataType.GEOMETRY, ordinary, value)


def test_geometries_at_the_limit_and_with_many_parts_are_accepted():
    wide = "MULTIPOINT(" + ",".join(["(1 1)"] * 500) + ")"
    assert len(checked(DataType.GEOMETRY, nested_wkt(GEOMETRY_DEPTH_MAX), wide, "POINT EMPTY")) == 3
    assert len(checked(DataType.GEOMETRY, nested_wkb(GEOMETRY_DEPTH_MAX))) == 1


def test_a_deep_literal_in_a_filter_is_refused_in_a_short_message():
    with pytest.raises(FilterError, match="nests deeper") as raised:
        geometry.shape_of(nested_wkt(60_000))
    assert len(raised.value.message) < 500


@pytest.mark.parametrize("flavor", ["iso", "extended"])
@pytest.mark.parametrize("byte_order", [0, 1])
@pytest.mark.parametrize(("tag", "rest"), [("", ""), ("Z", " 5"), ("M", " 5"), ("ZM", " 5 6")])
def test_the_outline_agrees_with_geos(flavor, byte_order, tag, rest):
    ring = f"(0 0{rest},1 0{rest},1 1{rest},0 0{rest})"
    shape = shapely.from_wkt(f"GEOMETRYCOLLECTION {tag}(MULTIPOLYGON {tag}(({ring},{ring})),LINESTRING {tag}{ring})")
    data = shapely.to_wkb(
        shapely.set_srid(shape, 4326), flavor=flavor, byte_order=byte_order, include_srid=flavor == "extended"
    )
    outline = wkb.outline_of(data)
    assert (outline.depth, len(outline.parts), outline.parts[-1][1]) == (3, 2, len(data))
    assert wkb.outline_of(data[:-1]) is None


@pytest.mark.slow
def test_geometries_stored_by_earlier_releases_are_filtered_and_returned():
    stored = pa.array([nested_wkb(30_000), nested_wkb(2, CURVE), POINT, b""], pa.large_binary())
    shapes = geometry.Shapes.of(stored)
    assert geometry.SpatialRelation("st_intersects", POINT).matches(shapes).tolist() == [True, False, True, False]
    assert geometry.Validity().matches(shapes).tolist() == [True, False, True, False]
    assert geometry.to_texts(stored).to_pylist() == [
        "GEOMETRYCOLLECTION (POINT (1 1))",
        "GEOMETRYCOLLECTION (CIRCULARSTRING (0 0, 1 1, 2 0))",
        "POINT (1 1)",
        "",
    ]


def test_a_stored_shape_on_which_geos_fails_does_not_fail_the_filter():
    broken = struct.pack("<BII6d", 1, 2, 3, 0, 0, np.inf, 1, 2, 3)
    shapes = geometry.Shapes.of(pa.array([broken, POINT], pa.large_binary()))
    square = geometry.shape_of("POLYGON((0.5 0.5,2 0.5,2 2,0.5 2,0.5 0.5))")
    for relation in geometry.SPATIAL:
        assert geometry.SpatialRelation(relation, square).matches(shapes)[1] == (
            relation in ("st_within", "st_intersects")
        )


def test_json_depth_is_limited_and_brackets_in_strings_do_not_count():
    at_limit = b"[" * JSON_DEPTH_MAX + b"]" * JSON_DEPTH_MAX
    assert len(checked(DataType.JSON, at_limit, b'"\\"' + b"[" * 900 + b'"', b"[" + b"{}," * 900 + b"1]")) == 3
    with pytest.raises(BadParameterError, match="nested deeper"):
        checked(DataType.JSON, b'{"a":' + at_limit + b"}")


def test_deep_json_stored_by_earlier_releases_is_filtered():
    documents = [b'{"a":1}', *(b'{"a":%s}' % (b"[" * depth + b"]" * depth) for depth in (300, 600, 900, 5000))]
    found = shred_column(Column(pa.array(documents, pa.large_binary())), ("a",))
    assert (found.kinds == INTEGER).tolist() == [True, False, False, False, False]


def test_paths_reach_the_deepest_value_and_no_further():
    document = b'{"a":' * JSON_DEPTH_MAX + b"7" + b"}" * JSON_DEPTH_MAX
    assert shred_column(checked(DataType.JSON, document), ("a",) * JSON_DEPTH_MAX).integers.tolist() == [7]
    with pytest.raises(FilterError, match="steps"):
        parse("j" + '["a"]' * (JSON_DEPTH_MAX + 1) + " == 1")
