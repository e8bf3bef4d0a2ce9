"""HNSW over quantized vectors.

HNSW_SQ: HNSW over scalar-quantized vectors, from 4 bits per dimension to float16.

HNSW_PQ: HNSW over product-quantized vectors, each split into `m` subvectors of `nbits` bits.

See Jégou, Douze, Schmid 2011, "Product quantization for nearest neighbor search".

HNSW_PRQ: HNSW over product residual quantization, where each subvector is the sum of `nrq` centroids.

See Babenko, Lempitsky 2015, "Tree quantization", and Chen, Guan, Wang 2010, "Approximate nearest neighbor search by
residual vector quantization".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from elanus.index.contract import Floats
from elanus.index.graphs.hnsw import EF, EF_CONSTRUCTION, HnswType, M
from elanus.index.parameters import IntegerParameter, Parameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import (
    PQ_NITER,
    REFINE,
    REFINE_K,
    SCALAR_CODE,
    check_product_code,
    code_bits,
    quiet_clustering,
    refine_type,
    scalar_codes,
    training_rows,
)
from elanus.model.schema import FieldSchema

COST_FACTORS: Final = {"SQ4U": 0.7, "SQ6": 1.0, "SQ8": 0.7, "BF16": 0.8, "FP16": 0.8}
"""The cost of visiting a node, relative to float32, for each `sq_type`."""


class HnswSq(HnswType):
    """The HNSW_SQ index type."""

    name = "HNSW_SQ"
    build_parameters = (M, EF_CONSTRUCTION, SCALAR_CODE, REFINE, refine_type("SQ4U"))
    search_parameters = (EF, REFINE_K)

    def cost_factor(self, params: Mapping[str, Setting]) -> float:
        """Return the cost of visiting a node, relative to float32. Codes take fewer bytes to read."""
        return COST_FACTORS[str(params["sq_type"])]

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """Encode the vectors with the scalar quantizer `sq_type`."""
        return scalar_codes(values, metric, str(params["sq_type"]))


PARTS: Final = IntegerParameter("m", 1, 65536, 32)
BITS: Final = IntegerParameter("nbits", 1, 24, 8)


class HnswPq(HnswType):
    """The HNSW_PQ index type."""

    name = "HNSW_PQ"
    build_parameters: tuple[Parameter, ...] = (M, EF_CONSTRUCTION, PARTS, BITS, REFINE, refine_type("SQ4U"))
    search_parameters = (EF, REFINE_K)

    def check_field(self, params: Mapping[str, str], field: FieldSchema) -> None:
        """Require `m` to divide the dimension."""
        super().check_field(params, field)
        check_product_code(self.built(params), field)

    def fit_parameters(self, params: dict[str, Setting], row_count: int) -> dict[str, Setting]:
        """Reduce `nbits` if `row_count` rows are too few to train 2^nbits centroids."""
        return params | {"nbits": code_bits(params["nbits"], row_count)}

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """Train and fill a product quantizer."""
        parts = int(params["m"])
        bits = int(params["nbits"])
        index = library().IndexPQ(values.shape[1], parts, bits, metric)
        index.do_polysemous_training = False
        quiet_clustering(index.pq.cp)
        index.pq.cp.niter = PQ_NITER
        index.train(training_rows(values, 2**bits))
        if len(values):
            index.add(values)
        return index


class HnswPrq(HnswPq):
    """The HNSW_PRQ index type."""

    name = "HNSW_PRQ"
    build_parameters = (M, EF_CONSTRUCTION, PARTS, BITS, IntegerParameter("nrq", 1, 16, 2), REFINE, refine_type())
    search_parameters = (EF, REFINE_K)

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """Return a faiss index that holds `values`, compressed by product residual quantization.

        It also stores their norms, so that a distance is a sum over subvectors.

        Encoding is greedy: a beam search for better codes takes minutes and gains about one percent.
        """
        faiss = library()
        parts = int(params["m"])
        bits = int(params["nbits"])
        index = faiss.IndexProductResidualQuantizer(
            values.shape[1], parts, int(params["nrq"]), bits, metric, faiss.AdditiveQuantizer.ST_norm_float
        )
        for part in range(parts):
            residual = faiss.downcast_AdditiveQuantizer(index.prq.subquantizer(part))
            residual.max_beam_size = 1
            residual.train_type = faiss.ResidualQuantizer.Train_default
            residual.cp.niter = PQ_NITER
            quiet_clustering(residual.cp)
        index.train(training_rows(values, 2**bits))
        if len(values):
            index.add(values)
        return index
