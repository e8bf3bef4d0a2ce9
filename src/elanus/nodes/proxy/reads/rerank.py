"""Reranks hits. A model ranker scores every row that the searches found, and its scores replace theirs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.base.telemetry.profile import stage
from elanus.functions.rankers import AnyRanker, BestScoreRanker, MinMaxRanker, MmrRanker, ModelRanker
from elanus.functions.score_parameters import fit_to_window
from elanus.model.errors import UnsupportedError
from elanus.model.reads import Hits
from elanus.model.types import Metric
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.search_plan import SearchPlan
from elanus.search.merging.reduce import merging_us
from elanus.search.ranking.fusion import GroupOrder, fuse
from elanus.search.ranking.min_max import scale_min_max
from elanus.search.ranking.mmr import diversify, diversifying_us


def check_model(entry: CollectionEntry, ranker: AnyRanker | None) -> None:
    """Reject an unusable reranking model before any search is run."""
    if isinstance(ranker, ModelRanker):
        entry.services.models.reranker(ranker.params)


def deepen_for_mmr(plan: SearchPlan, ranker: MmrRanker) -> tuple[SearchPlan, MmrRanker]:
    """Return the plan that finds the ranker's candidates, and the ranker that picks the plan's page from them."""
    ranker = fit_to_window(ranker, plan.offset + plan.limit, is_grouped=plan.grouping is not None, offset=plan.offset)
    return deepen(plan, ranker.candidates), ranker


def deepen(plan: SearchPlan, hit_count: int) -> SearchPlan:
    """Return the plan that finds this many hits, or groups, for each query."""
    replace = msgspec.structs.replace
    return replace(plan, vector=replace(plan.vector, k=hit_count), read=replace(plan.read, limit=hit_count))


async def rank(
    entry: CollectionEntry,
    compute: Compute,
    parts: Sequence[Hits],
    metrics: Sequence[Metric],
    ranker: AnyRanker,
    order: GroupOrder | None = None,
) -> Hits:
    """Fuse the searches' rows or elements with `search.ranking.fusion`. Hits must carry the ranker's input field."""
    with stage("rerank", ranker=type(ranker).__name__, candidates=sum(len(part.scores) for part in parts)):
        return await _rank(entry, compute, parts, metrics, ranker, order)


async def _rank(
    entry: CollectionEntry,
    compute: Compute,
    parts: Sequence[Hits],
    metrics: Sequence[Metric],
    ranker: AnyRanker,
    order: GroupOrder | None,
) -> Hits:
    cost_us = merging_us(parts)
    if isinstance(ranker, MmrRanker):
        return await _rank_by_mmr(compute, parts, metrics, ranker)
    if isinstance(ranker, MinMaxRanker):
        scaled = await run_or_offload(compute, cost_us, scale_min_max, parts, metrics, ranker.limits)
        add = partial(fuse, ties_by_search=True)  # The best hits of two searches often tie, at 1 each.
        return await run_or_offload(compute, cost_us, add, scaled, [Metric.IP] * len(parts), ranker.fusion, order)
    if not isinstance(ranker, ModelRanker):
        return await run_or_offload(compute, cost_us, fuse, parts, metrics, ranker, order)
    found = await run_or_offload(compute, cost_us, fuse, parts, metrics, BestScoreRanker(), None)
    if not len(found.scores):
        return found
    judge = entry.services.models.reranker(ranker.params)
    texts = found.fields[ranker.input_field_id].values
    judged = msgspec.structs.replace(found, scores=await judge.scores(ranker.queries, found.counts.tolist(), texts))
    return await run_or_offload(compute, cost_us, fuse, [judged], [Metric.IP], BestScoreRanker(), order)


async def _rank_by_mmr(compute: Compute, parts: Sequence[Hits], metrics: Sequence[Metric], ranker: MmrRanker) -> Hits:
    if any(part.elements is not None for part in parts):
        raise UnsupportedError("the mmr reranker over the elements of a struct array")
    if len(parts) > 1:
        hits = await run_or_offload(compute, merging_us(parts), fuse, parts, metrics, ranker.fusion, None)
    else:
        (hits,) = parts
        hits = hits if metrics[0].larger_is_better else msgspec.structs.replace(hits, scores=-hits.scores)
    if not len(hits.scores):
        return hits
    pick = partial(diversify, is_cosine=list(metrics) == [Metric.COSINE])
    return await run_or_offload(compute, diversifying_us(hits, ranker), pick, hits, ranker)
