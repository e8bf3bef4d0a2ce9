"""The limits on schemas and values that an operator can raise. They apply to what is new, never to what is stored."""

from __future__ import annotations

from typing import Final

import msgspec

from elanus.base.limits import FIELD_COUNT_MAX, JSON_BYTES_MAX, TEXT_BYTES_MAX, VARCHAR_BYTES_MAX
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType


class SchemaLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The `quotas` settings of the same names."""

    field_count_max: int = FIELD_COUNT_MAX
    varchar_bytes_max: int = VARCHAR_BYTES_MAX
    json_bytes_max: int = JSON_BYTES_MAX

    def max_length_allowed(self, field: FieldSchema | None) -> int:
        """Return the upper limit on `max_length` of a field, or of a struct array (None)."""
        return TEXT_BYTES_MAX if field is not None and field.data_type is DataType.TEXT else self.varchar_bytes_max


DEFAULT_LIMITS: Final = SchemaLimits()
HIGHEST_LIMITS: Final = SchemaLimits(
    field_count_max=1024, varchar_bytes_max=TEXT_BYTES_MAX, json_bytes_max=TEXT_BYTES_MAX
)
"""What the settings can reach. A process that does not know the proxy's settings checks against these."""


def advise_raising(setting: str) -> str:
    """Return the end of a refusal, which follows Milvus's text."""
    return f"; raise the setting quotas.{setting} to allow more"
