"""FAISS: an index specified by a faiss factory string, such as `faiss_index_name="IVF64,Flat"`.

Each supported string maps to a built-in index type, and so gets that type's limits on size and build time, and its
exact scores. Other factory strings are rejected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from elanus.index.columns.binary import BINARY_METRICS, BinFlat
from elanus.index.contract import IndexType, ResolvedIndex
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES, Declaration
from elanus.index.errors import IndexParameterError
from elanus.index.graphs.hnsw import EF, Hnsw
from elanus.index.graphs.hnsw_quantized import HnswPq, HnswSq
from elanus.index.inverted_file.ivf import NPROBE
from elanus.index.inverted_file.ivf_binary import BinIvfFlat
from elanus.index.inverted_file.ivf_types import IvfFlat, IvfPq, IvfRabitq, IvfSq8
from elanus.index.scan.flat import Flat
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

NAME_KEY: Final = "faiss_index_name"
_LISTS: Final = r"IVF(?P<nlist>\d{1,9})"
_GRAPH: Final = r"HNSW(?P<M>\d{1,9})"
_PARTS: Final = r"PQ(?P<m>\d{1,9})(x(?P<nbits>\d{1,9}))?"
_NAMES: Final[Mapping[str, IndexType]] = {
    "Flat": Flat(),
    f"{_LISTS},Flat": IvfFlat(),
    f"{_LISTS},SQ8": IvfSq8(),
    f"{_LISTS},{_PARTS}": IvfPq(),
    f"{_LISTS},RaBitQ": IvfRabitq(),
    f"{_GRAPH}(,Flat)?": Hnsw(),
    f"{_GRAPH},(?P<sq_type>SQ[68])": HnswSq(),
    f"{_GRAPH},{_PARTS}": HnswPq(),
    "BFlat": BinFlat(),
    r"BIVF(?P<nlist>\d{1,9})": BinIvfFlat(),
}
"""The index type of each factory string pattern. A pattern's named groups are build parameters of the type."""


class FaissFactoryIndex(Declaration):
    """The FAISS index type."""

    name = "FAISS"
    data_types = FLOAT_TYPES | {DataType.BINARY_VECTOR}
    metrics = FLOAT_METRICS | BINARY_METRICS
    search_parameters = (NPROBE, EF)

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Validate the definition and its parameter ranges as the type that the factory string maps to."""
        super().check_field(params, field)
        kind, parsed = _parse_factory_string(params)
        for parameter in kind.build_parameters:
            if parameter.name in parsed:
                parameter.parse(parsed[parameter.name])
        kind.check_field(parsed, field)

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Resolve to the type that the factory string maps to."""
        kind, parsed = _parse_factory_string(params)
        return kind.resolve(parsed, field)


def _parse_factory_string(params: Mapping[str, str]) -> tuple[IndexType, dict[str, str]]:
    name = params.get(NAME_KEY, "")
    if not name:
        raise IndexParameterError(f"param '{NAME_KEY}' not exist in json")
    for pattern, kind in _NAMES.items():
        matched = re.fullmatch(pattern, name, re.IGNORECASE)
        if matched is not None:
            parsed = {key: value for key, value in matched.groupdict().items() if value is not None}
            return kind, {**params, **parsed, "index_type": kind.name}
    raise IndexParameterError(
        f"{NAME_KEY} {name} is not served; served: Flat, IVFn with Flat, SQ8, PQm or RaBitQ, HNSWn alone or with SQ6, "
        "SQ8 or PQm, BFlat and BIVFn"
    )
