"""Helpers of the read path that it no longer needs."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.reads import search_plan


def never_waits(read: ShardRead) -> bool:
    """Return whether a served shard can normally run the read immediately, at its current timestamp."""
    is_relaxed = read.level in (ConsistencyLevel.BOUNDED, ConsistencyLevel.EVENTUALLY)
    return is_relaxed and not read.guarantee_timestamp and not read.at_timestamp


class IteratorPage(NamedTuple):
    """An iterator's batch in the first release: the hits that are worse than `last_bound`."""

    token: str
    last_bound: float | None


class _CurrentPlans(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, search_plan.SearchPlan)


class SearchPlan(metaclass=_CurrentPlans):
    """Makes today's plan from the fields of the first release, or from today's."""

    def __new__(cls, **fields: Any) -> Any:
        if "vector" not in fields:
            del fields["larger_is_better"]  # It follows from the metric.
            of_vector = {
                name: fields.pop(name) for name in ("metric", "k", "params", "radius", "range_filter", "grouping")
            }
            no_queries = np.empty((0, 0), np.float32)
            fields["vector"] = VectorQuery(field_id=fields["field"].field_id, queries=no_queries, **of_vector)
            fields["time_form"] = fields.pop("clock")
            fields["read"] = ShardRead(
                vchannel="",
                level=ConsistencyLevel.BOUNDED,
                limit=of_vector["k"],
                output_field_ids=fields["outputs"].ids,
                ignore_growing=fields.pop("ignore_growing"),
                partition_ids=fields.pop("partition_ids"),
            )
        return search_plan.SearchPlan(**fields)

    finds_elements = search_plan.SearchPlan.finds_elements
