"""Converts timestamps and geometries between their wire form and their stored form.

A TIMESTAMPTZ is stored as microseconds since the epoch. It may be sent as such a number or as ISO text, which is read
in the collection's time zone if it has no offset. It is returned as ISO text in the request's zone, or else the
collection's, or as selected date parts. A GEOMETRY is stored as WKB, and sent and returned as WKT. Defaults in a stored
schema use the stored form.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.expr import FilterError
from elanus.expr.operators import geometry, time_zones
from elanus.expr.operators.timestamps import TIME_FORM, zone_of
from elanus.model.columns import Column
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.properties import TIMEZONE_PROPERTY
from elanus.model.requests import OutgoingField
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

_CONVERTED_TYPES: Final = frozenset({DataType.GEOMETRY, DataType.TIMESTAMPTZ})


class TimeForm(NamedTuple):
    """The output format of timestamps: a time zone, and date parts (empty: ISO text)."""

    zone: str
    parts: tuple[str, ...] = ()


def check_timezone(name: str) -> None:
    """Raise BadParameterError unless `name` is an IANA time zone."""
    try:
        zone_of(name)
    except FilterError as error:
        raise BadParameterError(error.message) from None


def time_form_of(params: Mapping[str, str], zone: str) -> TimeForm:
    """Return the timestamp format that a read requests. `zone` is the collection's time zone."""
    requested = params.get(TIMEZONE_PROPERTY, "")
    if requested:
        check_timezone(requested)
    parts = tuple(params.get("time_fields", "").replace(",", " ").split())
    unknown = next((part for part in parts if part not in time_zones.TIME_PARTS), None)
    if unknown is not None:
        raise BadParameterError(f"unsupported field for extraction: {unknown}")
    return TimeForm(requested or zone, parts)


# --- in -------------------------------------------------------------------------------------------------------------
def stored_timestamps(values: Any, valid: npt.NDArray[np.bool_] | None, zone: str) -> npt.NDArray[np.int64] | None:
    """Convert a timestamp column to microseconds; return None if it has another type."""
    if isinstance(values, np.ndarray):
        return values.astype(np.int64, copy=False) if values.dtype.kind == "i" and values.ndim == 1 else None
    if not isinstance(values, pa.Array) or values.type != pa.large_string():
        return None
    parsed = time_zones.parse_texts(values, valid, zone)
    if parsed.wrong >= 0:
        raise BadParameterError(
            f"got invalid timestamptz string '{values[parsed.wrong]}': invalid timezone name; "
            "must be a valid IANA Time Zone ID (e.g., 'Asia/Shanghai' or 'UTC')",
            advice=f"; {TIME_FORM}",
        )
    return parsed.values


def stored_geometries(values: Any, valid: npt.NDArray[np.bool_] | None) -> pa.Array | None:
    """Convert a geometry column to WKB; return None if it has another type."""
    if not isinstance(values, pa.Array) or values.type not in (pa.large_string(), pa.large_binary()):
        return None
    is_text = values.type == pa.large_string()
    converted = geometry.from_texts(values, valid) if is_text else geometry.from_bytes(values, valid)
    if converted.wrong >= 0:
        shown = str(values[converted.wrong])[:64] if is_text else "bytes"
        raise BadParameterError(
            f"syntax error: row {converted.wrong} is not a valid geometry: {shown}{converted.explanation}"
        )
    return converted.values


def stored_default(field: FieldSchema, zone: str) -> FieldSchema:
    """Return the field with its default in stored form."""
    default = field.default
    if isinstance(default, str) and field.data_type is DataType.TIMESTAMPTZ:
        parsed = time_zones.parse_texts(pa.array([default], pa.large_string()), None, zone)
        if parsed.wrong >= 0:
            raise BadParameterError(
                f"invalid timestamp string: '{default}'. Does not match any known format", advice=f"; {TIME_FORM}"
            )
        default = int(parsed.values[0])
    elif isinstance(default, str) and field.data_type is DataType.GEOMETRY:
        try:
            default = geometry.shape_of(default)
        except FilterError as error:
            raise RequestError(f"syntax error: the default of field {field.name}: {error.message}") from None
    return field if default is field.default else msgspec.structs.replace(field, default=default)


def with_stored_defaults(schema: CollectionSchema, zone: str) -> CollectionSchema:
    """Return the schema with all defaults in stored form."""
    return msgspec.structs.replace(schema, fields=tuple(stored_default(field, zone) for field in schema.fields))


# --- out ------------------------------------------------------------------------------------------------------------
def with_shown_defaults(schema: CollectionSchema, zone: str) -> CollectionSchema:
    """Invert `with_stored_defaults`."""
    return msgspec.structs.replace(schema, fields=tuple(_shown_default(field, zone) for field in schema.fields))


def _shown_default(field: FieldSchema, zone: str) -> FieldSchema:
    if isinstance(field.default, int) and field.data_type is DataType.TIMESTAMPTZ:
        text = time_zones.to_texts(np.array([field.default], np.int64), zone)
    elif isinstance(field.default, bytes) and field.data_type is DataType.GEOMETRY:
        text = geometry.to_texts(pa.array([field.default], pa.large_binary()))
    else:
        return field
    return msgspec.structs.replace(field, default=text[0].as_py())


def to_output_field(field: FieldSchema, column: Column, time_form: TimeForm) -> OutgoingField:
    """Convert a result column to the form that clients receive."""
    if field.data_type not in _CONVERTED_TYPES:
        return OutgoingField(field, column)
    values = column.values
    if field.data_type is DataType.GEOMETRY:
        return OutgoingField(field, Column(geometry.to_texts(values), column.valid))
    if not isinstance(values, np.ndarray):
        return OutgoingField(field, column)
    if not time_form.parts:
        return OutgoingField(field, Column(time_zones.to_texts(values, time_form.zone), column.valid))
    lists = msgspec.structs.replace(field, data_type=DataType.ARRAY, element_type=DataType.INT64, default=None)
    return OutgoingField(lists, Column(time_zones.to_parts(values, time_form.zone, time_form.parts), column.valid))
