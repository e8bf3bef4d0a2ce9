"""Bounds what a read's own texts cost: its options have a limit, and its filters are charged to the memory budget."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import starmap
from typing import Any, Final

from elanus.base.limits import KIB
from elanus.base.runtime.interfaces import Compute, Runtime
from elanus.base.runtime.offload import run_or_offload
from elanus.expr.filters import bound_parsed_bytes, estimate_parsed_bytes, estimating_us
from elanus.model.read_limits import check_option_bytes, check_request_bytes, wait_and_claim
from elanus.model.read_shape import encode_shape
from elanus.model.requests import HybridSearchRequest, QueryRequest, SearchRequest

_FilterText = tuple[str, Mapping[str, object]]
"""A filter and its template values."""

INLINE_OPTION_BYTES_MAX: Final = KIB
"""Names and parameters take up to a few microseconds for each byte to resolve."""
_SHORT_CHARACTERS_MAX: Final = 2048
"""Such a filter takes less than a MiB, which is never claimed."""
_UNCLAIMED: Final = nullcontext()
_ADVICE: Final = "send a shorter filter"


async def run_by_size[T](compute: Compute, options: object, resolve: Callable[..., T], *arguments: Any) -> T:
    """Call `resolve`, which interprets some of a read's `options`: on a thread, if they are long.

    Raises BadParameterError if they are too long.
    """
    size_bytes = len(encode_shape(options))
    if size_bytes <= INLINE_OPTION_BYTES_MAX:
        return resolve(*arguments)
    check_option_bytes(size_bytes)
    return await compute.run(resolve, *arguments)


async def claim_filters(
    runtime: Runtime, request: SearchRequest | HybridSearchRequest | QueryRequest, plan_bytes: int = 0
) -> AbstractContextManager[None]:
    """Return the claim on the memory of the request's parsed filters, and of a hybrid search's plans.

    Filters are measured only if their length alone does not show that they are harmless, and only once. Raises as
    `wait_and_claim` does.
    """
    if not isinstance(request, HybridSearchRequest):
        is_short = len(request.filter) <= _SHORT_CHARACTERS_MAX and not request.templates
        if is_short and (isinstance(request, QueryRequest) or request.function_score is None):
            return _UNCLAIMED
    filters, memory = _list_filters(request), runtime.memory
    size_bytes = 0
    if sum(starmap(bound_parsed_bytes, filters)) > memory.step_bytes_max:
        cost_us = sum(estimating_us(text) for text, _ in filters)
        size_bytes = await run_or_offload(runtime.compute, cost_us, _estimate_all, filters, memory.request_bytes_max)
        check_request_bytes(memory, size_bytes, _ADVICE)
    return await wait_and_claim(memory, min(size_bytes + plan_bytes, memory.request_bytes_max), _ADVICE)


def _list_filters(request: SearchRequest | HybridSearchRequest | QueryRequest) -> list[_FilterText]:
    if isinstance(request, HybridSearchRequest):
        return [found for search in request.requests for found in _list_filters(search)]
    filters: list[_FilterText] = [(request.filter, request.templates)]
    if isinstance(request, SearchRequest) and request.function_score is not None:
        filters += [(function.params.get("filter", ""), {}) for function in request.function_score.functions]
    return filters


def _estimate_all(filters: Sequence[_FilterText], bytes_max: int) -> int:
    size_bytes = 0
    for text, templates in filters:
        size_bytes += estimate_parsed_bytes(text, templates, bytes_max - size_bytes)
    return size_bytes
