"""IVF_RABITQ: one bit per dimension of the randomly rotated vector, plus two factors that nearly unbias the score.

See Gao, Long 2024, "RaBitQ: quantizing high-dimensional vectors with a theoretical error bound". Rows are scored in
blocks from in-register lookup tables (fast scan): a hundred times faster than one by one, with the same recall.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.contract import SearchParams
from elanus.index.inverted_file.ivf import NLIST, NPROBE, TRAIN_SEED, IvfType, Lists
from elanus.index.parameters import IntegerParameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import REFINE, REFINE_K, refine_type

BIT_NS: Final = 0.03
ROW_NS: Final = 4.0
BLOCK_ROWS: Final = 32


class IvfRabitq(IvfType):
    """The IVF_RABITQ index type."""

    name = "IVF_RABITQ"
    build_parameters = (NLIST, REFINE, refine_type())
    search_parameters = (
        NPROBE,
        IntegerParameter("rbq_bits_query", 0, 8, 0),
        IntegerParameter("rbq_query_bits", 0, 8, 0),
        REFINE_K,
    )

    def row_ns(self, dimension: int, params: Mapping[str, Setting]) -> float:
        return dimension * BIT_NS + ROW_NS

    def empty(self, lists: Lists) -> Any:
        """Create a random rotation followed by lists of binary codes."""
        faiss = library()
        bits = faiss.IndexIVFRaBitQFastScan(
            lists.quantizer, lists.dimension, lists.count, lists.metric, BLOCK_ROWS, True, 1
        )
        rotation = faiss.RandomRotationMatrix(lists.dimension, lists.dimension)
        rotation.init(TRAIN_SEED)
        return faiss.IndexPreTransform(rotation, bits)

    def search_parameters_of(self, nprobe: int, chosen: Any, params: SearchParams) -> Any:
        """Apply `rbq_bits_query`, the bits per dimension of the quantized query; 0 means as many as the tables hold.

        Milvus's user guide calls it `rbq_query_bits`.
        """
        faiss = library()
        given = params.get("rbq_bits_query", params.get("rbq_query_bits", 0))
        inner = faiss.IVFRaBitQSearchParameters(nprobe=nprobe, sel=chosen, qb=given if isinstance(given, int) else 0)
        return faiss.SearchParametersPreTransform(index_params=inner)
