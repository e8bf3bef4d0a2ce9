"""GEOMETRY: conversion between text (WKT) and stored bytes (WKB), and vectorized `st_*` predicates.

This is the only module that uses shapely, which it imports on first use. Topology is GEOS's, on a plane. For distances
in metres, coordinates are (longitude, latitude). Geometries with disjoint bounding boxes satisfy none of the
predicates, so the boxes are compared first, in NumPy, and GEOS tests only the rest.

GEOS only ever reads geometries of bounded depth. New values that nest too deeply, are curved or have non-finite
coordinates are refused. Earlier releases stored such values: a deep one is read as the flat collection of its parts,
and a curved one matches no predicate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import GEOMETRY_DEPTH_MAX
from elanus.expr.errors import FilterError
from elanus.expr.operators import wkb
from elanus.model.columns import Mask, Rows
from elanus.model.nesting import first_too_deep

EARTH_RADIUS_M: Final = 6_371_000.0
_LONGITUDE_SCALE_MIN: Final = 1e-9
"""Keeps the projection around a pole invertible."""
_CURVED: Final = "CIRCULARSTRING|CURVE|MULTISURFACE"
_TOO_DEEP: Final = f"it nests deeper than {GEOMETRY_DEPTH_MAX} levels"
_UNSUPPORTED: Final = "only points, line strings, polygons and collections of them are supported"
_CURVE_BYTES_MAX: Final = 16 * 1024
"""A stored curved geometry of at most this size cannot nest deeply enough to overflow the stack."""
_SHOWN_MAX: Final = 200
_SHAPE_BYTES: Final = 160
"""The approximate size of a GEOS geometry, excluding its coordinates."""

SPATIAL: Final[Mapping[str, str]] = {
    "st_equals": "STEuqals",
    "st_touches": "STTouches",
    "st_overlaps": "STOverlaps",
    "st_crosses": "STCrosses",
    "st_contains": "STContains",
    "st_intersects": "STIntersects",
    "st_within": "STWithin",
}
"""The binary spatial predicates, with their names in Milvus's messages (in its spelling)."""
_CONVERSES: Final = {"st_contains": "within", "st_within": "contains"}
"""A prepared geometry must be the left operand. The other predicates are symmetric."""


@lru_cache(maxsize=1)
def _shapely() -> Any:
    import shapely

    return shapely


class Shapes:
    """A column of geometries (None for null rows), with bounding boxes (n, 4) as xmin, ymin, xmax, ymax."""

    __slots__ = ("boxes", "nbytes", "shapes")

    def __init__(self, shapes: npt.NDArray[Any], nbytes: int, boxes: npt.NDArray[np.float64] | None = None) -> None:
        self.shapes = shapes
        self.boxes: npt.NDArray[np.float64] = _shapely().bounds(shapes) if boxes is None else boxes
        self.nbytes = nbytes

    @classmethod
    def of(cls, values: pa.Array) -> Shapes:
        """Decode stored WKB; empty bytes mean no geometry."""
        return cls(_from_wkb(values, keeps_curves=False), cls.estimate_bytes(int(values.nbytes), len(values)))

    @staticmethod
    def estimate_bytes(stored_bytes: int, row_count: int) -> int:
        """Estimate the size in memory of a column's decoded geometries."""
        return 2 * stored_bytes + _SHAPE_BYTES * row_count

    def take(self, rows: Rows) -> Shapes:
        """Return the rows at these indexes."""
        return Shapes(self.shapes[rows], self.nbytes, self.boxes[rows])


Box = tuple[float, float, float, float]
"""An inclusive bounding box: xmin, ymin, xmax, ymax."""
_GLOBE: Final[Box] = (-180.0, -90.0, 180.0, 90.0)
_MARGIN: Final = 1e-9
"""The safety margin added to search boxes, both in degrees and as a fraction of the distance."""


