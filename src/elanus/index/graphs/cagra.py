"""GPU_CAGRA: an HNSW graph that is searched on the CPU, as Milvus's is with `adapt_for_cpu`.

The name only promises that some data node had a device when the index was created. Any server builds and searches it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from elanus.index.contract import ResolvedIndex
from elanus.index.declaration import DENSE_TYPES, FLOAT_METRICS, Declaration
from elanus.index.graphs.hnsw import EF, EF_CONSTRUCTION, Hnsw, M
from elanus.index.parameters import INT32_MAX, ChoiceParameter, FlagParameter, IntegerParameter
from elanus.model.index import GPU_CAGRA
from elanus.model.schema import FieldSchema

GRAPH_DEGREE: Final = IntegerParameter("graph_degree", 1, 2 * M.high, 64)
INTERMEDIATE_DEGREE: Final = IntegerParameter("intermediate_graph_degree", 1, INT32_MAX, 128)
ITOPK_SIZE: Final = IntegerParameter("itopk_size", 1, INT32_MAX)
"""Another name for `ef`. Either is raised to the limit of the search."""


class GpuCagra(Declaration):
    """The GPU_CAGRA index type. Its parameters other than the three above are validated, and have no effect."""

    name = GPU_CAGRA
    data_types = DENSE_TYPES
    metrics = FLOAT_METRICS
    build_parameters = (
        GRAPH_DEGREE,
        INTERMEDIATE_DEGREE,
        ChoiceParameter("build_algo", ("IVF_PQ", "NN_DESCENT")),
        FlagParameter("cache_dataset_on_device"),
        FlagParameter("adapt_for_cpu"),
    )
    search_parameters = (
        ITOPK_SIZE,
        EF,
        *(
            IntegerParameter(name, 0, INT32_MAX)
            for name in ("search_width", "min_iterations", "max_iterations", "team_size")
        ),
    )

    def resolve(self, params: Mapping[str, str], field: FieldSchema) -> ResolvedIndex:
        """Resolve to HNSW, whose lowest level has twice M links."""
        built = self.built(params)
        degree = max(M.low, math.ceil(int(built[GRAPH_DEGREE.name]) / 2))
        graph = {M.name: str(degree), EF_CONSTRUCTION.name: str(built[INTERMEDIATE_DEGREE.name])}
        return Hnsw().resolve({**params, **graph}, field)
