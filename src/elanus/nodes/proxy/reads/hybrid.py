"""Hybrid search: several searches at one read timestamp, whose hits are fused by a ranker.

Each sub-search has its own vectors, field, filter and limit. Partitions, output fields, consistency, paging and
grouping come from the whole request. A row's fused score depends on each sub-search's depth, so its own limit does not
grow with the offset: all pages are slices of one ranking, which ends with the sub-searches' hits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.offload import run_or_offload
from elanus.functions.chains import Stage, merging_chain
from elanus.functions.rankers import AVERAGE, MAX, SUM, AnyRanker, MinMaxRanker, MmrRanker
from elanus.functions.score_parameters import check_search_count, fit_to_window, legacy_ranker, ranker_of
from elanus.model.chains import Chain
from elanus.model.columns import Rows
from elanus.model.errors import BadParameterError, RequestError, UnsupportedError
from elanus.model.limiting_words import SEARCH_ADVICE, check_ignored_parameters
from elanus.model.read_limits import check_option_bytes, check_request_bytes, check_sub_search_count
from elanus.model.read_shape import encode_shape
from elanus.model.reads import Grouping, Hits, ShardRead
from elanus.model.requests import HybridSearchRequest, OutgoingField, SearchReply, SearchRequest
from elanus.model.types import Metric
from elanus.nodes.proxy.collection_info import AdmittedEntry, CollectionEntry
from elanus.nodes.proxy.reads.consistency import Freshness, freshness
from elanus.nodes.proxy.reads.dynamic_keys import check_computed_names
from elanus.nodes.proxy.reads.fetch_by_key import fetch_by_key
from elanus.nodes.proxy.reads.function_chains import chained_hits, check_rerank_models
from elanus.nodes.proxy.reads.grouping import grouping_of, outgoing_groups
from elanus.nodes.proxy.reads.outputs import check_output_count, outgoing, resolve_outputs
from elanus.nodes.proxy.reads.reader import Reader, query_count_of, with_fields
from elanus.nodes.proxy.reads.reduce import page_of, round_half_up
from elanus.nodes.proxy.reads.request_scores import build_score_field, parse_score_names
from elanus.nodes.proxy.reads.request_size import run_by_size
from elanus.nodes.proxy.reads.rerank import check_model, rank
from elanus.nodes.proxy.reads.search_by_ids import no_hits, spread
from elanus.nodes.proxy.reads.search_plan import (
    SearchPlan,
    check_round_decimal,
    iterates,
    parse_literal,
    result_window,
    search_plan_offloaded,
)
from elanus.nodes.proxy.reads.shards import READS_PER_TURN, ShardFanOut
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.rows.time_and_geometry import time_form_of
from elanus.search.grouping.collapse import BEST, collapse_elements
from elanus.search.merging.reduce import merging_us
from elanus.search.ranking.fusion import GroupOrder

_PLAN_EXPANSION: Final = 8
"""The memory of a plan for each byte of its names."""
SPARED_VALUES_MIN: Final = 512
"""Fetching this many values of candidates in vain costs as much as a second round of calls to the shards."""
LATE_HITS_MAX: Final = 1024
"""A larger page is fetched by its sub-searches, which reserve the memory for it."""
_GROUPING_KEYS: Final = (
    "group_by_field", "group_by_fields", "group_size", "strict_group_size", "json_path", "json_type", "strict_cast"
)  # fmt: skip
"""Parameters that every sub-search takes from the hybrid search, never from its own request."""
_DEFAULT_KEYS: Final = ("timezone", "ignore_growing")
"""Parameters of the hybrid search that apply to every sub-search that does not set them itself."""
_RANK_KEYS: Final = frozenset(("strategy", "params", "limit", "offset", "round_decimal", *_GROUPING_KEYS))
"""The usual `rank_params`, which need no check for a misplaced limit."""
_NO_LIMITS: Final = ("", "None", "null")
"""How clients spell the limit of a sub-search that has none."""


class _Ranking(NamedTuple):
    """The parsed `rank_params`."""

    ranker: AnyRanker
    limit: int
    offset: int
    decimals: int
    grouping: Grouping | None
    order: GroupOrder | None
    chain: Chain | None

    @property
    def read_ids(self) -> tuple[int, ...]:
        """The ids of the fields that ranking reads (0: none)."""
        return (self.ranker.input_field_id, *(self.chain.field_ids.values() if self.chain is not None else ()))


class _SubSearch(NamedTuple):
    """A sub-search: its plan, its shard read (None if no query has a vector), and the positions of the queries sent."""

    plan: SearchPlan
    read: ShardRead | None
    positions: Rows | None

    @property
    def metric(self) -> Metric:
        """The metric that describes the scores. A function chain makes larger scores better, like inner product."""
        vector = None if self.read is None else self.read.vector
        return Metric.IP if vector is not None and vector.is_rescored else Metric(self.plan.metric)


class _Fused(NamedTuple):
    """The requested page, and the hits of each sub-search from which it was ranked."""

    page: Hits
    parts: Sequence[Hits]


class HybridReader:
    """Runs sub-searches with a `Reader` and fuses their hits."""

    def __init__(self, reader: Reader, routes: ShardRouter) -> None:
        self._reader = reader
        self._routes = routes
        self._shards = ShardFanOut(routes)

    async def search(self, request: HybridSearchRequest) -> SearchReply:
        """Return the best rows across all sub-searches."""
        return await self._routes.with_entry(request, lambda entry: self._search(entry, request))

    async def _search(self, entry: AdmittedEntry, request: HybridSearchRequest) -> SearchReply:
        entry.require_loaded("search")
        query_count = _query_count(request)
        compute, options = self._reader.compute, (request.rank_params, request.function_score, request.chains)
        ranking = await run_by_size(compute, options, _ranking, entry, request, query_count)
        check_model(entry, ranking.ranker)
        score_numbers = parse_score_names(request.output_fields, len(request.requests))
        if score_numbers:
            stored_names = tuple(name for name in request.output_fields if name not in score_numbers)
            request = msgspec.structs.replace(request, output_fields=stored_names)
        outputs = resolve_outputs(entry, request.output_fields, with_primary=False)
        time_form = time_form_of(_time_params(request), entry.timezone)
        fresh = freshness(request.consistency, entry)
        singles = []
        for number, one in enumerate(request.requests, 1):
            singles.append(await self._single(entry, request, one, ranking, fresh))
            if number % READS_PER_TURN == 0:
                await self._reader.clock.sleep(0)
        fused = None
        if _fetches_late(singles, ranking, query_count):
            fused = await self._fuse_and_fetch(entry, singles, ranking, query_count)
        if fused is None:
            fused = await self._fuse(entry, singles, ranking, query_count)
        hits = fused.page
        fields = await run_or_offload(
            compute, merging_us([hits]), outgoing, outputs, hits.fields, len(hits.keys), time_form
        )
        if score_numbers:
            await check_computed_names(compute, fields, score_numbers)
            cost_us = merging_us(fused.parts) + len(score_numbers) * merging_us([hits])
            fields += await run_or_offload(compute, cost_us, _score_fields, score_numbers, singles, fused)
        return SearchReply(
            collection=entry.name,
            primary_field=entry.primary.name,
            counts=hits.counts,
            keys=hits.keys,
            scores=round_half_up(hits.scores, ranking.decimals),
            fields=fields,
            output_fields=(*outputs.names, *score_numbers),
            groups=outgoing_groups(entry, ranking.grouping, hits, time_form),
            session_timestamp=hits.read_timestamp,
            searched_row_count=hits.searched_row_count,
            elements=hits.elements,
        )

    async def _fuse(
        self,
        entry: AdmittedEntry,
        singles: Sequence[_SubSearch],
        ranking: _Ranking,
        query_count: int,
        read_at: list[int] | None = None,
    ) -> _Fused:
        """Run the sub-searches and return the requested page. `read_at` receives each shard's read timestamp."""
        finds_elements = _find_one_struct(singles)
        parts = await self._hits(entry, singles, query_count, read_at)
        metrics = [single.metric for single in singles]
        if not finds_elements:
            parts = await run_or_offload(self._reader.compute, merging_us(parts), _rows_of, singles, parts)
        ranker = ranking.ranker
        if isinstance(ranker, MinMaxRanker):
            # A limit of elements says nothing about the number of their rows.
            limits = (single.plan.limit if single.plan.finds_elements == finds_elements else 0 for single in singles)
            ranker = msgspec.structs.replace(ranker, limits=tuple(limits))
        fused = await rank(entry, self._reader.compute, parts, metrics, ranker, ranking.order)
        if ranking.chain is not None:
            fused = await chained_hits(entry, self._reader.compute, fused, ranking.chain)
        return _Fused(page_of(fused, ranking.limit, ranking.offset), parts)

    async def _fuse_and_fetch(
        self, entry: AdmittedEntry, singles: Sequence[_SubSearch], ranking: _Ranking, query_count: int
    ) -> _Fused | None:
        """Like `_fuse`, but fetch the output fields for the page alone. Return None if its keys are ambiguous."""
        read_at: list[int] = []
        hits, parts = await self._fuse(
            entry, [_without_outputs(single, ranking) for single in singles], ranking, query_count, read_at
        )
        if not len(hits.keys):
            return _Fused(hits, parts)
        search = singles[0].read
        assert search is not None
        fields = await fetch_by_key(self._reader.compute, self._shards, entry, search, hits.keys, read_at)
        return None if fields is None else _Fused(msgspec.structs.replace(hits, fields=fields), parts)

    async def _single(
        self,
        entry: AdmittedEntry,
        whole: HybridSearchRequest,
        one: SearchRequest,
        ranking: _Ranking,
        fresh: Freshness,
    ) -> _SubSearch:
        request = narrow_search(whole, one, ranking.offset + ranking.limit)
        compute, score = self._reader.compute, request.function_score
        if score is not None:
            ranker = await run_by_size(compute, score, ranker_of, score, entry.schema, 1, entry.timezone)
            if ranker is not None:
                raise RequestError("a single search of a hybrid search takes boosts only, no ranker")
        if any(chain.stage == Stage.WHOLE for chain in request.chains):
            raise BadParameterError("function chain stage L2Rerank is not supported in one search of a hybrid search")
        plan, positions = await search_plan_offloaded(compute, entry, request, is_part=True), None
        if request.ids is not None:
            request, positions = await self._reader.with_stored_vectors(entry, request, plan, fresh)
            if not len(positions):
                return _SubSearch(plan, None, positions)
        read = await self._reader.search_read(entry, request, plan, fresh, is_part=True)
        return _SubSearch(plan, with_fields(entry, read, ranking.read_ids), positions)

    async def _hits(
        self, entry: AdmittedEntry, singles: Sequence[_SubSearch], query_count: int, read_at: list[int] | None
    ) -> list[Hits]:
        """Return the hits of each sub-search."""
        reads = [single.read for single in singles if single.read is not None]
        responses = iter(await self._reader.search_shards(entry, reads, read_at=read_at) if reads else ())
        parts: list[Hits] = []
        for single in singles:
            if single.read is None:
                parts.append(no_hits(entry, query_count))
                continue
            hits = next(responses)
            parts.append(hits if single.positions is None else spread(hits, single.positions, query_count))
        return parts


