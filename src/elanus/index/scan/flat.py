"""FLAT: builds no index. `brute_force` scans the vector column."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.index.contract import ResolvedIndex
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES, LIST_TYPES, Declaration
from elanus.model.schema import FieldSchema
from elanus.model.types import Metric


class Flat(Declaration):
    """The FLAT index type."""

    name = "FLAT"
    data_types = FLOAT_TYPES | LIST_TYPES
    metrics = FLOAT_METRICS

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Return the settings of a FLAT index: only the metric. It needs no index file."""
        return ResolvedIndex(self.name, Metric(params["metric_type"]), {}, needs_file=False)
