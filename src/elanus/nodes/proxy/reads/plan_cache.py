"""Finds the plan of a search or query in its collection's cache, or makes it: on a thread, if the request is long."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from elanus.base.runtime.interfaces import Compute
from elanus.model.read_limits import check_option_bytes
from elanus.model.read_shape import CACHED_SHAPE_BYTES_MAX, ReadShape, check_plan, shape_of
from elanus.model.requests import QueryRequest, SearchRequest
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads.request_size import INLINE_OPTION_BYTES_MAX


class _Plan(Protocol):
    @property
    def is_reusable(self) -> bool:
        """Whether further requests are likely to have its shape. That of an iterator's batch has a position."""
        ...


def find_plan[R: (SearchRequest, QueryRequest), P: _Plan](
    entry: CollectionEntry, request: R, make: Callable[[CollectionEntry, R], P], shape: ReadShape
) -> P:
    """Return the cached plan of the request's `shape`, or `make` one. Runs on any thread."""
    plan: P | None = entry.plans.peek(shape)
    if plan is None:
        plan = make(entry, request)
        if plan.is_reusable and len(shape) <= CACHED_SHAPE_BYTES_MAX:
            entry.remember_plan(shape, plan)
    elif entry.checks_plans:
        check_plan(plan, make(entry, request))
    return plan


async def find_plan_offloaded[R: (SearchRequest, QueryRequest), P: _Plan](
    compute: Compute, entry: CollectionEntry, request: R, make: Callable[[CollectionEntry, R], P]
) -> P:
    """Like `find_plan`, but plan a long request on a thread. Raises BadParameterError if it is too long."""
    shape = shape_of(request)
    plan: P | None = entry.plans.peek(shape)
    if plan is not None and not entry.checks_plans:
        return plan
    if len(shape) <= INLINE_OPTION_BYTES_MAX:
        return find_plan(entry, request, make, shape)
    check_option_bytes(len(shape))
    return await compute.run(find_plan, entry, request, make, shape)