def _score_fields(
    numbers: Mapping[str, int], singles: Sequence[_SubSearch], fused: _Fused
) -> tuple[OutgoingField, ...]:
    return tuple(
        build_score_field(name, fused.page, fused.parts[number], singles[number].plan.round_decimal)
        for name, number in numbers.items()
    )


def _fetches_late(singles: Sequence[_SubSearch], ranking: _Ranking, query_count: int) -> bool:
    """Return whether to fetch the output fields after the fusion."""
    reads = [single.read for single in singles if single.read is not None]
    if len(reads) < len(singles) or query_count * ranking.limit > LATE_HITS_MAX:
        return False
    if not all(read.vector is not None and read.vector.is_plain for read in reads):  # They may read the fields.
        return False
    # A lookup by key costs about as much as a second fetch.
    spared_rows = query_count * (sum(read.limit for read in reads) - 2 * ranking.limit)
    return spared_rows * len(set(reads[0].output_field_ids) - set(ranking.read_ids)) >= SPARED_VALUES_MIN


def _without_outputs(single: _SubSearch, ranking: _Ranking) -> _SubSearch:
    """Return the sub-search with only the fields that the ranking reads."""
    assert single.read is not None
    field_ids = tuple(field_id for field_id in single.read.output_field_ids if field_id in ranking.read_ids)
    return single._replace(read=msgspec.structs.replace(single.read, output_field_ids=field_ids))


