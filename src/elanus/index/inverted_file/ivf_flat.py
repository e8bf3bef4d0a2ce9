"""IVF_FLAT: IVF over the raw vectors. Narrow types such as float16 keep their stored precision."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.contract import ResolvedIndex
from elanus.index.declaration import FLOAT_TYPES, LIST_TYPES
from elanus.index.inverted_file.ivf import IvfType, Lists
from elanus.index.parameters import Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import natively_coded, quantizer
from elanus.model.schema import FieldSchema

FLOAT_NS: Final = 0.15
CODE_NS: Final = 0.13


class IvfFlat(IvfType):
    """The IVF_FLAT index type."""

    name = "IVF_FLAT"
    data_types = FLOAT_TYPES | LIST_TYPES

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Resolve with the scalar quantizer that matches the field's storage type."""
        return natively_coded(super().resolve(params, field), field)

    def is_coded(self, params: Mapping[str, Setting]) -> bool:
        """Treat narrow types as quantized, since normalized vectors are only approximated in them."""
        return "code" in params

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension * (CODE_NS if "code" in params else FLOAT_NS)

    def empty(self, lists: Lists) -> Any:
        """Store float32, or scalar codes of the field's storage type."""
        faiss = library()
        if "code" not in lists.params:
            return faiss.IndexIVFFlat(lists.quantizer, lists.dimension, lists.count, lists.metric)
        code = quantizer(str(lists.params["code"]))
        return faiss.IndexIVFScalarQuantizer(lists.quantizer, lists.dimension, lists.count, code, lists.metric, False)
