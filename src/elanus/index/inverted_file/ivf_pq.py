"""IVF_PQ: IVF with each vector's residual product-quantized into `m` subvectors of `nbits` bits.

See Jégou, Douze, Schmid 2011, "Product quantization for nearest neighbor search", section IV.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.errors import IndexParameterError
from elanus.index.inverted_file.ivf import NLIST, IvfType, Lists
from elanus.index.parameters import IntegerParameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import PQ_NITER, check_product_code, code_bits, quiet_clustering
from elanus.model.schema import FieldSchema

PART_NS: Final = 2.5
LIST_SHARE_NS: Final = 2.0
"""Cost of a row: per subvector, plus its share of the per-list work."""


class IvfPq(IvfType):
    """The IVF_PQ index type."""

    name = "IVF_PQ"
    build_parameters = (NLIST, IntegerParameter("m", 1, 65536), IntegerParameter("nbits", 1, 24, 8))

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Require `m`, which must divide the dimension."""
        super().check_field(params, field)
        if "m" not in params:
            raise IndexParameterError("param 'm' not exist in json")
        check_product_code(self.built(params), field)

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return int(params["m"]) * PART_NS + LIST_SHARE_NS

    def fitted(self, params: dict[str, Setting], row_count: int) -> dict[str, Setting]:
        """Also reduce `nbits` if there are few rows."""
        return super().fitted(params, row_count) | {"nbits": code_bits(params["nbits"], row_count)}

    def training_rows_min(self, params: Mapping[str, Setting]) -> int:
        """Require one row per PQ centroid."""
        return int(2 ** int(params["nbits"]))

    def empty(self, lists: Lists) -> Any:
        """Store PQ codes of the residuals."""
        parts, bits = int(lists.params["m"]), int(lists.params["nbits"])
        index = library().IndexIVFPQ(lists.quantizer, lists.dimension, lists.count, parts, bits, lists.metric)
        quiet_clustering(index.pq.cp)
        index.pq.cp.niter = PQ_NITER
        return index
