"""Chooses the planner for the state of a segment's vector field. No other module chooses a way by state.

A planner then compares costs, and may rely on its state: the planners of the graph kernel, for example, assume that the
kernel is compiled. When each index chose its planner and each planner checked readiness, nobody could tell which search
would run.
"""

from __future__ import annotations

from typing import Final, cast

from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import VectorIndex
from elanus.index.graphs.disk_plans import DiskPlanner, EstimableGraph
from elanus.index.graphs.kernel_plans import KernelIndex, KernelPlanner
from elanus.index.native.graph import KERNEL, KernelSearchable
from elanus.index.plans import IndexPlanner
from elanus.index.post_filter import PostFilter
from elanus.index.profiling import INTERIM_INDEX, UNVERIFIED_INDEX
from elanus.index.rescoring import RescoringPlanner
from elanus.index.scan.two_bit import TwoBitCodes
from elanus.index.scan.two_bit_estimates import TwoBitEstimator
from elanus.index.vectors import Vectors
from elanus.index.ways import KernelWays, SegmentState, Way

_INTERIM_WAYS: Final = KernelWays(Way.INTERIM_WALK, Way.INTERIM_SQ8_SCAN)


def find_state(index: VectorIndex | None, vectors: Vectors | ScoredVectors) -> SegmentState:
    """Return what a search can currently use for a segment's vector field, given the field's index and vectors."""
    if index is None:
        return SegmentState.UNINDEXED
    if index.index_type == UNVERIFIED_INDEX:
        return SegmentState.UNVERIFIED
    is_interim = index.index_type == INTERIM_INDEX
    if not (isinstance(index, KernelSearchable) and index.kernel_graph is not None and isinstance(vectors, Vectors)):
        return SegmentState.GROWING if is_interim else SegmentState.OTHER_INDEX
    if index.needs_estimates(vectors) and (KERNEL.entries or not (vectors.is_at_hand or index.scores_exactly)):
        return SegmentState.BEYOND_MEMORY
    if not KERNEL.entries:
        return SegmentState.KERNEL_NOT_READY
    if is_interim:
        return SegmentState.GROWING
    if index.scores_exactly or vectors.is_verified:
        return SegmentState.IN_MEMORY
    return SegmentState.KERNEL_NOT_READY


def choose_planner(index: KernelSearchable, vectors: Vectors | ScoredVectors) -> IndexPlanner:
    """Return the object that plans searches of a graph index or an SQ8-quantized index.

    The choice depends on conditions that change, such as whether the vectors are in memory. Other indexes always use
    the same planner. If the result has `is_provisional` set, call this function again for the next search.
    """
    graph = cast("KernelIndex", index)
    if index.kernel_graph is None or not isinstance(vectors, Vectors):
        return PostFilter(graph, vectors)
    match find_state(graph, vectors):
        case SegmentState.GROWING:
            return KernelPlanner(graph, vectors, _INTERIM_WAYS)
        case SegmentState.IN_MEMORY:
            return KernelPlanner(graph, vectors)
        case SegmentState.BEYOND_MEMORY:
            has_kernel = bool(KERNEL.entries)
            estimator = cast("EstimableGraph", index).build_estimator(vectors)
            if has_kernel:
                return DiskPlanner(graph, vectors, estimator)
            rescoring = RescoringPlanner(vectors, estimator)
            rescoring.is_provisional = KERNEL.is_possible
            return rescoring
    # Post-filtering reads only the vectors of its candidates, and faiss walks for it until the kernel is compiled.
    planner = PostFilter(graph, vectors)
    planner.is_cheaper_for_fewer = index.kernel_graph.has_links
    planner.is_provisional = KERNEL.is_possible
    return planner


def choose_two_bit_planner(index: VectorIndex, codes: TwoBitCodes, vectors: Vectors | ScoredVectors) -> IndexPlanner:
    """Return the planner of an `index` that scans two-bit `codes`: an interim index, or a graph's cold form."""
    if isinstance(vectors, Vectors) and not vectors.is_at_hand and codes.row_count == len(vectors):
        return RescoringPlanner(vectors, TwoBitEstimator(index, codes, vectors), codes.absent_bytes)
    return PostFilter(index, vectors, has_parameters=False)
