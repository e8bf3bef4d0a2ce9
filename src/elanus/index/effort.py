"""The search parameter with which each index type trades time for recall."""

from __future__ import annotations

from typing import Final

from elanus.index.registry import find_index_type

_EFFORTS: Final = ("ef", "nprobe", "search_list")
_RESCORING: Final = ("refine_k", "reorder_k")


def effort_parameters(index_type: str) -> list[str]:
    """Return the names of the type's parameters that widen the search, and then those that rescore more candidates."""
    known = {one.name for one in find_index_type(index_type).search_parameters}
    return [name for name in (*_EFFORTS, *_RESCORING) if name in known]
