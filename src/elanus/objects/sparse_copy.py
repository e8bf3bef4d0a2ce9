"""A cached object of which only some blocks have been fetched: a mapped sparse file, and a bitmap of its absent blocks.

A block becomes present only after its checksum has matched and it has been written, and then stays present. So what a
reader has verified stays valid, even after the copy is evicted. The bitmap is never stored: a new process removes
incomplete copies, and so cannot mistake a hole for data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from typing import Final, Protocol, TypeGuard

import numpy as np
import numpy.typing as npt

from elanus.base.cache_miss import CacheMissError, FetchSize
from elanus.base.crc32 import crc32
from elanus.base.errors import CorruptedError, ElanusError, OutcomeUnknownError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import Runtime, SparseFile
from elanus.base.runtime.tasks import create_detached_future, settle, wait_shielded
from elanus.model.segment import FileRef
from elanus.objects.block_checksums import BLOCK_BYTES, BlockVerifier, footer_bytes, table_bytes_max
from elanus.objects.store import ObjectStore, PinningStore
from elanus.objects.transfers import TransferWindow

RUN_BYTES_MAX: Final = 4 * MIB
"""Adjacent blocks share a request up to this size."""
GAP_BLOCKS_MAX: Final = 15
"""In a fetch of many blocks, a request also spans gaps up to this size, which cost less than another request."""
GAPPED_BLOCKS_MIN: Final = 64
"""The fewest blocks of such a fetch. The bytes of the gaps are dropped, so they take no cache space."""
FILL_REQUESTS_MAX: Final = 16
"""Requests of all fills together. The rest of the window stays free for the blocks that reads wait for."""


@dataclass(frozen=True, slots=True)
class BlockSource:
    """What the sparse copies of one cache share.

    `reserve` frees disk space for the duration of a write, and `on_growth` is called once its blocks are present.
    """

    runtime: Runtime
    remote: ObjectStore
    window: TransferWindow
    reserve: Callable[[int], AbstractAsyncContextManager[None]]
    on_growth: Callable[[SparseCopy], None]
    fill_window: TransferWindow = field(default_factory=lambda: TransferWindow(FILL_REQUESTS_MAX))


class SparseCopy(BlockVerifier):
    """The verifier of `data`, whose pending blocks are absent. Only the event loop may fetch."""

    def __init__(
        self, source: BlockSource, ref: FileRef, file: SparseFile, body_bytes: int, states: npt.NDArray[np.uint32]
    ) -> None:
        super().__init__(ref.key, file.data[:body_bytes], states)
        self.ref = ref
        self.data = file.data
        self.present_bytes = ref.size_bytes - body_bytes
        self._source = source
        self._file: SparseFile | None = file
        self._fetches: dict[int, asyncio.Future[None]] = {}
        """The fetches in flight, by block."""
        self._read_count = 0
        self._last_reads = np.zeros(len(self._pending), np.int64)
        """For each block, the `_read_count` when it was last read. Threads that race may lose an update."""

    @property
    def is_complete(self) -> bool:
        return self.present_bytes == self.ref.size_bytes

    def absent_bytes(self, start: int, stop: int) -> int:
        return self.pending_bytes(start, stop)

    def count_absent(self, blocks: Iterable[int]) -> int:
        """Return how many of these blocks are absent."""
        return sum(map(self._pending.__getitem__, blocks))

    def measure_fetch(self, starts: npt.NDArray[np.int64], stops: npt.NDArray[np.int64]) -> FetchSize:
        bound_count = len(self._pending) + 1
        opened = np.bincount(starts // BLOCK_BYTES, minlength=bound_count)
        closed = np.bincount(-(-stops // BLOCK_BYTES), minlength=bound_count)
        is_needed = (opened - closed).cumsum()[:-1] > 0
        absent = np.flatnonzero(is_needed & self._is_pending).tolist()
        return FetchSize(len(_find_runs(absent)), BLOCK_BYTES * len(absent))

    def mark_local(self, starts: npt.NDArray[np.int64], stops: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        firsts, lasts = starts // BLOCK_BYTES, (stops - 1) // BLOCK_BYTES
        is_absent = self._is_pending[firsts]
        for step in range(1, int((lasts - firsts).max(initial=0)) + 1):
            is_absent |= self._is_pending[np.minimum(firsts + step, lasts)]
        return ~is_absent

    def list_fetches(self) -> list[asyncio.Future[None]]:
        """Return the fetches in flight, which go on even if their callers are cancelled."""
        return list(dict.fromkeys(self._fetches.values()))

    def list_recent(self, count: int) -> list[int]:
        """Return up to `count` present blocks: those that were read last."""
        present = np.flatnonzero(~self._is_pending)
        blocks: list[int] = present[np.argsort(-self._last_reads[present], kind="stable")[:count]].tolist()
        return blocks

    def are_verified(self, start: int, item_bytes: int, items: npt.NDArray[np.int64]) -> bool:
        offsets = start + item_bytes * items.astype(np.int64)
        ends = np.concatenate((offsets, offsets + (item_bytes - 1)))
        self._read_count += 1
        self._last_reads.put(ends // BLOCK_BYTES, self._read_count, mode="clip")
        return super().are_verified(start, item_bytes, items)

    def prefetch(self, start: int, stop: int) -> None:
        if self.is_verified(start, stop):
            super().prefetch(start, stop)

    def verify(self, start: int, stop: int) -> None:
        """Raise CacheMissError unless the bytes [start, stop) are present."""
        first, end = start // BLOCK_BYTES, -(-stop // BLOCK_BYTES)
        self._read_count += 1
        self._last_reads[first:end] = self._read_count
        if self._pending.find(1, first, end) >= 0:
            absent = first + np.flatnonzero(self._is_pending[first:end])
            raise CacheMissError(f"blocks of {self._key} are not cached", {self: set(absent.tolist())})

    def mark_verified(self) -> None:
        """Do nothing: only a fetch makes a block present."""

    def adopt_tail(self, start: int) -> None:
        """Count the blocks from the offset `start` on as present, if they are intact. They came with the footer."""
        run = range(start // BLOCK_BYTES, len(self._pending))
        if run and self._is_intact(run, self._body[start:]):
            self._mark_present(run)

    def adopt(self, data: memoryview, blocks: Iterable[int]) -> None:
        """Copy the intact ones of these blocks from `data`, another copy of the object. Blocking.

        No reader may have this copy yet. Raises DiskFullError.
        """
        for run in _find_runs(sorted(block for block in blocks if self._pending[block])):
            start, stop = self._span_of(run)
            with suppress(CorruptedError):  # They are fetched again.
                self._write(run, bytes(data[start:stop]))
                self._mark_present(run)

    async def fetch(self, blocks: Iterable[int]) -> None:
        """Make these blocks present. Raises CorruptedError, DiskFullError and the object store's errors."""
        absent = sorted(block for block in blocks if self._pending[block])
        if unclaimed := [block for block in absent if block not in self._fetches]:
            fetched: asyncio.Future[None] = create_detached_future()
            self._fetches.update(dict.fromkeys(unclaimed, fetched))
            # In its own task, because this caller may be cancelled while others wait.
            self._source.runtime.tasks.spawn(self._fetch_into(fetched, unclaimed), name=f"fetch {self._key}")
        for fetched in dict.fromkeys(self._fetches[block] for block in absent):
            await wait_shielded(fetched)

    async def fill(self) -> None:
        """Fetch all absent blocks. Each run is claimed only in its turn, so a read never waits behind the others."""
        await self._source.fill_window.map(self.fetch, _find_runs(np.flatnonzero(self._is_pending).tolist()))

    async def scrub(self, bytes_per_s: int) -> None:
        """Raise CorruptedError if a present block has been damaged since it was fetched."""
        runtime = self._source.runtime
        for run in _find_runs(np.flatnonzero(~self._is_pending).tolist()):
            start, stop = self._span_of(run)
            await runtime.compute.run_io(self._check, run, self._body[start:stop])
            if bytes_per_s:
                await runtime.clock.sleep((stop - start) / bytes_per_s)

    async def _fetch_into(self, fetched: asyncio.Future[None], blocks: list[int]) -> None:
        try:
            runs = _find_runs(blocks, GAP_BLOCKS_MAX if len(blocks) >= GAPPED_BLOCKS_MIN else 0)
            await self._source.window.map(self._fetch_run, runs, lambda run: len(run) * BLOCK_BYTES)
            settle(fetched, None)
        except ElanusError as error:
            settle(fetched, error)
        finally:
            for block in blocks:
                del self._fetches[block]
            settle(fetched, OutcomeUnknownError(f"fetching {self._key} was interrupted"))

    async def _fetch_run(self, run: range) -> None:
        """Make those blocks of the run present that one fetch has claimed. The others are its gaps."""
        start, stop = self._span_of(run)
        data = await self._source.remote.get_range(self._key, start, stop - start)
        fetched = self._fetches[run.start]
        parts = _find_runs(block for block in run if self._fetches.get(block) is fetched)

        def write_parts() -> None:
            for part in parts:
                end = len(data) if part.stop == run.stop else part.stop * BLOCK_BYTES - start
                self._write(part, data[part.start * BLOCK_BYTES - start : end])

        async with self._source.reserve(min(len(data), BLOCK_BYTES * sum(map(len, parts)))):
            await self._source.runtime.compute.run_io(write_parts)
        for part in parts:
            self._mark_present(part)
        self._source.on_growth(self)

    def _write(self, run: range, data: bytes) -> None:
        self._check(run, data)
        assert self._file is not None
        self._file.write_at(run.start * BLOCK_BYTES, data)

    def _mark_present(self, run: range) -> None:
        start, stop = self._span_of(run)
        self._is_pending[run.start : run.stop] = False
        self.present_bytes += stop - start
        if self.is_complete:
            self._file = None  # closes its descriptor

    def _check(self, run: range, data: bytes | memoryview) -> None:
        if not self._is_intact(run, data):
            start, stop = self._span_of(run)
            raise CorruptedError(f"{self._key} is damaged between bytes {start} and {stop}")

    def _is_intact(self, run: range, data: bytes | memoryview) -> bool:
        start, stop = self._span_of(run)
        return len(data) == stop - start and crc32(data, self._states.item(run.start)) == self._states.item(run.stop)

    def _span_of(self, run: range) -> tuple[int, int]:
        return run.start * BLOCK_BYTES, min(run.stop * BLOCK_BYTES, len(self._body))


