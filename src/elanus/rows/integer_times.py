"""Notices integers for a TIMESTAMPTZ that are not microseconds, such as Unix times in seconds.

Any single value could be meant as it is, so the verdict is on the whole column.
"""

from __future__ import annotations

from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.rows.engine_types import unwrap_scalars
from elanus.rows.from_json import WrittenValueError

YEAR_10000_S: Final = 253_402_300_800
_YEAR_1971_US: Final = 365 * 24 * 3600 * 10**6
_SECONDS_MAX: Final = 10**11
"""The year 5138 in seconds, and 1973 in milliseconds."""


class IntegerTimes:
    """The range of one column's integers, over all chunks so far."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._smallest = self._largest = 0

    def see(self, array: pa.Array) -> None:
        """Add a chunk. One of another type is ignored."""
        if pa.types.is_integer(array.type):
            extremes = pc.min_max(array).as_py()
            self._smallest = min(self._smallest, extremes["min"] or 0)
            self._largest = max(self._largest, extremes["max"] or 0)

    @property
    def are_in_1970(self) -> bool:
        """Whether there are values other than 0, and all of them fall in 1970."""
        return self._smallest == 0 and 0 < self._largest < _YEAR_1971_US

    def check(self) -> None:
        """Raise WrittenValueError if all values other than 0 fall in 1970, or one lies beyond the year 9999."""
        if self.are_in_1970:
            fault, unit = "all fall in 1970", "seconds" if self._largest < _SECONDS_MAX else "milliseconds"
        elif self._largest >= YEAR_10000_S * 10**6:
            fault, unit = "reach beyond the year 9999", "nanoseconds"
        else:
            return
        raise WrittenValueError(
            f"the integers of column {self._name} seem to be {unit}, such as {self._largest}: a TIMESTAMPTZ counts "
            f"microseconds, so they {fault}. Cast the column to a timestamp type"
        )


class TimeColumns:
    """The `IntegerTimes` of a collection's TIMESTAMPTZ fields."""

    def __init__(self, schema: CollectionSchema) -> None:
        names = [field.name for field in schema.fields if field.data_type is DataType.TIMESTAMPTZ]
        self._columns = {name: IntegerTimes(name) for name in names}

    def see(self, batch: pa.RecordBatch) -> None:
        for name, column in self._columns.items():
            for position in batch.schema.get_all_field_indices(name):
                column.see(unwrap_scalars(batch.column(position)))

    @property
    def are_doubtful(self) -> bool:
        """Whether `check` would fail now, but might pass after more rows."""
        return any(column.are_in_1970 for column in self._columns.values())

    def check(self) -> None:
        """Raise WrittenValueError if a column's integers are not microseconds."""
        for column in self._columns.values():
            column.check()
