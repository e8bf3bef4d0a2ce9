"""HNSW_PRQ: HNSW over product residual quantization, where each subvector is the sum of `nrq` centroids.

See Babenko, Lempitsky 2015, "Tree quantization", and Chen, Guan, Wang 2010, "Approximate nearest neighbor search by
residual vector quantization".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from elanus.index.contract import Floats
from elanus.index.graphs.hnsw import EF, EF_CONSTRUCTION, M
from elanus.index.graphs.hnsw_pq import BITS, PARTS, HnswPq
from elanus.index.parameters import IntegerParameter, Setting
from elanus.index.scan.faiss_kernels import library
from elanus.index.scan.refine import PQ_NITER, REFINE, REFINE_K, quiet_clustering, refine_type, training_rows


class HnswPrq(HnswPq):
    """The HNSW_PRQ index type."""

    name = "HNSW_PRQ"
    build_parameters = (M, EF_CONSTRUCTION, PARTS, BITS, IntegerParameter("nrq", 1, 16, 2), REFINE, refine_type())
    search_parameters = (EF, REFINE_K)

    def storage(self, values: Floats, metric: int, params: Mapping[str, Setting]) -> Any:
        """Train and fill an additive quantizer that stores norms, so that a distance is a sum over subvectors.

        Encoding is greedy: wider beams take minutes and gain about one percent.
        """
        faiss = library()
        parts, bits = int(params["m"]), int(params["nbits"])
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
