"""Released functions that chose how an index file is opened. Each index type now does, in `open_blocks`."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import cast

from elanus.base.cache_miss import FileBlocks
from elanus.index.contract import VectorIndex
from elanus.index.inverted_file.ivf_types import PlainListsType
from elanus.index.registry import INDEX_TYPES, open_vector_blocks
from elanus.index.scalar_types import SCALAR_TYPES, PagedType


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
