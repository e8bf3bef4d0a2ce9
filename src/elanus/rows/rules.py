"""The schema and collection properties that rows are validated against, indexed by field name."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from elanus.base.lru import LruCache
from elanus.model.columns import Column
from elanus.model.properties import ALLOW_INSERT_AUTO_ID_PROPERTY as ALLOW_INSERT_AUTO_ID_PROPERTY
from elanus.model.properties import (
    DEFAULT_TIMEZONE,
    SUPPLIED_OUTPUTS_PROPERTY,
    TIMEZONE_PROPERTY,
    is_enabled,
)
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.schema_limits import DEFAULT_LIMITS, SchemaLimits

LAYOUTS_MAX: Final = 64
"""Sets of column names cached for one schema."""
type Layout = Sequence[tuple[FieldSchema, Callable[[Column, int], bool]]]
"""For each column of a request, its field and that field's `validate_column.storable_check`."""


class RowRules:
    """Validation rules, built once per schema. `timezone` applies to timestamps without an offset."""

    __slots__ = (
        "allows_provided_ids",
        "computed_names",
        "dynamic",
        "fields",
        "fillable",
        "layouts",
        "limits",
        "partition_key",
        "primary",
        "schema",
        "timezone",
    )

    def __init__(
        self, schema: CollectionSchema, properties: Mapping[str, str], limits: SchemaLimits = DEFAULT_LIMITS
    ) -> None:
        self.limits = limits
        self.schema = schema
        self.fields: Mapping[str, FieldSchema] = {field.name: field for field in schema.fields}
        self.fillable = tuple(field for field in schema.fields if field.nullable or field.default is not None)
        """The fields that get a null or their default where a write has no value."""
        self.primary = schema.primary
        self.dynamic = schema.dynamic
        self.partition_key = schema.partition_key
        self.timezone = properties.get(TIMEZONE_PROPERTY, DEFAULT_TIMEZONE)
        self.allows_provided_ids = is_enabled(properties, ALLOW_INSERT_AUTO_ID_PROPERTY)
        self.computed_names = computed_names(schema, properties)
        self.layouts: LruCache[object, Layout] = LruCache(LAYOUTS_MAX)
        """Cache of `validate_request`: a layout for each set of column names that writes have sent."""


def computed_names(schema: CollectionSchema, properties: Mapping[str, str]) -> frozenset[str]:
    """Return the names of the function outputs that a write must leave out."""
    may_supply = is_enabled(properties, SUPPLIED_OUTPUTS_PROPERTY)
    return frozenset(one.name for one in schema.fields if (one.holds_terms if may_supply else one.is_function_output))
