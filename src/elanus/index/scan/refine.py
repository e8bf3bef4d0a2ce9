"""Helpers for quantized indexes: scalar quantizers by name, training, and the number of candidates to refine.

Quantized scores are approximate. A segment keeps its raw vectors memory-mapped, so candidates are refined with those,
which is at least as accurate as any stored refinement code. `refine_type` is therefore only validated and reported, and
costs no memory.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np

from elanus.index.contract import Floats, ResolvedIndex, SearchParams
from elanus.index.errors import IndexParameterError
from elanus.index.parameters import FLOAT32_MAX, ChoiceParameter, FlagParameter, NumberParameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric

CANDIDATES: Final = "candidates"
"""The internal search parameter that holds the calibrated number of candidates to rescore."""

_QUANTIZERS: Final = {
    "SQ4U": "QT_4bit_uniform",
    "SQ6": "QT_6bit",
    "SQ8": "QT_8bit",
    "BYTE": "QT_8bit_uniform",
    "BF16": "QT_bf16",
    "FP16": "QT_fp16",
    "INT8": "QT_8bit_direct_signed",
}
"""The name of faiss's constant for each scalar quantizer."""

SCALAR_CODE: Final = ChoiceParameter(
    "sq_type", ("SQ4U", "SQ6", "SQ8", "BF16", "FP16"), "SQ8", "invalid scalar quantizer type"
)
REFINE: Final = FlagParameter("refine", False)
REFINE_K: Final = NumberParameter("refine_k", 1.0, FLOAT32_MAX, 1.0)
PQ_NITER: Final = 12
"""The number of k-means iterations that train each PQ subspace. Further iterations do not measurably change recall."""


def refine_type(*others: str) -> ChoiceParameter:
    """Return the declaration of the index build parameter `refine_type`.

    It accepts SQ6, SQ8, FP16, BF16, FP32 and FLAT, plus the values in `others`.
    """
    choices = (*others, "SQ6", "SQ8", "FP16", "BF16", "FP32", "FLAT")
    listed = ", ".join(choice.lower() for choice in choices)
    return ChoiceParameter("refine_type", choices, None, f"invalid refine type : {{}}, optional types are [{listed}]")


def with_native_quantizer(resolved: ResolvedIndex, field: FieldSchema) -> ResolvedIndex:
    """Return `resolved` with the parameter `code` set to the scalar quantizer that stores the field's type losslessly.

    A float32 field needs no quantizer, so `resolved` is returned unchanged.
    """
    code = _native_code(field.data_type, resolved.metric)
    if code is None:
        return resolved
    return msgspec.structs.replace(resolved, params=resolved.params | {"code": code})


def _native_code(data_type: DataType, metric: Metric | None) -> str | None:
    """Return the name of the scalar quantizer that stores `data_type` losslessly, or None for float32.

    COSINE normalizes the vectors first, so with that metric int8 vectors are stored as float16.
    """
    match data_type:
        case DataType.FLOAT16_VECTOR:
            return "FP16"
        case DataType.BFLOAT16_VECTOR:
            return "BF16"
        case DataType.INT8_VECTOR:
            return "FP16" if metric is Metric.COSINE else "INT8"
    return None


def quantizer(code: str) -> int:
    """Return faiss's enum for a scalar quantizer."""
    return int(getattr(library().ScalarQuantizer, _QUANTIZERS[code]))


def scalar_codes(values: Floats, metric: int, code: str) -> Any:
    """Return a faiss index with the scalar-quantized vectors in row order."""
    index = library().IndexScalarQuantizer(values.shape[1], quantizer(code), metric)
    index.train(training_rows(values, 1))
    if len(values):
        index.add(values)
    return index


def candidate_count(k: int, params: SearchParams, built: Mapping[str, Setting]) -> int:
    """Return the number of candidates that a top-k search of a quantized index rescores.

    It is the largest of k, the calibrated `params[CANDIDATES]`, `reorder_k`, and `refine_k` * k. `refine_k` counts only
    if the build parameters, `built`, enable `refine`.
    """
    planned = params.get(CANDIDATES, 0)
    reorder = params.get("reorder_k", 0)
    refine_k = params.get("refine_k", 1.0)
    if built.get("refine") and isinstance(refine_k, int | float):
        factor = float(refine_k)
    else:
        factor = 1.0
    provided = [value for value in (planned, reorder) if isinstance(value, int)]
    return max(k, math.ceil(k * factor), *provided)


def sets_candidates(params: SearchParams, built: Mapping[str, Setting]) -> bool:
    """Return whether the search `params` set the number of rescored candidates, given the build parameters `built`."""
    return CANDIDATES in params or "reorder_k" in params or ("refine_k" in params and bool(built.get("refine")))


def check_product_code(params: Mapping[str, Setting], field: FieldSchema) -> None:
    """Raise IndexParameterError unless `m`, the number of PQ subvectors, divides the field's dimension."""
    parts = int(params.get("m", 1))
    if field.dimension and field.dimension % parts:
        raise IndexParameterError(
            "The dimension of the vector (dim) should be a multiple of the number of subquantizers (m). "
            f"dimension:{field.dimension}, m:{parts}"
        )


def code_bits(requested: Setting, row_count: int) -> int:
    """Cap the bits per PQ code so that there are never more centroids than rows."""
    return max(1, min(int(requested), max(row_count, 2).bit_length() - 1))


def training_rows(values: Floats, least: int) -> Floats:
    """Return `values`, extended to at least `least` rows for training a quantizer.

    If there are too few rows, they are repeated and scaled by decreasing factors, which keeps the copies distinct.
    """
    if len(values) >= least:
        return values
    if not len(values):
        return np.zeros((least, values.shape[1]), np.float32)
    factors = np.linspace(1, 0.5, least, dtype=np.float32)
    return np.ascontiguousarray(np.resize(values, (least, values.shape[1])) * factors[:, None])


def quiet_clustering(clustering: Any) -> None:
    """Suppress faiss's warning on stderr about too few k-means training points."""
    clustering.min_points_per_centroid = 1
