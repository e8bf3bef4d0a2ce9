"""Checks the lengths of a read's parts, and the memory of its steps. Decoders check a list before they convert it."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Final

from elanus.base.limits import MIB, QUERY_COUNT_MAX, READ_OPTION_BYTES_MAX, SUB_SEARCH_COUNT_MAX
from elanus.base.process.memory_budget import SMALL_REQUEST_BYTES, MemoryBudget
from elanus.model.errors import BadParameterError, RequestError

_UNCLAIMED: Final = nullcontext()


def check_count(count: int, count_max: int, items: str) -> None:
    """Raise BadParameterError if a list of `items`, such as "sort keys", is too long."""
    if count > count_max:
        raise BadParameterError(f"a read may have {count_max} {items}; name fewer")


def check_query_count(count: int, count_min: int = 0) -> None:
    """Raise RequestError, in Milvus's words, if a search has too many queries or too few."""
    if not count_min <= count <= QUERY_COUNT_MAX:
        raise RequestError(
            f"nq [{count}] is invalid, nq (number of search vector per search request) should be in range "
            f"[1, {QUERY_COUNT_MAX}], but got {count}"
        )


def check_sub_search_count(count: int) -> None:
    """Raise RequestError, in Milvus's words, if a hybrid search has too many searches."""
    if count > SUB_SEARCH_COUNT_MAX:
        raise RequestError(f"maximum of ann search requests is {SUB_SEARCH_COUNT_MAX}")


def check_option_bytes(size_bytes: int) -> None:
    """Raise BadParameterError if a read's encoded options are too long."""
    if size_bytes > READ_OPTION_BYTES_MAX:
        raise BadParameterError(
            f"a read may have {READ_OPTION_BYTES_MAX // MIB} MiB of names and parameters, apart from its queries, "
            "its filter and the filter's template values: send fewer or shorter ones"
        )


def check_request_bytes(memory: MemoryBudget, size_bytes: int, advice: str) -> None:
    """Raise RequestError, with `advice` on how to need less, if no request may have this much memory."""
    if size_bytes > memory.request_bytes_max:
        raise RequestError(
            f"the request needs more than {memory.request_bytes_max // MIB} MiB of memory, which is the most that "
            f"this server gives to one: {advice}, or raise memory.limit (--memory)"
        )


def claim_memory(memory: MemoryBudget, size_bytes: int, advice: str) -> AbstractContextManager[None]:
    """Charge a step's memory during the block. Raises as `check_request_bytes` and `MemoryBudget.claim` do."""
    if size_bytes <= SMALL_REQUEST_BYTES:
        return _UNCLAIMED
    check_request_bytes(memory, size_bytes, advice)
    return memory.claim(size_bytes)


async def wait_and_claim(
    memory: MemoryBudget, size_bytes: int, advice: str, body_bytes: int = 0
) -> AbstractContextManager[None]:
    """Like `claim_memory`, for the steps before a read's reservation, which wait for room (`MemoryBudget.prepare`)."""
    if size_bytes <= SMALL_REQUEST_BYTES:
        return _UNCLAIMED
    check_request_bytes(memory, size_bytes, advice)
    return await memory.prepare(size_bytes, body_bytes)