def _find_runs(blocks: Iterable[int], gap_max: int = 0) -> list[range]:
    """Group ascending blocks into runs, which span at most `gap_max` other blocks in a row."""
    runs: list[range] = []
    for block in blocks:
        if runs and block - runs[-1].stop <= gap_max and len(runs[-1]) * BLOCK_BYTES < RUN_BYTES_MAX:
            runs[-1] = range(runs[-1].start, block + 1)
        else:
            runs.append(range(block, block + 1))
    return runs


def tail_start(ref: FileRef, footer_size_bytes: int = 0) -> int:
    """Return the block boundary from which on a file has its footer, its table and the end of its body."""
    start = max(0, ref.size_bytes - footer_size_bytes - table_bytes_max(ref.size_bytes) - BLOCK_BYTES)
    return start - start % BLOCK_BYTES


async def fetch_tail(remote: ObjectStore, ref: FileRef) -> bytes:
    """Return the object from `tail_start` on. A long footer takes a second request."""
    start = tail_start(ref)
    tail = await remote.get_range(ref.key, start, ref.size_bytes - start)
    footer_size_bytes = footer_bytes(tail)
    if len(tail) - table_bytes_max(ref.size_bytes) < footer_size_bytes < ref.size_bytes and start:
        earlier = tail_start(ref, footer_size_bytes)
        tail = await remote.get_range(ref.key, earlier, start - earlier) + tail
        start = earlier
    if start + len(tail) != ref.size_bytes:
        raise CorruptedError(f"{ref.key} has fewer than {ref.size_bytes} bytes")
    return tail


