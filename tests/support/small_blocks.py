"""Makes files of a few rows count as large, so that they are verified and cached by block."""

from __future__ import annotations

import sys
from collections.abc import Callable
from unittest import mock

from elanus.app.entry_point import main
from elanus.objects import block_checksums, checksums, sparse_copy
from elanus.objects.cache import CachedObjectStore
from elanus.segment.cache import file_cache
from elanus.segment.formats import files, key_index, mapped_column, storage

TINY_CACHE_BYTES = 100_000


def shrink_blocks(patch: Callable[[object, str, int], None], block_bytes: int) -> None:
    """Lower the limits through `patch`, which works like `setattr`."""
    for module in (block_checksums, sparse_copy, file_cache, key_index, mapped_column):
        patch(module, "BLOCK_BYTES", block_bytes)
    for module, name, value in (
        (checksums, "WHOLE_BYTES_MAX", 0),
        (file_cache, "WHOLE_BYTES_MAX", 0),
        (mapped_column, "EAGER_BYTES_MAX", 0),
        (storage, "STORED_BYTES_MIN", 0),
        (key_index, "FENCE_ROWS", 4),
        (files, "SMALL_BYTES", 0),
        (files, "ROW_ADDRESSED_BYTES_MIN", block_bytes),
        (files, "FETCHED_COLUMN_BYTES_MAX", 2 * block_bytes),
        (files, "_ARROW_HEAD_BYTES", 1024),
    ):
        patch(module, name, value)


if __name__ == "__main__":  # The `elanus` command, with a cache that is smaller than its setting allows.
    shrink_blocks(setattr, 256)
    with mock.patch.object(CachedObjectStore, "lent_bytes_max", TINY_CACHE_BYTES):
        sys.exit(main())