class SpatialRelation(msgspec.Struct, frozen=True):
    """`relation(field, shape)`, where `relation` is a key of `SPATIAL` and `shape` is WKB."""

    relation: str
    shape: bytes

    def box(self, bounds: Box) -> Box:
        """Return a box that every match's bounding box intersects; NaN if nothing can match."""
        left, bottom, right, top = _shapely().bounds(_shapely().from_wkb(self.shape)).tolist()
        return left, bottom, right, top

    def matches(self, shapes: Shapes) -> Mask:
        """Return the rows whose geometry has this relation to `shape`."""
        shapely, mask = _shapely(), np.zeros(len(shapes.shapes), np.bool_)
        other = shapely.from_wkb(self.shape)
        left, bottom, right, top = shapely.bounds(other)
        boxes = shapes.boxes
        near = (boxes[:, 0] <= right) & (boxes[:, 2] >= left) & (boxes[:, 1] <= top) & (boxes[:, 3] >= bottom)
        rows = np.flatnonzero(near)
        shapely.prepare(other)
        name = _CONVERSES.get(self.relation, self.relation.removeprefix("st_"))
        compare: Callable[[Any, Any], Any] = getattr(shapely, name)
        mask[rows] = _where_defined(partial(compare, other), shapes.shapes[rows])
        return mask


