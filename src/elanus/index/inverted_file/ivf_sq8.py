"""IVF_SQ8: IVF with 8-bit scalar quantization between the minimum and maximum of each dimension."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.inverted_file.ivf import IvfType, Lists
from elanus.index.parameters import Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import quantizer

CODE_NS: Final = 0.15


class IvfSq8(IvfType):
    """The IVF_SQ8 index type."""

    name = "IVF_SQ8"

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension * CODE_NS

    def empty(self, lists: Lists) -> Any:
        """Quantize the vectors rather than their residuals, so that scoring only needs to decode."""
        code = quantizer("SQ8")
        return library().IndexIVFScalarQuantizer(
            lists.quantizer, lists.dimension, lists.count, code, lists.metric, False
        )
