"""Shrinks the blocks that have checksums. Their size is part of the file formats, so it is none of the thresholds."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING
from unittest import mock

from msgspec.structs import replace

from elanus.app.entry_point import main
from elanus.base.thresholds import Thresholds
from elanus.objects import block_checksums, cache, sparse_copy
from elanus.objects.cache import CachedObjectStore
from elanus.segment.cache import eviction, file_cache
from elanus.segment.formats import files, key_index, mapped_column
from elanus.testing.thresholds import as_environment

if TYPE_CHECKING:
    import pytest

TINY_CACHE_BYTES = 100_000


def shrink_blocks(patch: pytest.MonkeyPatch, block_bytes: int, **others: int) -> None:
    """Let files have checksums for blocks of this size, and new runtimes use them for files of any size."""
    _resize_blocks(patch.setattr, block_bytes)
    for name, value in as_environment(replace(by_block(block_bytes), **others)).items():
        patch.setenv(name, value)


def by_block(block_bytes: int) -> Thresholds:
    return Thresholds(
        whole_file_bytes_max=0,
        eager_file_bytes_max=0,
        eager_column_bytes_max=0,
        key_index_bytes_min=0,
        fence_rows=4,
        row_addressed_bytes_min=block_bytes,
        fetched_column_bytes_max=2 * block_bytes,
    )


def _resize_blocks(patch: Callable[[object, str, int], None], block_bytes: int) -> None:
    for module in (block_checksums, cache, sparse_copy, eviction, file_cache, key_index, mapped_column):
        patch(module, "BLOCK_BYTES", block_bytes)
    patch(files, "_ARROW_HEAD_BYTES", 1024)


if __name__ == "__main__":  # The `elanus` command, with a cache that is smaller than its setting allows.
    _resize_blocks(setattr, 256)
    os.environ.update(as_environment(by_block(256)))
    with mock.patch.object(CachedObjectStore, "lent_bytes_max", TINY_CACHE_BYTES):
        sys.exit(main())