class WithinDistance(msgspec.Struct, frozen=True):
    """`st_dwithin(field, POINT(x y), metres)`: within a distance of a point, inclusive."""

    x: float
    y: float
    metres: float

    def box(self, bounds: Box) -> Box | None:
        """Return a box that every match's bounding box intersects, given that all geometries lie within `bounds`.

        Returns None if coordinates are outside the globe's range, where longitudes wrap around.
        """
        inside = bounds[0] >= _GLOBE[0] and bounds[1] >= _GLOBE[1] and bounds[2] <= _GLOBE[2] and bounds[3] <= _GLOBE[3]
        if not inside or not (_GLOBE[0] <= self.x <= _GLOBE[2] and _GLOBE[1] <= self.y <= _GLOBE[3]):
            return None
        arc = self.metres / EARTH_RADIUS_M * (1 + _MARGIN)
        up = math.degrees(arc)
        along, latitude = math.sin(min(arc, math.pi / 2)), math.cos(math.radians(self.y))
        reaches_pole = abs(self.y) + up >= _GLOBE[3] or along >= latitude
        wide = 2 * _GLOBE[2] if reaches_pole else math.degrees(math.asin(along / latitude))
        wide, up = wide + _MARGIN, up + _MARGIN
        if self.x - wide < _GLOBE[0] or self.x + wide > _GLOBE[2]:
            wide = 2 * _GLOBE[2]
        return self.x - wide, self.y - up, self.x + wide, self.y + up

    def matches(self, shapes: Shapes) -> Mask:
        """Return the rows that have a point within the distance, along a great circle."""
        shapely, mask = _shapely(), np.zeros(len(shapes.shapes), np.bool_)
        kinds = shapely.get_type_id(shapes.shapes)
        points, others = np.flatnonzero(kinds == 0), np.flatnonzero((kinds > 0) & self._may_reach(shapes.boxes))
        mask[points] = self._arc_m(shapes.boxes[points, 0], shapes.boxes[points, 1]) <= self.metres
        vertices, owners = shapely.get_coordinates(shapes.shapes[others], return_index=True)
        with np.errstate(all="ignore"):
            mask[others[owners[self._arc_m(vertices[:, 0], vertices[:, 1]) <= self.metres]]] = True
        for longitude in (self.x, self.x - math.copysign(360, self.x)):  # The second is across the antimeridian.
            others = others[~mask[others]]
            mask[others] = _where_defined(partial(self._has_near_edge, longitude), shapes.shapes[others])
        return mask

    def _may_reach(self, boxes: npt.NDArray[np.float64]) -> Mask:
        """Return the rows that their bounding boxes do not rule out."""
        left, bottom, right, top = self.box(_GLOBE) or (-math.inf, -math.inf, math.inf, math.inf)
        intersects = (boxes[:, 0] <= right) & (boxes[:, 2] >= left) & (boxes[:, 1] <= top) & (boxes[:, 3] >= bottom)
        wraps = (boxes[:, :2] < _GLOBE[:2]).any(axis=1) | (boxes[:, 2:] > _GLOBE[2:]).any(axis=1)
        return np.asarray(intersects | wraps)

    def _has_near_edge(self, longitude: float, shapes: npt.NDArray[Any]) -> Mask:
        """Measure to each shape's nearest point, as found on a plane whose scale is true around the query point."""
        shapely = _shapely()
        origin = np.array([longitude, self.y])
        scale = np.array([max(abs(math.cos(math.radians(self.y))), _LONGITUDE_SCALE_MIN), 1.0])
        projected = shapely.transform(shapes, lambda coordinates: (coordinates - origin) * scale)
        nearest = shapely.get_point(shapely.shortest_line(projected, shapely.Point(0, 0)), 0)
        offsets = shapely.bounds(nearest)[:, :2] / scale
        return self._arc_m(self.x + offsets[:, 0], self.y + offsets[:, 1]) <= self.metres

    def _arc_m(self, x: npt.NDArray[np.float64], y: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """Return great-circle distances in metres, by the haversine formula."""
        latitudes, latitude = np.radians(y), math.radians(self.y)
        across = np.sin((latitudes - latitude) / 2) ** 2
        along = np.sin(np.radians(x - self.x) / 2) ** 2
        chord = across + np.cos(latitudes) * math.cos(latitude) * along
        return np.asarray(2 * EARTH_RADIUS_M * np.arcsin(np.sqrt(np.clip(chord, 0, 1))))


class Validity(msgspec.Struct, frozen=True):
    """`st_isvalid(field)`."""

    def box(self, bounds: Box) -> Box | None:
        """Return None: bounding boxes cannot decide validity."""
        return None

    def matches(self, shapes: Shapes) -> Mask:
        """Return the rows whose geometry is valid as the OGC defines it."""
        return _where_defined(_shapely().is_valid, shapes.shapes)


def _where_defined(predicate: Callable[[Any], Any], shapes: npt.NDArray[Any]) -> Mask:
    """Evaluate a predicate. It is false for a shape on which GEOS cannot decide it, such as an invalid polygon."""
    try:
        with np.errstate(all="ignore"):
            return np.asarray(predicate(shapes), np.bool_)
    except _shapely().errors.GEOSException:
        if len(shapes) <= 1:
            return np.zeros(len(shapes), np.bool_)
        return np.concatenate([_where_defined(predicate, half) for half in np.array_split(shapes, 2)])


SpatialTest = SpatialRelation | WithinDistance | Validity


class WkbConversion(NamedTuple):
    """The WKB of each row, and the first row that could not be read (-1: none)."""

    values: pa.Array
    wrong: int
    reason: str = ""

    @property
    def explanation(self) -> str:
        """The reason, formatted as the suffix of an error message."""
        return f" ({self.reason})" if self.reason else ""


def from_texts(texts: pa.Array, valid: Mask | None) -> WkbConversion:
    """Convert WKT to WKB. Null rows become empty bytes."""
    present = texts if valid is None else pc.if_else(pa.array(valid), texts, None)
    if (row := first_too_deep(present, GEOMETRY_DEPTH_MAX, ("()",))) >= 0:
        return _refused(row, _TOO_DEEP)
    if (row := pc.index(pc.match_substring_regex(present, _CURVED, ignore_case=True), True).as_py()) >= 0:
        return _refused(row, _UNSUPPORTED)
    return _stored(_shapely().from_wkt, present, valid)


def from_bytes(values: pa.Array, valid: Mask | None) -> WkbConversion:
    """Read WKB and write it again, so that only readable values are stored."""
    present = values if valid is None else pc.if_else(pa.array(valid), values, None)
    for row in _rows_above(present, wkb.POLYGON):
        outline = wkb.outline_of(present[row].as_py())
        if outline is None or outline.depth > GEOMETRY_DEPTH_MAX:
            return _refused(row, _UNSUPPORTED if outline is None else _TOO_DEEP)
    return _stored(_shapely().from_wkb, present, valid)


def _rows_above(values: pa.Array, kind: int) -> list[int]:
    """Return the non-empty rows that do not begin like little-endian WKB of a type up to `kind`."""
    is_plain = pc.match_substring_regex(values, rf"\A(?:\x01[\x01-\x{kind:02x}]\x00|\z)").fill_null(True)
    rows: list[int] = np.flatnonzero(~np.asarray(is_plain)).tolist()
    return rows


def _refused(row: int, reason: str = "") -> WkbConversion:
    return WkbConversion(pa.nulls(0, pa.large_binary()), row, reason)


def _stored(read: Callable[..., Any], present: pa.Array, valid: Mask | None) -> WkbConversion:
    shapely = _shapely()
    with np.errstate(all="ignore"):
        shapes = read(present.to_numpy(zero_copy_only=False), on_invalid="ignore")
    missing = shapely.is_missing(shapes) if valid is None else shapely.is_missing(shapes) & valid
    if missing.any():
        return _refused(int(missing.argmax()))
    coordinates, rows = shapely.get_coordinates(shapes, return_index=True)
    outside = ~np.isfinite(coordinates).all(axis=1)
    if outside.any():
        return _refused(int(rows[outside.argmax()]), "coordinates must be finite numbers")
    encoded = pa.array(shapely.to_wkb(shapes, byte_order=1), pa.large_binary())
    return WkbConversion(encoded.fill_null(b""), -1)


_DECIMALS: Final = 400
"""Enough decimals for the shortest exact text of any double. The library's default drops some last digits."""


def to_texts(values: pa.Array) -> pa.Array:
    """Convert WKB to WKT that round-trips exactly. A row without a geometry becomes an empty string."""
    texts = _shapely().to_wkt(_from_wkb(values, keeps_curves=True), rounding_precision=_DECIMALS, trim=True)
    return pa.array(texts, pa.large_string()).fill_null("")


def _from_wkb(values: pa.Array, *, keeps_curves: bool) -> npt.NDArray[Any]:
    """Read stored WKB, in which only geometry collections can be deep or curved."""
    present = pc.if_else(pc.equal(pc.binary_length(values), 0), pa.scalar(None, values.type), values)
    stored = present.to_numpy(zero_copy_only=False)
    for row in _rows_above(present, wkb.COLLECTION - 1):
        outline = wkb.outline_of(stored[row])
        if outline is None and not (keeps_curves and len(stored[row]) <= _CURVE_BYTES_MAX):
            stored[row] = None
        elif outline is not None and outline.depth > GEOMETRY_DEPTH_MAX:
            stored[row] = outline.flattened(stored[row])
    shapes: npt.NDArray[Any] = _shapely().from_wkb(stored)
    return shapes


def shape_of(text: str) -> bytes:
    """Convert a WKT literal to WKB. Raises FilterError if it is invalid."""
    converted = from_texts(pa.array([text], pa.large_string()), None)
    if converted.wrong >= 0:
        raise FilterError(f"invalid WKT: {text[:_SHOWN_MAX]}{converted.explanation}")
    encoded: bytes = converted.values[0].as_py()
    return encoded


def nearness(text: str, metres: object) -> WithinDistance:
    """Build the `st_dwithin` test. Raises FilterError if the point or distance is invalid."""
    shape = _shapely().from_wkb(shape_of(text))
    if shape.geom_type != "Point" or shape.is_empty:
        raise FilterError(f"only supports POINT geometry: {text}")
    if isinstance(metres, bool) or not isinstance(metres, int | float):
        raise FilterError(f"distance parameter must be a numeric value (int or float), got: {metres}")
    if metres < 0:
        raise FilterError(f"distance parameter must be non-negative, got: {metres:f}")
    return WithinDistance(float(shape.x), float(shape.y), float(metres))
