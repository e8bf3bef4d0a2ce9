"""The file cache's rules hold while files shrink, among concurrent reads, prefetches, drops and faults.

Blocks are tiny, so that a run of a few hundred kilobytes replaces many sparse copies.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import pytest

from elanus.base.cache_miss import CacheMissError, map_gathering_misses
from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.thresholds import Thresholds
from elanus.objects.cache import CachedObjectStore, CacheLimits
from elanus.objects.checksums import write_mappable
from elanus.objects.memory import MemoryObjectStore
from elanus.segment.cache.file_cache import FileCache
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles
from elanus.testing.fakes.virtual_time import run
from tests.support.small_blocks import shrink_blocks

BLOCK = 256
BLOCK_COUNTS = {"vectors": 160, "graph": 48, "scalars": 12, "small": 2}
CODE_BLOCKS = range(38, 48)
SEGMENT_BYTES = BLOCK * sum(BLOCK_COUNTS.values())
SEGMENTS, READERS, READS = 6, 5, 25
READ_S_MAX = 300.0
"""In virtual time. A read that takes longer has starved."""
FOOTER = bytes(8) + (8).to_bytes(4, "little") + b"PAR1"

Wanted = dict[CachedFile[Any], list[int]]
"""The blocks that a read needs of each file."""


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, BLOCK)


class Opened(NamedTuple):
    data: memoryview
    blocks: Any


async def open_whole(data: memoryview) -> Opened:
    return Opened(data, None)


async def open_lazily(data: memoryview, blocks: Any) -> Opened:
    blocks.verify(0, 8)
    return Opened(data, blocks)


class NoSpaceError(Exception):
    pass


class Bucket(MemoryObjectStore):
    """A store whose requests take 10 to 50 ms, and `block_s` more for each block."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng
        self.failing_share = 0.0
        self.block_s = 0.0
        self.request_count = 0

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        self.request_count += 1
        await asyncio.sleep(self._rng.uniform(0.01, 0.05) + self.block_s * length / BLOCK)
        if self._rng.random() < self.failing_share:
            raise StorageError("the bucket fails")
        return await super().get_range(key, offset, length)


class Node:
    """A file cache that holds `share` of `SEGMENTS` segments, and reads that use it as a query node's do."""

    def __init__(self, runtime: Runtime, seed: int, share: float) -> None:
        self.runtime = replace(runtime, thresholds=Thresholds(whole_file_bytes_max=4 * BLOCK))
        self.rng = random.Random(seed)
        self.bucket = Bucket(self.rng)
        limits = CacheLimits(disk_bytes_max=int(share * SEGMENTS * SEGMENT_BYTES))
        self.store = CachedObjectStore(self.runtime, self.bucket, "/cache", limits)
        self.store.prepare()
        self.cache = FileCache(self.runtime, self.store)
        self.segments: list[CachedSegmentFiles] = []
        self.counts = Counter[str]()
        self._bodies: dict[str, bytes] = {}
        self._views: list[dict[CachedFile[Any], Opened]] = []

    async def add_segment(self, collection_id: int = 0) -> CachedSegmentFiles:
        files = CachedSegmentFiles(self.cache, collection_id)
        for kind, count in BLOCK_COUNTS.items():
            key = f"collection/{len(self._bodies)}/{kind}"
            self._bodies[key] = self.rng.randbytes(count * BLOCK)
            ref = await write_mappable(self.runtime, self.bucket, key, self._bodies[key] + FOOTER)
            file = files.add(ref, open_whole, open_lazily=open_lazily)
            file.is_read_by_row = kind == "vectors"
            file.code_bytes = BLOCK * len(CODE_BLOCKS) if kind == "graph" else 0
        self.segments.append(files)
        return files

    def draw_search(self, files: CachedSegmentFiles, row_count: int) -> Wanted:
        """Return what a search reads of a segment: the codes, some scalars and some vectors."""
        vectors, graph, *others = files.all
        graph.request()
        vectors.request()
        rows = self.rng.sample(range(BLOCK_COUNTS["vectors"]), row_count)
        return {graph: list(CODE_BLOCKS), self.rng.choice(others): [0, 1], vectors: rows}

    async def read(self, wanted: dict[CachedSegmentFiles, Wanted]) -> None:
        """Read all segments together if they fit, and else in turn."""
        segments = list(wanted)
        together = {file: blocks for own in wanted.values() for file, blocks in own.items()}

        async def fetch(miss: CacheMissError) -> None:
            if not await self.cache.try_fetch(segments, miss):
                raise NoSpaceError

        for _ in range(4):
            with suppress(NoSpaceError), self.cache.reading(segments):
                return await self.read_blocks(together, fetch)
            if not await self.cache.wait_for_space():
                break
        self.counts["in turn"] += 1
        for files, own in wanted.items():
            if files in self.segments:
                await files.read(partial(self.read_blocks, own))
        return None

    async def read_blocks(
        self, wanted: Wanted, fetch: Callable[[CacheMissError], Awaitable[None]] | None = None
    ) -> None:
        """Keep the opened files across fetches, as a plan does, and compare their bytes at the end."""
        view: dict[CachedFile[Any], Opened] = {}

        def verify(file: CachedFile[Any]) -> None:
            opened = view[file] = view.get(file) or file.get()
            if opened.blocks is not None:
                opened.blocks.verify_spans((BLOCK * block, BLOCK * (block + 1)) for block in wanted[file])

        self._views.append(view)
        try:
            while True:
                try:
                    map_gathering_misses(verify, wanted)
                    break
                except CacheMissError as miss:
                    if fetch is None:
                        raise
                    await fetch(miss)
            await asyncio.sleep(self.rng.uniform(0, 0.02))
            for file, blocks in wanted.items():
                for block in blocks:
                    span = slice(BLOCK * block, BLOCK * (block + 1))
                    assert view[file].data[span] == self._bodies[file.ref.key][span]
            self.check_charges()
        finally:
            self._views = [other for other in self._views if other is not view]

    def check_charges(self) -> None:
        """Check the ledger's invariants, and rule 1: a copy is charged for while a read views it."""
        ledger = self.cache.ledger
        ledger.check()
        charged = {copy.sparse for copy in ledger.copies}
        for view in self._views:
            assert {opened.blocks for opened in view.values()} - {None} <= charged, "a viewed copy has no charge"
        self.counts["replaced"] += len(ledger.copies) > len(ledger.current)

    async def drop_all(self) -> None:
        for files in self.segments:
            files.drop(files.all)
        await asyncio.sleep(10)
        assert self.cache.resident_bytes == 0 and not self.store._pins, "space has leaked"
        assert not self.cache._scans.pinned_bytes


