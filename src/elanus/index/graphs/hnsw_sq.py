"""HNSW_SQ: HNSW over scalar-quantized vectors, from 4 bits per dimension to float16."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.contract import Floats
from elanus.index.graphs.hnsw import EF, EF_CONSTRUCTION, HnswType, M
from elanus.index.parameters import Setting
from elanus.index.scan.refine import REFINE, REFINE_K, SCALAR_CODE, refine_type, scalar_codes

COST_FACTORS: Final = {"SQ4U": 0.7, "SQ6": 1.0, "SQ8": 0.7, "BF16": 0.8, "FP16": 0.8}


class HnswSq(HnswType):
    """The HNSW_SQ index type."""

    name = "HNSW_SQ"
    build_parameters = (M, EF_CONSTRUCTION, SCALAR_CODE, REFINE, refine_type("SQ4U"))
    search_parameters = (EF, REFINE_K)

    def cost_factor(self, params: Mapping[str, Setting]) -> float:
        """Return the relative cost of a visit, which reads fewer bytes than with float32."""
        return COST_FACTORS[str(params["sq_type"])]

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """Encode the vectors with the scalar quantizer `sq_type`."""
        return scalar_codes(values, metric, str(params["sq_type"]))
