"""Cache of decoded small files.

Each role of a process opens the same small files, and every segment that applies a delete file decodes it. The cache is
keyed by file content, so it cannot return a stale or wrong file. Cached values must not be modified.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from elanus.base.limits import KIB

CACHED_FILE_BYTES_MAX: Final = 16 * KIB
CACHED_FILES_MAX: Final = 128
"""Cached files per decoder; each is at most `CACHED_FILE_BYTES_MAX` long."""


def cache_small_files[T](decode: Callable[[bytes | memoryview], T]) -> Callable[[bytes | memoryview], T]:
    """Wrap `decode` so that its results for small files are cached. Exceptions are not cached."""
    cached = lru_cache(maxsize=CACHED_FILES_MAX)(decode)

    def decoded(data: bytes | memoryview) -> T:
        return cached(_as_bytes(data)) if len(data) <= CACHED_FILE_BYTES_MAX else decode(data)

    return decoded


def _as_bytes(data: bytes | memoryview) -> bytes:
    """Convert to `bytes`, reusing the underlying object (and its cached hash) if possible."""
    if isinstance(data, memoryview) and type(data.obj) is bytes and len(data.obj) == len(data):
        return data.obj
    return bytes(data)
