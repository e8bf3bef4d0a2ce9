"""The released members of the file cache work through its ledger."""

from __future__ import annotations

from typing import Any

from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.checksums import checksum
from elanus.segment.cache.eviction import Rank
from elanus.segment.cache.file_cache import FileCache
from elanus.segment.cache.files import CachedSegmentFiles
from elanus.testing.fakes.virtual_time import run
from tests.segment.test_file_cache import Lending, opened


def test_a_file_is_brought_and_ranked() -> None:
    async def scenario(runtime: Runtime) -> None:
        store = Lending()
        await store.put("a", b"abc")
        cache: Any = FileCache(runtime, store)
        files = CachedSegmentFiles(cache, 1)
        file: Any = files.add(FileRef("a", 3, checksum(b"abc")), opened)
        attempt = await cache.bring(files, wanted=[file])
        cache.evict(file)
        assert bytes(file.get()) == b"abc"
        assert (file.rank, file.whole_rank, file.spare_bytes) == (Rank.SCANNED, Rank.SCANNED, 0)
        assert file.choose_kept_blocks(0) == set()
        cache.end(files, going=attempt)
        cache.evict(file)
        assert cache.resident_bytes == 0

    run(scenario)
