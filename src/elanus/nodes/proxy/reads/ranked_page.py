"""The page of a single search with a ranker or function chains: how deep to search, and what to fetch only for it."""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from elanus.base.limits import KIB
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.base.telemetry.profile import stage
from elanus.functions.chains import Stage
from elanus.functions.rankers import MAX, AnyRanker, Decay, MmrRanker, ModelRanker
from elanus.functions.score_parameters import (
    CANDIDATES_DEFAULT,
    boosting_of,
    check_search_count,
    fit_to_window,
    ranker_of,
)
from elanus.model.chains import Chain
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.reads import Hits
from elanus.model.requests import SearchRequest
from elanus.model.types import Metric
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.function_chains import chained_hits, checked_chains
from elanus.nodes.proxy.reads.rerank import check_model, rank
from elanus.nodes.proxy.reads.search_plan import SearchPlan, iterates
from elanus.rows.defaults import fixed_bytes
from elanus.search.grouping.collapse import BEST, collapse_elements
from elanus.search.merging.reduce import merging_us
from elanus.search.ranking.fusion import GroupOrder
from elanus.search.ranking.runs import count_candidates, cut_hits, join_runs, list_run_starts

PAGE_RUNS_MAX: Final = 64
"""Each run of a page is ranked by a call of its own."""
SPARED_BYTES_MIN: Final = 16 * KIB
"""Fetching this much of the candidates in vain costs as much as a second round of calls to the shards."""
VARIABLE_VALUE_BYTES: Final = 256
"""The size assumed for a string, JSON or array value before it is read."""


class RankedPage(NamedTuple):
    """How the page of `plan` is made.

    The search finds `depth` hits for each query, and the nodes fetch `fetched_count`, which a boost makes larger. The
    `ranker` or `chain` reorders each `run` of them on its own, or all at once if that is 0.
    """

    plan: SearchPlan
    ranker: AnyRanker | None
    chain: Chain | None
    run: int
    depth: int
    fetched_count: int

    @property
    def read_ids(self) -> tuple[int, ...]:
        """The ids of the fields that the ranking reads (0: none)."""
        if self.chain is not None:
            return tuple(self.chain.field_ids.values())
        return () if self.ranker is None else (self.ranker.input_field_id,)

    @property
    def spared_count(self) -> int:
        """How many of a query's candidates come after its page."""
        return self.fetched_count - self.plan.offset - self.plan.limit

    def take_queries(self, request: SearchRequest, start: int, stop: int) -> tuple[SearchRequest, RankedPage]:
        """Return the request and its page for the queries in [start, stop)."""
        ranker, ids = self.ranker, None if request.ids is None else request.ids.slice(start, stop)
        if isinstance(ranker, ModelRanker):
            ranker = replace(ranker, queries=ranker.queries[start:stop])
        return replace(request, queries=request.queries[start:stop], ids=ids, query_count=0), self._replace(
            ranker=ranker
        )

    def plan_search(self, field_ids: tuple[int, ...]) -> SearchPlan:
        """Return the plan that finds the candidates, with these output fields."""
        read = replace(self.plan.read, limit=self.depth, output_field_ids=field_ids)
        return replace(self.plan, vector=replace(self.plan.vector, k=self.depth), read=read)

    def list_late_fields(self, entry: CollectionEntry, query_count: int) -> tuple[int, ...]:
        """Return the output fields that are worth fetching for the page alone, by its keys."""
        plan = self.plan
        spared_rows = query_count * self.spared_count
        if not spared_rows or plan.grouping is not None or plan.finds_elements:
            return ()
        late_ids = set(plan.read.output_field_ids) - {entry.primary.field_id, *self.read_ids}
        late_ids -= {key.field_id for key in plan.order}
        late = [field for field in entry.schema.fields if field.field_id in late_ids]
        row_bytes = sum(fixed_bytes(field) or VARIABLE_VALUE_BYTES for field in late)
        return tuple(field.field_id for field in late) if spared_rows * row_bytes >= SPARED_BYTES_MIN else ()

    async def rank_runs(self, entry: CollectionEntry, compute: Compute, hits: Hits) -> Hits:
        """Return the page, cut from the runs that it overlaps."""
        limit, offset = self.plan.limit, self.plan.offset
        cost_us, cut = merging_us([hits]), partial(cut_hits, hits, by_best_element=self.ranker is not None)
        runs = [
            await self.reorder(entry, compute, await run_or_offload(compute, cost_us, cut, start, start + self.run))
            for start in list_run_starts(self.run, limit, offset)
        ]
        return await run_or_offload(compute, cost_us, join_runs, runs, self.run, limit, offset)

    async def reorder(self, entry: CollectionEntry, compute: Compute, hits: Hits) -> Hits:
        """Return the hits in the order of the ranker or the chain."""
        plan = self.plan
        if self.ranker is not None:
            order = None if plan.grouping is None else GroupOrder(plan.grouping.size, MAX)
            rows = collapse_elements(hits, BEST, larger_is_better=plan.larger_is_better)
            return await rank(entry, compute, [rows], [Metric(plan.metric)], self.ranker, order)
        if self.chain is None:
            return hits
        with stage("rerank", ranker="function chain"):
            return await chained_hits(entry, compute, hits, self.chain)


def plan_ranked_page(entry: CollectionEntry, request: SearchRequest, plan: SearchPlan, query_count: int) -> RankedPage:
    """Parse the ranker or the chains of a single search. Raises RequestError if they do not fit it."""
    ranker, boosting, score = None, None, request.function_score
    if score is not None:
        ranker = ranker_of(score, entry.schema, query_count, plan.time_form.zone)
        boosting = boosting_of(score, entry.schema, 0)
        check_search_count(ranker, 1)
        check_model(entry, ranker)
    count = depth = plan.offset + plan.limit
    if isinstance(ranker, MmrRanker):
        if iterates(request.params):
            raise UnsupportedError("the mmr reranker in a search iterator")
        ranker = fit_to_window(ranker, count, is_grouped=plan.grouping is not None, offset=plan.offset)
        depth = ranker.candidates
    if ranker is not None and plan.order:
        raise BadParameterError("order_by and function rerank cannot be used together: both order the hits")
    chain = checked_chains(entry, plan, request).get(Stage.WHOLE)
    run = 0  # MMR has runs of its own, and the fusing rankers keep the order of a single search.
    if chain is not None or isinstance(ranker, Decay | ModelRanker):
        run = _choose_run(request, plan, ranker)
        depth = count_candidates(run, count)
    fetched_count = depth if boosting is None else count_candidates(choose_candidates(boosting.candidates, plan), depth)
    return RankedPage(plan, ranker, chain, run, depth, fetched_count)


def choose_candidates(requested: int, plan: SearchPlan) -> int:
    """Return the run of a boost or a decay. It must not depend on the offset, or pages would overlap."""
    return requested or max(CANDIDATES_DEFAULT, plan.limit)


def _choose_run(request: SearchRequest, plan: SearchPlan, ranker: AnyRanker | None) -> int:
    if not isinstance(ranker, Decay | ModelRanker) or plan.grouping is not None or iterates(request.params):
        return plan.limit
    if 0 < ranker.candidates * PAGE_RUNS_MAX < plan.limit:
        raise BadParameterError(f"the limit is over {PAGE_RUNS_MAX} times the ranker's candidates: raise those")
    return choose_candidates(ranker.candidates, plan) if isinstance(ranker, Decay) else ranker.candidates or plan.limit
