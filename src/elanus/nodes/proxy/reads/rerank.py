"""Reranks hits. A model ranker scores every row that the searches found, and its scores replace theirs."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.base.telemetry.profile import stage
from elanus.functions.rankers import AnyRanker, BestScoreRanker, ModelRanker
from elanus.model.reads import Hits
from elanus.model.types import Metric
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.search.merging.reduce import merging_us
from elanus.search.ranking.fusion import GroupOrder, fuse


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
    if not isinstance(ranker, ModelRanker):
        return await run_or_offload(compute, cost_us, fuse, parts, metrics, ranker, order)
    found = await run_or_offload(compute, cost_us, fuse, parts, metrics, BestScoreRanker(), None)
    if not len(found.scores):
        return found
    judge = entry.services.models.reranker(ranker.params)
    texts = found.fields[ranker.input_field_id].values
    judged = msgspec.structs.replace(found, scores=await judge.scores(ranker.queries, found.counts.tolist(), texts))
    return await run_or_offload(compute, cost_us, fuse, [judged], [Metric.IP], BestScoreRanker(), order)
