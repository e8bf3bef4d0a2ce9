"""Finds out why a search does not return a row.

The search runs once, which fixes a read timestamp for all shards. Further reads at that timestamp then apply the
search's conditions to the row one at a time, in the order of `Cause`, until one excludes it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec
import numpy as np
from msgspec.structs import replace

from elanus.base.limits import TOP_K_MAX
from elanus.base.parse_int import parse_int64
from elanus.expr import Filter
from elanus.functions.score_parameters import ranker_of
from elanus.index.effort import EFFORT, effort_parameters
from elanus.index.registry import find_index_type
from elanus.model.errors import BadParameterError, UnsupportedError
from elanus.model.explain import Cause, Clause, WhyNot
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.model.requests import SearchRequest
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.explain.clauses import evaluate_clauses
from elanus.nodes.proxy.reads.consistency import freshness
from elanus.nodes.proxy.reads.exact import exact, listed, with_params
from elanus.nodes.proxy.reads.filters import bind_read_filter, checked_filter_offloaded
from elanus.nodes.proxy.reads.ranked_page import plan_ranked_page
from elanus.nodes.proxy.reads.reader import Reader, query_count_of
from elanus.nodes.proxy.reads.reduce import merge_parts, page_of
from elanus.nodes.proxy.reads.request_size import run_by_size
from elanus.nodes.proxy.reads.search_plan import SearchPlan, iterates, search_plan_offloaded

RANK_DEPTHS: Final = (1024, TOP_K_MAX)
"""The limits of the exact searches that look for the row's rank."""
EFFORT_MAX: Final = 65536
"""The largest `ef` or `nprobe` that is tried."""
QUOTED_CHARACTERS_MAX: Final = 120
"""Longer clauses and values are cut in the message, but not in `WhyNot.clauses`."""


async def diagnose(reader: Reader, entry: AdmittedEntry, request: SearchRequest, key: str) -> WhyNot:
    """Run the search and return why it does not return the row.

    Raises BadParameterError unless there is one query and a valid key, and UnsupportedError for a search whose hits
    are not simply the nearest rows.
    """
    plan = await search_plan_offloaded(reader.compute, entry, request)
    await run_by_size(reader.compute, request.function_score, _check_supported, entry, request, plan)
    bound = await bind_read_filter(reader.compute, entry, request, plan.read.timezone)
    if bound.sample is not None:
        raise UnsupportedError("why_not with random_sample, which passes other rows each time")
    typed_key = key if entry.primary.data_type.is_string else parse_int64(key)
    if typed_key is None:
        raise BadParameterError(f"the primary key {entry.primary.name} is an Int64, but the id is {_quote(key)}")
    ranked = await run_by_size(reader.compute, request.function_score, plan_ranked_page, entry, request, plan, 1)
    if ranked.depth == plan.offset + plan.limit:
        return await _diagnose_search(reader, entry, request, plan, typed_key)
    page = await reader.search_entry(request, entry)
    row, keys = f"Row {_quote(typed_key)}", listed(page.keys)
    if typed_key in keys:
        rank, score = keys.index(typed_key) + 1, _short(page.scores[keys.index(typed_key)])
        message = f"{row} is returned: it is ranked {_ordinal(rank)} with the score {score}."
        return WhyNot(id=typed_key, cause=Cause.RETURNED, message=message, rank=rank, score=score)
    candidates = replace(ranked.plan_search(plan.read.output_field_ids), limit=ranked.depth)
    found = await _diagnose_search(reader, entry, request, candidates, typed_key)
    if found.cause is not Cause.RETURNED:
        return found
    message = f"{row} is among the {ranked.depth} candidates, but the ranker prefers {plan.limit} others."
    return replace(found, cause=Cause.OUTRANKED, message=message)


async def _diagnose_search(
    reader: Reader, entry: AdmittedEntry, request: SearchRequest, plan: SearchPlan, key: int | str
) -> WhyNot:
    """Like `diagnose`, for the hits before a ranker."""
    fresh = freshness(request.consistency, entry)
    if request.ids is not None:
        request, positions = await reader.with_stored_vectors(entry, request, plan, fresh)
        if not len(positions):
            raise BadParameterError("the row in `ids` has no vector, so the search returns nothing")
    read = replace(await reader.search_read(entry, request, plan, fresh), output_field_ids=_ranking_fields(plan))
    (hits,) = await reader.search_shards(entry, [read], one_timestamp=True)
    return await _Diagnosis(reader, entry, plan, read, hits, key).run()


