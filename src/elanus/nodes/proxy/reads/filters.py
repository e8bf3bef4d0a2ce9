"""Filter handling on the proxy: validation before anything is sent, and key extraction.

A filter that is only `pk == v` or `pk in [...]` identifies its rows, so a delete needs no read. A filter that restricts
the primary key among other conditions lets a read skip the other shards, and one that restricts the partition key lets
it skip the other partitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from elanus.base.chunked_numpy import distinct
from elanus.base.errors import ElanusError
from elanus.base.limits import PREDICATE_COUNT_MAX
from elanus.base.runtime.interfaces import Compute
from elanus.expr.binding.bound_tree import Always, Filter
from elanus.expr.errors import FilterError, UnknownFunctionError
from elanus.expr.filters import named_values, parse_filter, parse_filter_offloaded
from elanus.model.columns import Column, Values
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import QueryRequest, SearchRequest
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.search_plan import SearchPlan
from elanus.rows.routing import hashed_partitions, numbered_partitions


def checked_filter(
    entry: CollectionEntry, text: str, templates: Mapping[str, Any], plan: str = "query", zone: str = ""
) -> Filter:
    """Parse and bind a filter.

    `plan` is the word that Milvus uses in the error message. Timestamps without an offset are interpreted in `zone`, by
    default the collection's.
    """
    try:
        return parse_filter(text, entry.schema, templates, zone or entry.timezone, entry.casts)
    except FilterError as error:
        raise _refusal(error, plan) from None


async def checked_filter_offloaded(
    compute: Compute, entry: CollectionEntry, text: str, templates: Mapping[str, Any], zone: str, plan: str = "query"
) -> Filter:
    """Like `checked_filter`, but parse long filters on a thread."""
    try:
        return await parse_filter_offloaded(compute, text, entry.schema, templates, zone, entry.casts)
    except FilterError as error:
        raise _refusal(error, plan) from None


async def bind_read_filter(
    compute: Compute, entry: CollectionEntry, request: SearchRequest | QueryRequest, zone: str
) -> Filter:
    """Bind the filter of a client's read. Unlike that of a write, it has a limit on its predicates."""
    bound = await checked_filter_offloaded(compute, entry, request.filter, request.templates, zone or entry.timezone)
    if bound.predicate_count > PREDICATE_COUNT_MAX:
        raise BadParameterError(
            f"a read's filter may have {PREDICATE_COUNT_MAX} conditions, of which each term of a text match is one: "
            "list values with `in`, or match fewer terms"
        )
    return bound


def _refusal(error: FilterError, plan: str) -> ElanusError:
    if isinstance(error, UnknownFunctionError):
        return RequestError(f"failed to query: Create retrieve plan by expr failed: {error.message}")
    return BadParameterError(f"failed to create {plan} plan: {error.reason}", advice=error.advice)


def check_searched_elements(plan: SearchPlan, bound: Filter) -> None:
    """Check that a search with `element_filter` searches the elements of the same struct array."""
    if bound.elements is None:
        return
    struct = bound.elements.operand.name
    if not plan.finds_elements or plan.field.struct_name != struct:
        raise BadParameterError(
            f"element_filter over {struct} needs a search of one of its vectors element by element, "
            f"got: {plan.field.name} by {plan.metric}"
        )


def is_always_true(bound: Filter) -> bool:
    """Return whether the filter trivially matches every row."""
    return bound.sample is None and (bound.root is None or (isinstance(bound.root, Always) and bound.root.value))


def listed_keys(entry: CollectionEntry, bound: Filter, *, exact: bool) -> Column | None:
    """Return the distinct primary keys that the filter lists, or None. With `exact`, it may contain nothing else."""
    return _column(named_values(bound, entry.primary.field_id, exact=exact))


def pinned_partitions(
    entry: CollectionEntry, bound: Filter, partition_ids: tuple[int, ...] | None
) -> tuple[int, ...] | None:
    """Prune `partition_ids` (None: all) by the filter's partition keys. Keeps at least one, since a read needs one."""
    if entry.partition_key is None:
        return partition_ids
    keys = _column(named_values(bound, entry.partition_key.field_id))
    if keys is None or not len(keys):
        return partition_ids
    pinned = tuple(distinct(hashed_partitions(keys, numbered_partitions(entry.partitions))).tolist())
    if partition_ids is None:
        return pinned
    return tuple(one for one in partition_ids if one in pinned) or partition_ids[:1]


def _column(values: Values | None) -> Column | None:
    return None if values is None else Column(values)
