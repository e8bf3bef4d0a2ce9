"""SCANN: 4-bit PQ over pairs of dimensions, scored by fast scan; the best `reorder_k` rows are then rescored.

See Guo and others 2020, "Accelerating large-scale inference with anisotropic vector quantization", and for the scan
André, Kermarrec, Le Scouarnec 2015, "Cache locality is not enough".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.contract import SearchParams
from elanus.index.errors import IndexParameterError, SearchParameterError
from elanus.index.inverted_file.ivf import NLIST, NPROBE, IvfSpec, IvfType
from elanus.index.parameters import INT32_MAX, FlagParameter, IntegerParameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import PQ_NITER, quiet_clustering
from elanus.model.schema import FieldSchema

PART: Final = 2
"""The number of dimensions in one PQ subvector."""
BITS: Final = 4
"""The number of bits that encode one PQ subvector."""
PART_NS: Final = 0.015
"""The cost of scanning one subvector's code, in nanoseconds."""
ROW_NS: Final = 10.0
"""The fixed cost of scanning one row of a SCANN list, in nanoseconds."""


class Scann(IvfType):
    """The SCANN index type: IVF with 4-bit product quantization, followed by exact rescoring.

    The parameter `with_raw_data` is stored and reported but has no effect, since a segment always has its raw vectors.
    """

    name = "SCANN"
    build_parameters = (NLIST, FlagParameter("with_raw_data", True))
    search_parameters = (NPROBE, IntegerParameter("reorder_k", 1, INT32_MAX))

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Require an even dimension."""
        super().check_field(params, field)
        if field.dimension % PART:
            raise IndexParameterError(
                "The dimension of a vector (dim) should be a multiple of sub_dim. "
                f"Dimension:{field.dimension}, sub_dim:{PART}: invalid parameter"
            )

    def check_search(self, params: SearchParams, k: int) -> None:
        """Require reorder_k to be at least k."""
        reorder = params.get("reorder_k", k)
        if isinstance(reorder, int) and reorder < k:
            raise SearchParameterError(f"reorder_k({reorder}) should be larger than k({k})")

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension / PART * PART_NS + ROW_NS

    def code_bytes(self, dimension: int, params: Mapping[str, Setting]) -> int:
        return dimension // PART * BITS // 8 + 1

    def training_rows_min(self, params: Mapping[str, Setting]) -> int:
        """Return the fewest rows that can train the product quantizer: one for each of its centroids."""
        return int(2**BITS)

    def empty(self, lists: IvfSpec) -> Any:
        """Create an untrained faiss index that stores PQ codes in fast-scan blocks."""
        parts = lists.dimension // PART
        index = library().IndexIVFPQFastScan(lists.quantizer, lists.dimension, lists.count, parts, BITS, lists.metric)
        quiet_clustering(index.pq.cp)
        index.pq.cp.niter = PQ_NITER
        return index
