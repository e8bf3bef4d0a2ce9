"""Reranks hits. A model ranker scores every row that the searches found, and its scores replace theirs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import msgspec
import pyarrow.compute as pc

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.base.telemetry.profile import stage
from elanus.functions.rankers import AnyRanker, BestScoreRanker, MinMaxRanker, MmrRanker, ModelRanker
from elanus.model.columns import to_arrow
from elanus.model.errors import UnsupportedError
from elanus.model.reads import Hits
from elanus.model.types import Metric
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.search.merging.reduce import merging_us
from elanus.search.ranking.fusion import GroupOrder, fuse
from elanus.search.ranking.min_max import scale_min_max
from elanus.search.ranking.mmr import diversify, diversifying_us


def check_model(entry: CollectionEntry, ranker: AnyRanker | None) -> None:
    """Reject an unusable reranking model before any search is run."""
    if isinstance(ranker, ModelRanker):
        entry.services.models.reranker(ranker.params)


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
    texts = pc.fill_null(to_arrow(found.fields[ranker.input_field_id]), "")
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