def _find_one_struct(singles: Sequence[_SubSearch]) -> bool:
    """Return whether all sub-searches find elements of the same struct array, making the fused hits elements too."""
    structs = {single.plan.field.struct_name if single.plan.finds_elements else "" for single in singles}
    if len(structs) > 1 or "" in structs:
        return False
    if any(single.plan.collapse for single in singles):
        raise BadParameterError("element_scope makes rows of elements, and here all searches find those of one struct")
    return True


def _rows_of(singles: Sequence[_SubSearch], parts: Sequence[Hits]) -> list[Hits]:
    """Collapse element hits into row hits."""
    return [
        collapse_elements(part, single.plan.collapse or BEST, larger_is_better=single.metric.larger_is_better)
        for single, part in zip(singles, parts, strict=True)
    ]


def estimate_plan_bytes(memory: MemoryBudget, request: HybridSearchRequest) -> int:
    """Estimate the memory of the sub-searches' plans, each of which resolves the names that they share.

    Raises RequestError if the sub-searches are too many, or their options too long.
    """
    check_sub_search_count(len(request.requests))
    check_output_count(request.output_fields)
    own = [(one.params, one.function_score, one.chains, one.highlighter) for one in request.requests]
    shared_bytes = len(encode_shape((request.output_fields, request.partitions, request.rank_params)))
    check_option_bytes(len(encode_shape(own)) + shared_bytes)
    size_bytes = _PLAN_EXPANSION * shared_bytes * len(request.requests)
    check_request_bytes(memory, size_bytes, "send fewer searches, output fields or partitions")
    return size_bytes


