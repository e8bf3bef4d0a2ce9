"""Function chains on the proxy: validates a search's chains and runs the one that applies to all its hits."""

from __future__ import annotations

from collections.abc import Mapping

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.functions.chains import Stage, chains_of
from elanus.model.chains import Chain, Map, ModelRelevance
from elanus.model.columns import Column
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.reads import Hits
from elanus.model.requests import SearchRequest
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.search_plan import SearchPlan, iterates
from elanus.search.merging.reduce import merging_us
from elanus.search.ranking.function_chain import ChainRun


def checked_chains(entry: CollectionEntry, plan: SearchPlan, request: SearchRequest) -> Mapping[Stage, Chain]:
    """Validate a search's function chains and return them by stage."""
    if not request.chains:
        return {}
    if request.function_score is not None:
        raise BadParameterError("function_score and function_chains cannot be used together")
    if plan.grouping is not None:
        raise UnsupportedError("function_chains with grouping")
    if plan.iterator is not None or iterates(request.params):
        raise UnsupportedError("function_chains with a search iterator")
    query_count = len(request.queries) if request.ids is None else len(request.ids)
    chains = chains_of(request.chains, entry.schema, query_count)
    if Stage.WHOLE in chains:
        check_rerank_models(entry, chains[Stage.WHOLE])
        if plan.order:
            raise BadParameterError("order_by and function rerank cannot be used together: both order the hits")
    return chains


def check_rerank_models(entry: CollectionEntry, chain: Chain) -> None:
    """Reject an unusable reranking model before any search is run."""
    for step in chain.steps:
        if isinstance(step, Map) and isinstance(step.expression, ModelRelevance):
            entry.services.models.reranker(step.expression.params)


async def chained_hits(entry: CollectionEntry, compute: Compute, hits: Hits, chain: Chain) -> Hits:
    """Apply the chain's steps and return the hits in their final order. They must carry the fields that it uses."""
    if not len(hits.scores):
        return hits
    run, cost_us = ChainRun(hits, chain), merging_us([hits])
    for step in chain.steps:
        if isinstance(step, Map) and isinstance(step.expression, ModelRelevance):
            requested = step.expression
            judge = entry.services.models.reranker(requested.params)
            scores = await judge.scores(requested.queries, run.counts.tolist(), run.column(requested.input).values)
            run.write(step.output, Column(scores))
        else:
            await run_or_offload(compute, cost_us, run.apply, step)
    return run.hits