async def retry_after_misses[T](work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `work`, which reads pinned sparse copies, fetching the blocks that it misses."""
    while True:
        try:
            return await work()
        except CacheMissError as miss:
            missed = miss.blocks
        for copy, blocks in missed.items():
            await copy.fetch(blocks)


class BlockCache(ObjectStore, PinningStore, Protocol):
    """A `PinningStore` that can cache parts of an object, and never asks for a size that a `FileRef` has."""

    async def lend_sparse(self, file: FileRef) -> SparseCopy | None:
        """Fetch the object's tail, and pin its sparse copy until a matching `give_back`.

        Returns None, with no pin, if `lend` must be used: the object is cached whole or has no block checksums, or the
        machine cannot open a sparse file.
        """
        ...

    async def shrink(self, file: FileRef, blocks: Collection[int]) -> SparseCopy | None:
        """Replace the copy of an object that only the caller has pinned by a sparse one with just these blocks.

        The old copy stays intact for those who have mapped it. Returns None, and changes nothing, if the object has
        other pins or cannot have a sparse copy.
        """
        ...

    async def get_file(self, file: FileRef) -> bytes:
        """Like `ObjectStore.get`."""
        ...

    async def discard(self, key: str) -> None:
        """Remove the cached copy, so that the next user fetches the object again."""
        ...


def is_block_cache(store: ObjectStore) -> TypeGuard[BlockCache]:
    """Return whether the store is a `BlockCache`, far faster than `isinstance` would."""
    return hasattr(store, "lend_sparse")
