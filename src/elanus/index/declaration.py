"""The base class of index types, which declare their name, field types, metrics and parameters as attributes."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.index.contract import ResolvedIndex, SearchParams
from elanus.index.errors import IndexParameterError
from elanus.index.parameters import Parameter, Setting
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

FLOAT_TYPES = frozenset({DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR})
DENSE_TYPES = FLOAT_TYPES | {DataType.INT8_VECTOR}
LIST_TYPES = frozenset({DataType.ARRAY_OF_VECTOR})
"""The field types that hold an array of vectors in each row."""
FLOAT_METRICS = frozenset({Metric.L2, Metric.IP, Metric.COSINE})


class Declaration:
    """The stateless base class of index types, with default behaviour."""

    name: str
    data_types: frozenset[DataType] = frozenset()
    metrics: frozenset[Metric] = frozenset()
    build_parameters: tuple[Parameter, ...] = ()
    search_parameters: tuple[Parameter, ...] = ()
    supports_mmap: bool = True
    file_version: int = 1
    answers_alone: bool = False
    """Whether searches read only the index, so that the vector column need not be in memory."""
    builds_in_place: bool = False
    """Whether a build saves memory by overwriting its input vectors, if they are passed as `vectors.OwnVectors`."""
    starts_from_base: bool = False
    """Whether a build can start from `ResolvedIndex.base`, the index of an old segment that the new one replaces.

    The new file must contain no data of the old segment's rows that were removed.
    """

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Raise `IndexParameterError` unless the field's type is in `data_types`."""
        for data_type in (field.data_type, field.vector_type):
            if data_type not in self.data_types:
                raise IndexParameterError(f"data type {data_type.label} can't build with this index {self.name}")

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the index to build for a definition's `params`: one of this type, with defaults filled in."""
        return ResolvedIndex(self.name, Metric(params["metric_type"]), self.built(params), needs_file=True)

    def check_search(self, params: SearchParams, k: int) -> None:
        """Accept all parameters that are within their ranges."""

    def built(self, params: Mapping[str, str]) -> dict[str, Setting]:
        """Return the parsed build parameters, with defaults filled in."""
        provided: dict[str, Setting] = {
            parameter.name: parameter.parse(params[parameter.name])
            for parameter in self.build_parameters
            if parameter.name in params
        }
        defaults = {
            parameter.name: parameter.default for parameter in self.build_parameters if parameter.default is not None
        }
        return defaults | provided

    def resident_bytes(self, file_bytes: int, params: Mapping[str, str]) -> int:
        """Estimate a loaded index's memory as the whole file, since a search may touch any part of it."""
        return file_bytes
