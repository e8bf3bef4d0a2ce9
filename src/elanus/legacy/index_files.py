"""Released functions that chose how an index file is opened. Each index type now does, in `open_blocks`.

No build is repeated for its calibration any more, which `has_lost_recall` decided.
"""

from __future__ import annotations

from collections.abc import Callable
from statistics import geometric_mean
from types import SimpleNamespace
from typing import cast

from elanus.base.cache_miss import FileBlocks
from elanus.index.contract import VectorIndex
from elanus.index.file import Trailer
from elanus.index.inverted_file.ivf_types import PlainListsType
from elanus.index.registry import INDEX_TYPES, open_vector_blocks
from elanus.index.scalar_types import SCALAR_TYPES, PagedType

_EFFORT_RATIO_MAX = 1.3
_EFFORT_MIN = 24


def has_lost_recall(trailer: Trailer) -> bool:
    """Return whether a graph that was started from another needs much more `ef` than its last full build."""
    expected = {point.rank: max(point.value, _EFFORT_MIN) for point in trailer.full_build_efforts}
    points = [point for point in trailer.efforts if point.rank in expected]
    ratios = [max(point.value, _EFFORT_MIN) / expected[point.rank] for point in points]
    return bool(ratios) and geometric_mean(ratios) > _EFFORT_RATIO_MAX


def has_plain_lists(index_type: str) -> bool:
    return isinstance(INDEX_TYPES.get(index_type), PlainListsType)


def has_key_pages(index_type: str) -> bool:
    return any(kind.name == index_type and isinstance(kind, PagedType) for kind in SCALAR_TYPES)


def load_unverified(
    data: memoryview, verify: Callable[[int, int], None], blocks: FileBlocks | None = None
) -> VectorIndex:
    """Without `blocks`, the whole file counts as present."""
    local = SimpleNamespace(verify=verify, is_verified=lambda *_: False, absent_bytes=lambda *_: 0)
    return open_vector_blocks(data, blocks or cast("FileBlocks", local))
