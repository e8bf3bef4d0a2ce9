"""The members that `CachedFile` and `FileCache` had before the cache's ledger."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from elanus.segment.cache import eviction
from elanus.segment.cache.file_cache import FileCache
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles, Demand
from elanus.segment.cache.ledger import FileCopy, ReadAttempt


def _find_copy(file: CachedFile[Any]) -> FileCopy:
    return cast("FileCache", file.files.file_cache).ledger.current.get(file) or FileCopy(file)


rank = property(lambda self: eviction.rank_copy(_find_copy(self)))
whole_rank = property(eviction.rank_whole)
spare_bytes = property(lambda self: eviction.count_spare_bytes(_find_copy(self)))


def choose_kept_blocks(self: CachedFile[Any], room_bytes: float) -> set[int]:
    """Return the blocks that stay if the file is shrunk."""
    return eviction.choose_kept_blocks(_find_copy(self), room_bytes)


async def bring(
    self: FileCache,
    files: CachedSegmentFiles,
    needed: Sequence[CachedFile[Any]],
    *,
    only_if_free: bool = False,
    blocks: Demand | None = None,
) -> ReadAttempt:
    """Fetch and pin the files, or only their `blocks`."""
    return await self.fetch_and_pin(files, blocks or dict.fromkeys(needed), only_if_free=only_if_free)
