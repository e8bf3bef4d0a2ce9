"""A scan of whole columns delays no search, and is not starved by searches. Times are virtual."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NamedTuple

import pytest

from elanus.base.cache_miss import CacheMissError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import run_concurrently
from elanus.segment.cache import scans
from elanus.segment.cache.file_cache import OVERTAKING_SHARE
from elanus.segment.cache.files import CachedSegmentFiles
from elanus.testing.fakes.virtual_time import run
from tests.segment.test_shrinking_cache import BLOCK, BLOCK_COUNTS, SEGMENTS, Node
from tests.support.small_blocks import shrink_blocks

pytestmark = pytest.mark.slow

COLUMN = list(range(BLOCK_COUNTS["vectors"]))
COLUMN_S = 2.0
"""How long the transfer of a column takes."""


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, BLOCK)


class Outcome(NamedTuple):
    scan_s: float
    longest_search_s: float
    in_turn_count: int
    """The searches that had to read their segments one by one."""
    most_columns: int
    """The most columns that scans had pinned at once."""


async def scan_beside(runtime: Runtime, searcher_count: int, share: float, pause_s: float = 0.2) -> Outcome:
    """Scan every segment, four at a time as a query node does, while some callers search."""
    node = Node(runtime, 0, share)
    for _ in range(SEGMENTS):
        await node.add_segment()
    now_s = runtime.clock.monotonic_s
    searches_s = [0.0]
    column_counts = [0]

    async def search() -> None:
        await node.read({files: node.draw_search(files, 1) for files in node.segments})

    async def keep_searching() -> None:
        while True:
            begun_s = now_s()
            await search()
            searches_s.append(now_s() - begun_s)
            await asyncio.sleep(pause_s)

    async def read_column(files: CachedSegmentFiles) -> None:
        await node.read_blocks({files.all[0]: COLUMN})
        column_counts.append(sum(node.cache.ledger.is_pinned(other.all[0]) for other in node.segments))

    await search()
    node.bucket.block_s = COLUMN_S / len(COLUMN)
    node.counts.clear()
    searchers = [asyncio.create_task(keep_searching()) for _ in range(searcher_count)]
    await asyncio.sleep(2 * scans.SHARED_S)
    begun_s = now_s()
    async with asyncio.timeout(3 * SEGMENTS * COLUMN_S):
        await run_concurrently([partial(files.read, partial(read_column, files)) for files in node.segments], 4)
    scan_s = now_s() - begun_s
    await asyncio.sleep(1)
    for searcher in searchers:
        assert not searcher.done(), searcher.exception()
        searcher.cancel()
    await node.drop_all()
    return Outcome(scan_s, max(searches_s), node.counts["in turn"], max(column_counts))


@pytest.mark.parametrize("share", [0.3, 0.45])
def test_searches_overtake_a_scan_that_pins_one_column(share: float) -> None:
    outcome = run(partial(scan_beside, searcher_count=2, share=share))
    assert outcome.most_columns == 1 and outcome.in_turn_count == 0
    assert outcome.longest_search_s < 1.2 * COLUMN_S
    assert outcome.scan_s < 1.5 * SEGMENTS * COLUMN_S


def test_a_scan_alone_overlaps_its_transfers() -> None:
    outcome = run(partial(scan_beside, searcher_count=0, share=0.6))
    assert outcome.most_columns >= 3 and outcome.scan_s < 0.5 * SEGMENTS * COLUMN_S


@pytest.mark.parametrize("share", [0.12, 0.2])
def test_searches_without_a_pause_do_not_starve_a_scan(share: float) -> None:
    """At the smaller share, a column exceeds the cache, so its scan must wait until no other file is resident."""
    assert run(partial(scan_beside, searcher_count=3, share=share, pause_s=0.0)).most_columns == 1


def test_only_so_many_small_fetches_overtake_a_request_for_space() -> None:
    async def scenario(runtime: Runtime) -> None:
        node = Node(runtime, 0, share=0.15)
        cache = node.cache
        scanned, searched = await node.add_segment(), await node.add_segment()
        await node.read({searched: node.draw_search(searched, 1)})
        vectors = searched.all[0]
        viewing = cache.begin(searched)  # Nothing of this segment is freed meanwhile.
        await node.read({searched: {searched.all[1]: list(range(BLOCK_COUNTS["graph"]))}})
        cache.ledger.pin(viewing, searched.all)
        scan = asyncio.create_task(scanned.read(partial(node.read_blocks, {scanned.all[0]: COLUMN})))
        await asyncio.sleep(1)
        before_bytes = cache.resident_bytes
        for block in COLUMN:
            with cache.reading([searched]):
                if not await cache.try_fetch([searched], CacheMissError(blocks={vectors.sparse: {block}})):
                    break
        allowed_bytes = OVERTAKING_SHARE * cache.bytes_max
        assert allowed_bytes - BLOCK < cache.resident_bytes - before_bytes <= allowed_bytes and not scan.done()
        cache.end(searched, viewing)
        await scan
        await node.drop_all()

    run(scenario)