async def keep_reading(node: Node, has_faults: bool) -> None:
    rng = node.rng
    for _ in range(READS):
        segments = rng.sample(node.segments, rng.choice([1, 2, len(node.segments)]))
        wanted = {files: node.draw_search(files, rng.choice([3, 3, 3, 8, 8, 120])) for files in segments}
        is_cancelled = has_faults and rng.random() < 0.2
        expected = (StorageError, TimeoutError) if is_cancelled else (StorageError,)
        with suppress(*expected):
            async with asyncio.timeout(rng.uniform(0, 0.2) if is_cancelled else READ_S_MAX):
                await node.read(wanted)
        if has_faults and rng.random() < 0.04:
            await node.add_segment(rng.randrange(2))
            dropped = node.segments.pop(rng.randrange(len(node.segments)))
            dropped.drop(dropped.all)
        await asyncio.sleep(rng.expovariate(10))


async def keep_prefetching(node: Node) -> None:
    while True:
        with suppress(StorageError):
            await node.cache.prefetch_hottest([file for files in node.segments for file in files.all[:2]])
        await asyncio.sleep(0.3)


async def play(runtime: Runtime, seed: int, has_faults: bool = True) -> Node:
    node = Node(runtime, seed, share=[0.1, 0.2, 0.4, 0.8][seed % 4])
    node.bucket.failing_share = 0.01 if has_faults else 0.0
    for _ in range(SEGMENTS):
        await node.add_segment(node.rng.randrange(2))
    prefetching = asyncio.create_task(keep_prefetching(node))
    await asyncio.gather(*(keep_reading(node, has_faults) for _ in range(READERS)))
    assert not prefetching.done(), prefetching.exception()
    prefetching.cancel()
    await asyncio.sleep(10)
    present_bytes = sum(file.size_bytes - file.absent_bytes for file in node.cache.ledger.current)
    assert node.cache.resident_bytes == present_bytes, "some blocks have no charge"
    await node.drop_all()
    return node


@pytest.mark.extended
@pytest.mark.sampled(3)
@pytest.mark.parametrize("first_seed", range(0, 160, 4))
def test_rules_hold_while_files_shrink(first_seed: int) -> None:
    counts = Counter[str]()
    for seed in range(first_seed, first_seed + 4):
        counts += run(partial(play, seed=seed), seed).counts
    assert counts["replaced"] and counts["in turn"]


def test_a_shrink_takes_no_block_from_a_read_that_has_pinned_the_file() -> None:
    """Rule 3. The read pins the file after the shrink has chosen the blocks to keep."""

    async def scenario(runtime: Runtime) -> None:
        node = Node(runtime, 0, share=0.8)
        files = await node.add_segment()
        vectors = files.all[0]
        await files.read(partial(node.read_blocks, {vectors: list(range(0, 80, 2))}))
        old = vectors.get()
        node.cache._displace([node.cache.ledger.current[vectors]])
        attempt = await node.cache.fetch_and_pin(files, {vectors: {101}})
        await asyncio.sleep(1)
        await node.read_blocks({vectors: [101]})
        node.cache.end(files, attempt)
        await asyncio.sleep(1)
        assert vectors.get() is not old
        await node.drop_all()

    run(scenario)


def test_the_blocks_of_a_cancelled_fetch_are_charged() -> None:
    async def scenario(runtime: Runtime) -> None:
        node = Node(runtime, 0, share=0.8)
        files = await node.add_segment()
        vectors = files.all[0]
        await node.read({files: {vectors: [0]}})
        before_bytes = node.cache.resident_bytes
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.read({files: {vectors: [10, 20, 30]}}), 0.005)
        assert node.cache.resident_bytes == before_bytes + 3 * BLOCK
        await asyncio.sleep(1)
        assert node.cache.resident_bytes == before_bytes + 3 * BLOCK == vectors.size_bytes - vectors.absent_bytes
        await node.drop_all()

    run(scenario)