def _check_supported(entry: AdmittedEntry, request: SearchRequest, plan: SearchPlan) -> None:
    if query_count_of(request) != 1:
        raise BadParameterError("why_not explains one query: pass a single vector, text or id")
    if iterates(request.params) or request.aggregation or request.chains or plan.finds_elements:
        raise UnsupportedError("why_not for iterators, aggregations, function chains and searches of elements")
    score = request.function_score
    if plan.offset and (plan.order or (score is not None and ranker_of(score, entry.schema, 1, plan.time_form.zone))):
        raise UnsupportedError("why_not with an offset into reordered hits (add the offset to the limit instead)")


def _ranking_fields(plan: SearchPlan) -> tuple[int, ...]:
    return () if plan.grouping is None else plan.read.output_field_ids


class _Diagnosis:
    """The checks for one row. `hits` are the result of `read`, including those before the offset."""

    def __init__(
        self, reader: Reader, entry: AdmittedEntry, plan: SearchPlan, read: ShardRead, hits: Hits, key: int | str
    ) -> None:
        assert read.vector is not None
        self._reader = reader
        self._entry = entry
        self._plan = plan
        self._level = read.level
        self._read = replace(read, level=ConsistencyLevel.CUSTOMIZED, at_timestamp=hits.read_timestamp)
        self._vector: VectorQuery = read.vector
        self._hits = hits
        self._key = key
        self._row = f"Row {_quote(key)}"
        self._only_row: dict[str, Any] = {"filter": f"{entry.primary.name} in {{keys}}", "templates": {"keys": [key]}}
        self._known: dict[str, Any] = {}
        """The members of `WhyNot` that have been established."""

    async def run(self) -> WhyNot:
        """Return the first cause that applies."""
        page, rank_text = page_of(self._hits, self._plan.limit, self._plan.offset), self._position(self._hits)
        if len(page.scores):
            self._known["cutoff_score"] = _short(page.scores[-1])
        if rank_text is not None and self._position(page) is not None:
            score = _short(self._hits.scores[rank_text])
            message = f"{self._row} is returned: it is ranked {_ordinal(rank_text + 1)} with the score {score}."
            return self._because(Cause.RETURNED, message, rank=rank_text + 1, score=score)
        return (
            await self._absent() or await self._out_of_scope() or await self._check_row() or await self._diagnose_rank()
        )

    def _because(self, cause: Cause, message: str, **members: Any) -> WhyNot:
        return WhyNot(id=self._key, cause=cause, message=message, **self._known | members)

    def _position(self, hits: Hits) -> int | None:
        keys = listed(hits.keys)
        return keys.index(self._key) if self._key in keys else None

    async def _lookup(self, **conditions: Any) -> QueryResult:
        """Query the row at the search's timestamp, in all loaded partitions and without TTL unless `conditions` say."""
        read = ShardRead(
            vchannel=self._read.vchannel,
            level=self._read.level,
            schema_version=self._read.schema_version,
            at_timestamp=self._read.at_timestamp,
            partition_ids=self._entry.readable_partition_ids,
            **self._only_row,
        )
        read = replace(read, **conditions)
        return merge_parts(await self._reader.query_shards(self._entry.shards, read), read)

    async def _search(self, read: ShardRead, **changes: Any) -> Hits:
        """Run a variation of the search, with these changes to its `VectorQuery`."""
        assert read.vector is not None
        return (await self._reader.search_shards(self._entry, [replace(read, vector=replace(read.vector, **changes))]))[
            0
        ]

    # --- is the row there? ------------------------------------------------------------------------------------------
    async def _absent(self) -> WhyNot | None:
        now: dict[str, Any] = {"level": ConsistencyLevel.STRONG, "at_timestamp": 0}
        # In this order, a row that is inserted between the two reads is not taken for a deleted one.
        stored, live = await self._lookup(**now, with_deleted=True), await self._lookup(**now)
        if not live.row_count and stored.row_count:
            return self._because(Cause.DELETED, f"{self._row} was deleted.")
        if not live.row_count:
            where = "" if self._entry.readable_partition_ids is None else " in the loaded partitions"
            reasons = "it was never inserted, or it was deleted or expired and its data has been purged"
            return self._because(Cause.NOT_FOUND, f"{self._row} does not exist{where}: {reasons}.")
        assert live.timestamps is not None
        if int(live.timestamps[0]) > self._read.at_timestamp:
            remedy = "Search again" if self._level is ConsistencyLevel.STRONG else "Use the level Strong or Session"
            written = f"was written after the timestamp that this {self._level.name.title()} search read at"
            return self._because(Cause.NOT_VISIBLE, f"{self._row} {written}. {remedy}.")
        read = self._read
        if read.expire_before and int(live.timestamps[0]) < read.expire_before:
            age = f"it is older than the collection's TTL of {self._entry.ttl_ms / 1000:g} s"
            return self._because(Cause.EXPIRED, f"{self._row} has expired: {age}.")
        if read.expiry is not None and not (await self._lookup(expiry=read.expiry)).row_count:
            return self._because(Cause.EXPIRED, f"{self._row} has expired: the time in its TTL field has passed.")
        return None

    # --- does the search cover it? ----------------------------------------------------------------------------------
    async def _out_of_scope(self) -> WhyNot | None:
        named = self._plan.read.partition_ids
        if named != self._entry.readable_partition_ids and not (await self._lookup(partition_ids=named)).row_count:
            partition = await self._partition()
            message = f"{self._row} is in the partition {_quote(partition)}, which the search does not name."
            return self._because(Cause.OTHER_PARTITION, message, partition=partition)
        if self._read.ignore_growing and not (await self._lookup(partition_ids=named, ignore_growing=True)).row_count:
            message = f"{self._row} is in a growing segment, and the search sets ignore_growing."
            return self._because(Cause.GROWING_IGNORED, message)
        return None

    async def _partition(self) -> str:
        """Return the name of the row's partition, by bisecting the loaded ones."""
        names = {partition_id: name for name, partition_id in self._entry.partitions.items()}
        left = list(self._entry.readable_partition_ids or names)
        while len(left) > 1:
            half = left[: len(left) // 2]
            left = half if (await self._lookup(partition_ids=tuple(half))).row_count else left[len(half) :]
        return names[left[0]]

    async def _check_row(self) -> WhyNot | None:
        """Check the row's own values: its vector and the fields that the filter reads."""
        entry, read, field = self._entry, self._read, self._plan.field
        bound_filter = (await self._bind(read.filter, read.templates)).field_ids
        may_be_null = (field.nullable or field.is_function_output) and not field.holds_terms
        if not read.filter and not may_be_null:
            return None
        field_ids = tuple(sorted(bound_filter | {field.field_id} if may_be_null else bound_filter))
        scope = {"partition_ids": read.partition_ids, "ignore_growing": read.ignore_growing}
        await self._narrow_to_passing_rows(scope)
        row = await self._lookup(**scope, output_field_ids=field_ids)
        if not row.row_count:  # It was compacted away or released since the earlier reads.
            return self._because(Cause.NOT_FOUND, f"{self._row} does not exist any more.")
        is_null = may_be_null and (valid := row.fields[field.field_id].valid) is not None and not valid[0]
        if is_null and not len((await self._score_alone()).scores):  # An older row with the key may have a vector.
            return self._because(Cause.NULL_VECTOR, f"{self._row} has no vector: its `{field.name}` is null.")
        clauses = await self._reader.compute.run(evaluate_clauses, entry, read, row.fields)
        self._known["clauses"] = clauses
        failures = [_failure(clause) for clause in clauses if not clause.passed]
        if failures:
            return self._because(Cause.FILTERED, f"{self._row} fails " + " It also fails ".join(failures))
        return None

    async def _narrow_to_passing_rows(self, scope: dict[str, Any]) -> None:
        """If rows with the key pass the filter, consider only those. A lookup returns just the newest of a key."""
        read = self._read
        if not read.filter:
            return
        name = "_".join(["keys", *read.templates])  # unlike any of the filter's own
        passing: dict[str, Any] = {
            "filter": f"{self._entry.primary.name} in {{{name}}} and ({read.filter})",
            "templates": {**read.templates, name: [self._key]},
            "timezone": read.timezone,
            "casts": read.casts,
        }
        try:
            await self._bind(passing["filter"], passing["templates"])
        except BadParameterError:
            return  # The filter cannot be combined with another, or nested any deeper.
        if (await self._lookup(**scope, **passing)).row_count:
            self._only_row = passing

    async def _bind(self, text: str, templates: Mapping[str, Any]) -> Filter:
        zone = self._read.timezone or self._entry.timezone
        return await checked_filter_offloaded(self._reader.compute, self._entry, text, templates, zone)

    async def _score_alone(self) -> Hits:
        alone = replace(exact(self._read), **self._only_row)
        return await self._search(alone, k=1, radius=None, range_filter=None, boosting=None)

    # --- where does it rank? ----------------------------------------------------------------------------------------
    async def _diagnose_rank(self) -> WhyNot:
        vector, truth = self._vector, exact(self._read)
        alone = replace(truth, **self._only_row)
        scored = await self._score_alone()
        if not len(scored.scores):
            shared = "nothing" if self._plan.field.dimension else "no term"
            return self._because(Cause.NO_MATCH, f"{self._row} shares {shared} with the query, so it has no score.")
        score = self._known["score"] = _short(scored.scores[0])
        if vector.radius is not None and not len((await self._search(alone, k=1, boosting=None)).scores):
            inner = "" if vector.range_filter is None else f" and range_filter {vector.range_filter:g}"
            message = f"{self._row} has the score {score}, outside the range of radius {vector.radius:g}{inner}."
            return self._because(Cause.OUT_OF_RANGE, message)
        rank = self._known["rank"] = await self._rank(truth)
        rank_text = f"below the first {TOP_K_MAX:,} rows" if rank is None else _ordinal(rank)
        ranked = f"{self._row} is ranked {rank_text} with the score {score}" + " before boosts" * bool(vector.boosting)
        best = await self._search(truth)
        is_on_page = self._position(page_of(best, self._plan.limit, self._plan.offset)) is not None
        if self._position(self._hits) is not None or (self._position(best) is not None and not is_on_page):
            return self._because(Cause.BEFORE_OFFSET, f"{ranked}, and the offset {self._plan.offset} skips it.")
        if is_on_page:
            found_with = await self._sufficient_params()
            message = f"{ranked}, but the index missed it. {_remedy(found_with)}"
            return self._because(Cause.MISSED_BY_INDEX, message, found_with=found_with)
        if scored.groups is not None and best.groups is not None and listed(scored.groups)[0] in listed(best.groups):
            return self._because(Cause.GROUPED_OUT, f"{ranked}, but its group is filled with better hits.")
        cutoff = self._known.get("cutoff_score")
        last = "" if cutoff is None else f", and the last hit has the score {cutoff}"
        unit = "rows" if vector.grouping is None else "groups"
        return self._because(Cause.OUTRANKED, f"{ranked}. The search takes the best {vector.k} {unit}{last}.")

    async def _rank(self, truth: ShardRead) -> int | None:
        for depth in RANK_DEPTHS:
            hits = await self._search(replace(truth, output_field_ids=()), k=depth, grouping=None, boosting=None)
            if (rank_text := self._position(hits)) is not None:
                return rank_text + 1
        return None

    async def _sufficient_params(self) -> dict[str, int] | None:
        """Return the least `ef` or its kin that finds the row, with more rescoring if that is needed too."""
        names = effort_parameters(find_index_type(self._entry.indexes[self._vector.field_id].index_type))
        for count in range(1, len(names) + 1):
            if (found := await self._least_effort(names[:count])) is not None:
                return found
        return None

    async def _least_effort(self, names: list[str]) -> dict[str, int] | None:
        """Double these parameters together until the row is found, then bisect."""
        k = self._vector.k

        def params_at(value: int) -> dict[str, int]:
            # nprobe counts lists and refine_k is a factor; the others count candidates, at least k.
            return {name: value if name in ("nprobe", "refine_k") else max(value, k) for name in names}

        async def finds(value: int) -> bool:
            return (
                self._position(await self._search(with_params(self._read, **{EFFORT: None}, **params_at(value))))
                is not None
            )

        requested = self._vector.params.get(names[0], 0)
        low = math.ceil(requested) if len(names) == 1 else 0
        high = max(2 * low, 1)
        while high <= EFFORT_MAX and not await finds(high):
            low, high = high, 2 * high
        if high > EFFORT_MAX:
            return None
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if await finds(middle) else (middle, high)
        return params_at(high)


def _remedy(found_with: dict[str, int] | None) -> str:
    if found_with is None:
        return "No parameter of this index finds it; `target_recall` 1 searches exactly."
    return "It is found from " + " and ".join(f"`{name}` {value}" for name, value in found_with.items()) + "."


def _failure(clause: Clause) -> str:
    values = ", ".join(f"{name} is {_quote(value)}" for name, value in clause.values.items())
    return f"`{_cut(clause.clause)}`: {values}." if values else f"`{_cut(clause.clause)}`."


def _quote(value: Any) -> str:
    return _cut(msgspec.json.format(msgspec.json.encode(value), indent=0).decode())


def _cut(text: str) -> str:
    return text if len(text) <= QUOTED_CHARACTERS_MAX else text[: QUOTED_CHARACTERS_MAX - 3] + "..."


def _short(score: np.float32) -> float:
    """Return the shortest decimal that identifies a float32 score."""
    return float(str(score))


def _ordinal(number: int) -> str:
    suffix = "th" if number % 100 in (11, 12, 13) else {1: "st", 2: "nd", 3: "rd"}.get(number % 10, "th")
    return f"{number:,}{suffix}"