def _query_count(request: HybridSearchRequest) -> int:
    if not request.requests:
        raise RequestError("no ann search requests")
    counts = {query_count_of(one) for one in request.requests}
    if len(counts) > 1:
        raise RequestError("sub search request nq should be the same")
    return counts.pop()


def _time_params(request: HybridSearchRequest) -> dict[str, str]:
    """Return how to show timestamps. pymilvus sends that with each sub-search, not with the ranking."""
    sources = (request.rank_params, *(one.params for one in request.requests))
    return {key: next((one[key] for one in sources if one.get(key)), "") for key in ("timezone", "time_fields")}


def narrow_search(whole: HybridSearchRequest, one: SearchRequest, default_limit: int) -> SearchRequest:
    """Return a sub-search as it is run."""
    params = {key: value for key, value in one.params.items() if key != "offset" and key not in _GROUPING_KEYS}
    if iterates(params) or params.get("search_iter_v2", "").lower() == "true":
        raise RequestError("search iterator is not supported in hybrid search")
    _refuse_order(params)
    if one.partitions and not (whole.partitions and set(whole.partitions) <= set(one.partitions)):
        raise BadParameterError(
            "partition_names would have no effect in one search of a hybrid search: pass them to the hybrid search"
        )
    if params.get("topk", "") in _NO_LIMITS:
        params["topk"] = str(default_limit)
    unset = [key for key in _DEFAULT_KEYS if params.get(key, "").lower() in ("", "false")]
    params.update({key: whole.rank_params[key] for key in (*_GROUPING_KEYS, *unset) if key in whole.rank_params})
    return msgspec.structs.replace(
        one,
        database=whole.database,
        collection=whole.collection,
        partitions=whole.partitions,
        output_fields=whole.output_fields,
        params=params,
    )


def _refuse_order(params: Mapping[str, str]) -> None:
    if params.get("order_by_fields"):
        raise BadParameterError("order_by is not supported for hybrid search")


# --- rank_params ----------------------------------------------------------------------------------------------------
def _ranking(entry: CollectionEntry, request: HybridSearchRequest, query_count: int) -> _Ranking:
    params = request.rank_params
    _refuse_order(params)
    if not _RANK_KEYS.issuperset(params):
        ignored = {name: parse_literal(text) for name, text in params.items() if name not in _RANK_KEYS}
        check_ignored_parameters(ignored, "rank_params", SEARCH_ADVICE)
    chain: Chain | None = None
    ranker: AnyRanker | None
    if request.chains:
        if request.function_score is not None:
            raise BadParameterError("function_score and function_chains cannot be used together")
        ranker, chain = merging_chain(request.chains, entry.schema, query_count, len(request.requests))
        check_rerank_models(entry, chain)
    elif request.function_score is not None and request.function_score.functions:
        zone = time_form_of(_time_params(request), entry.timezone).zone
        ranker = ranker_of(request.function_score, entry.schema, query_count, zone)
        if ranker is None:
            raise RequestError(
                "unsupported rerank function: [boost] , list of supported [decay,mmr,model,rrf,weighted]"
            )
    else:
        ranker = legacy_ranker(params)
    if "limit" not in request.rank_params:
        raise RequestError("limit not found in rank_params")
    limit, offset = result_window(request.rank_params, entry.window_max)
    decimals = check_round_decimal(params.get("round_decimal", "-1"))
    grouping = grouping_of(entry, params)
    scorer = params.get("rank_group_scorer", "") or MAX
    if scorer not in (MAX, SUM, AVERAGE):
        raise RequestError(f"input group scorer type: {scorer} is not supported")
    check_search_count(ranker, len(request.requests))
    if isinstance(ranker, MmrRanker):
        ranker = fit_to_window(ranker, offset + limit, is_grouped=grouping is not None, offset=offset)
    order = None if grouping is None else GroupOrder(grouping.size, scorer)
    if chain is not None and grouping is not None:
        raise UnsupportedError("function_chains with grouping")
    return _Ranking(ranker, limit, offset, decimals, grouping, order, chain)
