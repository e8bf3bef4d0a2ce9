"""Cache of memory-mapped segment files. On a miss, the file or block is fetched and the work that missed is repeated.

Search code assumes that everything is resident. A file that is not open, or an absent block of a sparse one, raises
`CacheMissError`. Repeating the work is safe because the files are immutable. A file is sparse only if it was added with
an opener that verifies what it reads; any other is fetched whole.

With a local object store nothing is evicted, files close with their segment, and large ones are verified by block. With
a size-limited disk cache (`store.PinningStore`), a file is charged for its present blocks. This module does what
awaits: `files` has the readers' handles, `ledger` the copies' states and charges, and `eviction` chooses what leaves.
A file of which a part is worth keeping is *shrunk* instead: a sparse copy of that part replaces it.
`FileCache.try_fetch` serves the misses of a read that goes on viewing its segments, and never waits for space.
`FileCache.read` does wait, and starts its work again. The rules:

1. An evicted file is a miss for new reads at once. Its copy is removed and its space freed only when all reads that
   were in flight at that time, and may still view it, have ended. The same goes for the old copy of a shrunk
   file. Those reads may still fetch blocks into it.
2. A read that waits for space holds no view of any segment. So every read in flight finishes.
3. All that such a read has missed so far is fetched together and pinned until the attempt ends. Each retry adds a
   file or a block, so the retries end however many other reads compete for space.
4. Requests for space are served one at a time, in FIFO order. Small fetches overtake a request that waits, but only
   so many that it is served in the end. A scan first waits for its turn in `scans`, where it blocks no other read.
5. What one read needs of one segment may exceed the limit. It is fetched once no other file is resident.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import takewhile
from typing import Any, Final

from elanus.base.cache_miss import CacheMissError
from elanus.base.errors import CorruptedError, DiskFullError, ElanusError, OutcomeUnknownError
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import create_detached_future, run_concurrently, settle, wait_shielded
from elanus.base.telemetry.profile import leave_profile
from elanus.objects.block_checksums import BLOCK_BYTES
from elanus.objects.checksums import map_lazily, map_verified, verify_file
from elanus.objects.sparse_copy import SparseCopy, is_block_cache, retry_after_misses, tail_start
from elanus.objects.store import ObjectStore, PinningStore
from elanus.segment.cache.eviction import (
    HEADROOM_SHARE,
    OVERDRAFT_SHARE,
    EvictionPolicy,
    Rank,
    choose_kept_blocks,
    count_spare_bytes,
    rank_copy,
)
from elanus.segment.cache.files import CachedFile, CachedSegmentFiles, Demand
from elanus.segment.cache.ledger import CacheLedger, CopyState, FileCopy, ReadAttempt
from elanus.segment.cache.scans import ScanQueue

PREFETCH_ROUNDS_MAX: Final = 8
"""How often a prefetch halves the cached blocks of other files to get its space, while reads fetch new ones."""
OVERTAKING_SHARE: Final = 1 / 4
"""The share of the capacity that small fetches may take ahead of one request for space, once no scan is in its way."""
FILES_AT_ONCE: Final = 64
"""Files that one read fetches concurrently."""


class FileCache:
    """The segment file cache of one process. Use it only on the event loop.

    `on_full` is called before a file is evicted to make room for another.
    """

    def __init__(self, runtime: Runtime, objects: ObjectStore, on_full: Callable[[], None] = lambda: None) -> None:
        self._on_full = on_full
        self._runtime = runtime
        self._now_s = runtime.clock.monotonic_s
        self.thresholds = runtime.thresholds
        self._objects = objects
        self._lender = objects if isinstance(objects, PinningStore) else None
        self._block_cache = objects if is_block_cache(objects) else None
        self.ledger = CacheLedger(is_limited=self.is_limited, on_free=self._give_back)
        self.copied_bytes = 0
        """Total size of the files that are copied into process memory instead of being mapped."""
        self._fetch_count = 0
        """How often `try_fetch` has fetched."""
        self._scan_count = 0
        """How many of those fetches were scans."""
        self._scans = ScanQueue(self._now_s)
        self._admission_lock = asyncio.Lock()
        self._overtaken_bytes = 0
        """What small fetches have taken ahead of the request that holds that lock."""
        self._changed = asyncio.Event()

    @property
    def is_limited(self) -> bool:
        """Whether the cache evicts files."""
        return self._lender is not None

    @property
    def bytes_max(self) -> float:
        """Capacity of the cache; infinite with a local object store."""
        return float("inf") if self._lender is None else self._lender.lent_bytes_max

    @property
    def resident_bytes(self) -> int:
        """The cache space that files occupy or have reserved."""
        return self.ledger.resident_bytes

    @property
    def _policy(self) -> EvictionPolicy:
        return EvictionPolicy(self.ledger, self.bytes_max, self._now_s(), can_shrink=self._block_cache is not None)

    # --- reads that never wait for space ----------------------------------------------------------------------------
    def begin(self, files: CachedSegmentFiles) -> ReadAttempt:
        """Register a read of the segment without fetching anything."""
        return self.ledger.begin_read(files)

    def end(self, files: CachedSegmentFiles, attempt: ReadAttempt) -> None:
        """Unregister a read, which must no longer view any file, and release its pins."""
        ledger = self.ledger
        ledger.end_read(files, attempt)
        self._scans.leave(attempt.scanned_bytes)
        if files.dropped:
            self.evict_dropped(files)
        if self._lender is not None:
            now_s = self._now_s()
            for file in files.all:
                if file.is_used:
                    file.is_used = False
                    file.usage.note(now_s)
                    if (copy := ledger.current.get(file)) is not None:
                        ledger.settle(copy)  # Another role of this process may have filled it.
            self._changed.set()

    @contextmanager
    def reading(self, segments: Sequence[CachedSegmentFiles]) -> Iterator[None]:
        """Register a read of these segments, which may call `try_fetch`. Its overdraft is repaid when it ends."""
        attempts = list(map(self.ledger.begin_read, segments))
        before_bytes = self.resident_bytes
        fetches_before = self._fetch_count
        scans_before = self._scan_count
        try:
            yield
            if segments and self._scan_count == scans_before:
                self._scans.note_other_read()
        finally:
            for files, attempt in zip(segments, attempts, strict=True):
                self.end(files, attempt)
            if self.resident_bytes > max(self.bytes_max, before_bytes):
                self._displace(self._policy.choose_victims(0, {}))
            if self._fetch_count > fetches_before:
                self._trim()

    def _trim(self) -> None:
        """Shrink files ahead of need, since a shrink takes space for its new copy before it frees any."""
        headroom_bytes = HEADROOM_SHARE * self.bytes_max
        is_nearly_full = self.is_limited and self.resident_bytes + headroom_bytes > self.bytes_max
        if is_nearly_full and sum(copy.size_bytes for copy in self.ledger.copies) > self.bytes_max:
            self._displace(self._policy.choose_victims(int(headroom_bytes), {}, only_shrinks=True))

    async def try_fetch(self, segments: Sequence[CachedSegmentFiles], miss: CacheMissError) -> bool:
        """Fetch what a read inside `reading` has missed. Return False instead of waiting for space."""
        ledger = self.ledger
        demand, retired, foreign = ledger.split_miss(miss, segments)
        is_evicted = any(map(ledger.is_evicted, demand)) or any(ledger.current.get(one.file) is one for one in retired)
        if foreign or is_evicted:
            return False
        needed_bytes = self._total_growth(demand) + sum(_count_growth(*missed) for missed in retired.items())
        policy = self._policy
        is_small = needed_bytes <= policy.overdraft_bytes
        if is_small and self._scans.pinned_bytes:
            self._scans.note_other_read()
        if self._admission_lock.locked():  # Rule 4.
            if not is_small or self._overtaken_bytes + needed_bytes > OVERTAKING_SHARE * self.bytes_max:
                return False
            self._overtaken_bytes += needed_bytes
        scanned_bytes = 0 if is_small else self._count_scanned(demand)
        is_free = self.resident_bytes + needed_bytes <= self.bytes_max
        if scanned_bytes and not self._scans.try_enter(scanned_bytes, self.bytes_max, is_free=is_free):
            return False
        try:
            if needed_bytes <= self.bytes_max:
                self._displace(policy.choose_victims(needed_bytes, demand, spared=segments))
            if scanned_bytes and self._scans.is_shared:  # The other reads need the overdraft during its transfer.
                needed_bytes += int(policy.overdraft_bytes)
            if not policy.can_overdraw(needed_bytes):
                return False
            self._fetch_count += 1
            self._scan_count += bool(scanned_bytes)
            await self._fetch_all(demand, retired)
            return True
        finally:
            self._scans.leave(scanned_bytes)

    async def try_fetch_part(self, segments: Sequence[CachedSegmentFiles], miss: CacheMissError) -> bool:
        """Like `try_fetch`, for a read that can use any of the missed blocks: fetch as many as fit.

        So a large miss displaces little more than a small one.
        """
        missed = {source: blocks for source, blocks in miss.blocks.items() if isinstance(source, SparseCopy)}
        policy = self._policy
        if len(missed) < len(miss.blocks) or BLOCK_BYTES * sum(map(len, missed.values())) <= policy.overdraft_bytes:
            return await self.try_fetch(segments, miss)
        self._displace(policy.choose_victims(HEADROOM_SHARE * self.bytes_max, {}, spared=segments))
        room_bytes = policy.room_bytes
        if self._admission_lock.locked():
            room_bytes = min(room_bytes, policy.overdraft_bytes)
        left_count = int(room_bytes // BLOCK_BYTES)
        part = {}
        for source, blocks in missed.items():
            if left_count > 0:
                part[source] = set(sorted(blocks)[:left_count])
                left_count -= len(blocks)
        return bool(part) and await self.try_fetch(segments, CacheMissError(blocks=part))

    def is_modest(self, miss: CacheMissError) -> bool:
        """Return whether what a read has missed would fit the headroom and the overdraft."""
        needed_bytes = sum(
            self._opened_bytes(source, blocks) if isinstance(source, CachedFile) else BLOCK_BYTES * len(blocks)
            for source, blocks in miss.blocks.items()
        )
        return needed_bytes <= (HEADROOM_SHARE + OVERDRAFT_SHARE) * self.bytes_max

    async def wait_for_space(self, *, frees_headroom: bool = False) -> bool:
        """Wait for the shrinks, or else the requests for space, that may have failed `try_fetch`.

        Return False if there are none. With `frees_headroom`, first evict what `try_fetch` had to spare, except
        codes, and return True. The caller must not be inside `reading`.
        """
        if frees_headroom and not self._scans.pinned_bytes:  # A scan will free its own space.
            victims = self._policy.choose_victims(HEADROOM_SHARE * self.bytes_max, {})
            self._displace(takewhile(lambda copy: rank_copy(copy) is not Rank.CODES, victims))
        if await self.wait_for_shrinks():
            return True
        if not self._admission_lock.locked():
            return frees_headroom
        async with self._admission_lock:
            return True

    async def wait_for_shrinks(self) -> bool:
        """Wait until the files that are being shrunk now have freed their space. Return False if there are none.

        The caller must not be inside `reading`.
        """
        awaited = set(self.ledger.list_shrinking())
        if not awaited:
            return False
        while not awaited.isdisjoint(self.ledger.list_shrinking()):
            await self._wait_for_change()
        return True

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    # --- reads that wait for space ----------------------------------------------------------------------------------
    async def read[R](self, files: CachedSegmentFiles, work: Callable[[], Awaitable[R]]) -> R:
        """See `CachedSegmentFiles.read`."""
        missed: dict[CachedFile[Any], set[int]] = {}
        used: list[CachedFile[Any]] = []
        retained = []
        while True:
            demand = _widen_scans(missed, used)
            attempt = await self.fetch_and_pin(files, demand) if demand else self.begin(files)
            try:
                while True:
                    try:
                        return await work()
                    except CacheMissError as miss:
                        own, retired, foreign = self.ledger.split_miss(miss, [files])
                        traceback.clear_frames(miss.__traceback__)  # the frames may view evicted files
                    used += filter(self._is_worth_pinning, files.all)
                    for file, blocks in (*own.items(), *((copy.file, blocks) for copy, blocks in retired.items())):
                        missed.setdefault(file, set()).update(blocks)
                    if foreign or retired or not await self.try_extend(attempt, own):
                        break
            finally:
                self.end(files, attempt)
            retained += [await source.fetch(sorted(blocks)) for source, blocks in foreign.items()]

    def _is_worth_pinning(self, file: CachedFile[Any]) -> bool:
        """Return whether a scan pins this file beside its column. A whole graph can shrink, and still stay open."""
        copy = self.ledger.current.get(file)
        if copy is None or file.value is None or not file.may_leave:
            return False
        return file.is_used and rank_copy(copy) is not Rank.GRAPH

    async def warm(self, files: CachedSegmentFiles, demand: Demand) -> None:
        """Fetch those of a segment's files that fit without evicting others."""
        self.end(files, await self.fetch_and_pin(files, demand, only_if_free=True))

    async def fetch_and_pin(
        self, files: CachedSegmentFiles, demand: Demand, *, only_if_free: bool = False
    ) -> ReadAttempt:
        """Fetch and pin the files (with `only_if_free`, those that fit) and register a read of their segment."""
        scanned_bytes = 0 if only_if_free else self._count_scanned(demand)
        if scanned_bytes:
            await self._scans.enter(scanned_bytes, self.bytes_max)
        try:
            async with self._admission_lock:
                if only_if_free:
                    demand = self._fitting(demand)
                else:
                    await self._free_space(demand)
        except BaseException:
            self._scans.leave(scanned_bytes)
            raise
        attempt = self.begin(files)
        attempt.scanned_bytes = scanned_bytes
        self.ledger.pin(attempt, demand)
        try:
            await self._fetch_all(demand)
        except BaseException:
            self.end(files, attempt)
            raise
        return attempt

    async def try_extend(self, attempt: ReadAttempt, demand: Demand) -> bool:
        """Fetch and pin a little more at once for a read that has pinned a whole column. Return False for any other.

        If it waited for space instead, another read would evict the column meanwhile.
        """
        ledger = self.ledger
        pinned = filter(None, map(ledger.current.get, attempt.pinned))
        scanned_bytes = sum(copy.size_bytes for copy in pinned if rank_copy(copy) is Rank.VECTORS)
        if any(map(ledger.is_evicted, demand)) or not 0 < self._total_growth(demand) <= OVERDRAFT_SHARE * scanned_bytes:
            return False
        ledger.pin(attempt, demand)
        await self._fetch_all(demand)
        return True

    async def _free_space(self, demand: Demand) -> None:
        ledger = self.ledger
        self._overtaken_bytes = 0
        while True:
            needed_bytes = self._total_growth(demand)
            # Waiting for another read's scan of a column costs less than losing the files that all reads need.
            pinned = [copy for file, copy in ledger.current.items() if ledger.is_pinned(file) and file not in demand]
            scanned_bytes = sum(count_spare_bytes(copy) for copy in pinned if rank_copy(copy) is Rank.VECTORS)
            if scanned_bytes:
                self._overtaken_bytes = 0
            # More may overtake before this space is free.
            margin_bytes = min(self._overtaken_bytes, HEADROOM_SHARE * self.bytes_max)
            self._displace(self._policy.choose_victims(needed_bytes + margin_bytes - scanned_bytes, demand))
            fits = self.resident_bytes + needed_bytes <= self.bytes_max
            is_alone = all(copy.file in demand and copy.state is not CopyState.RETIRED for copy in ledger.copies)
            if (fits or is_alone) and not any(map(ledger.is_evicted, demand)):
                if fits or sum(self._opened_bytes(file, blocks) for file, blocks in demand.items()) > self.bytes_max:
                    return
                # The blocks of earlier reads are in the way, and can go only with their file.
                opened_bytes = {copy: self._opened_bytes(copy.file, demand[copy.file]) for copy in ledger.copies}
                bloated = max(opened_bytes, key=lambda copy: copy.charged_bytes - opened_bytes[copy])
                if self._policy.is_evictable(bloated):
                    self._on_full()
                    ledger.retire(bloated)
                    continue
            await self._wait_for_change()

    def _fitting(self, demand: Demand) -> Demand:
        free_bytes = self.bytes_max - self.resident_bytes
        fitting = {}
        for file, blocks in demand.items():
            needed_bytes = self._growth(file, blocks)
            if needed_bytes and needed_bytes <= free_bytes and not self.ledger.is_evicted(file):
                free_bytes -= needed_bytes
                fitting[file] = blocks
        return fitting

    # --- the space that a fetch needs -------------------------------------------------------------------------------
    def opens_sparse(self, file: CachedFile[Any]) -> bool:
        """Return whether opening the file now is expected to fetch only a part of it."""
        if self._block_cache is None or file.open_lazily is None or not file.may_be_sparse:
            return False
        return self._objects.local_path(file.ref.key) is None

    def _count_scanned(self, demand: Demand) -> int:
        """Return the size of the large files of which most is to be fetched."""
        whole_bytes_max = self.thresholds.whole_file_bytes_max
        large = (file for file in demand if file.absent_bytes and file.size_bytes > whole_bytes_max)
        return sum(file.size_bytes for file in large if 2 * self._opened_bytes(file, demand[file]) > file.size_bytes)

    def _total_growth(self, demand: Demand) -> int:
        return sum(self._growth(file, blocks) for file, blocks in demand.items())

    def _growth(self, file: CachedFile[Any], blocks: set[int] | None) -> int:
        """Return the space that the file needs for these blocks, beyond what it is charged."""
        copy = self.ledger.current.get(file)
        if blocks is not None and copy is not None and copy.sparse is not None:
            return _count_growth(copy, blocks)
        return min(self._opened_bytes(file, blocks), file.absent_bytes, file.size_bytes - self.ledger.charge_of(file))

    def _opened_bytes(self, file: CachedFile[Any], blocks: set[int] | None) -> int:
        """Return the space that the file would take if it were opened now for these blocks."""
        if blocks is None or not self.opens_sparse(file):
            return file.size_bytes
        return file.size_bytes - tail_start(file.ref) + BLOCK_BYTES * len(blocks | file.opening_blocks)

    # --- fetching ---------------------------------------------------------------------------------------------------
    async def _fetch_all(self, demand: Demand, retired: Mapping[FileCopy, set[int]] | None = None) -> None:
        """Reserve the space before the first await, and fetch."""
        ledger = self.ledger
        fetches: dict[FileCopy, set[int] | None] = {}
        for file, blocks in demand.items():
            if file.absent_bytes:
                copy = ledger.find_or_add(file, self._now_s())
                ledger.begin_fetch(copy, self._growth(file, blocks))
                fetches[copy] = blocks
                if file not in file.files.all and file not in file.files.dropped:
                    file.files.dropped.append(file)  # It is evicted again when the read ends.
        for copy, blocks in (retired or {}).items():
            ledger.begin_fetch(copy, _count_growth(copy, blocks))
            fetches[copy] = blocks
        try:
            steps = [partial(self._fetch, copy, blocks) for copy, blocks in fetches.items()]
            await run_concurrently(steps, min(len(steps), FILES_AT_ONCE))
        except BaseException:
            for copy in fetches:
                self._await_transfers(copy)
            raise
        finally:
            for copy in fetches:
                self._end_fetch(copy)

    def _await_transfers(self, copy: FileCopy) -> None:
        """Keep the reservation of a cancelled fetch until its blocks have arrived, and then charge them."""
        for transfer in copy.sparse.list_fetches() if copy.sparse is not None else ():
            self.ledger.begin_fetch(copy, 0)
            transfer.add_done_callback(lambda _: self._end_fetch(copy))

    def _end_fetch(self, copy: FileCopy) -> None:
        self.ledger.end_fetch(copy)
        self._changed.set()

    async def _fetch(self, copy: FileCopy, blocks: set[int] | None) -> None:
        """Open the file and fetch its blocks. If it needs more than its reserved space, the read misses it again."""
        file = copy.file
        try:
            if copy.state is CopyState.OPENING:
                if copy.opening is None:
                    copy.opening = create_detached_future()
                    # In its own task, because this caller may be cancelled while others wait.
                    self._runtime.tasks.spawn(self._open(copy, copy.opening), name=f"open {file.ref.key}")
                await wait_shielded(copy.opening)
            if copy.state is not CopyState.OPENING and copy.sparse is not None:
                await (copy.sparse.fill() if blocks is None else copy.sparse.fetch(blocks))
        except DiskFullError:
            if not file.may_be_sparse and copy.sparse is None:
                raise
            file.may_be_sparse = False  # The disk cache serves a whole file from memory.
            self._on_full()
            self.retire(file)

    async def _open(self, copy: FileCopy, outcome: asyncio.Future[None]) -> None:
        file = copy.file
        try:
            # Pass any exception on to the waiters: plug-in code opens files, too.
            (failure,) = await asyncio.gather(self._on_open(copy), return_exceptions=True)
            settle(outcome, failure)
        finally:
            copy.opening = None
            if copy.state is CopyState.OPENING or file.stays:
                copy.sparse = None
                self._give_back(copy)
            self.ledger.settle(copy)
            self._changed.set()
            self.evict_dropped(file.files)
            settle(outcome, OutcomeUnknownError(f"opening {file.ref.key} was interrupted"))

    async def _on_open(self, copy: FileCopy) -> None:
        file = copy.file
        if self._block_cache is not None and self.opens_sparse(file):
            copy.sparse = await self._block_cache.lend_sparse(file.ref)
            if copy.sparse is not None:
                copy.is_lent = True
                await self._open_sparse(copy, copy.sparse)
                return
            file.may_be_sparse = self._objects.local_path(file.ref.key) is not None
        if self._lender is not None:
            if copy.charged_bytes < file.size_bytes:
                return
            data = await self._lender.lend(file.ref)
            copy.is_lent = True
        elif file.open_lazily is None:
            data = await map_verified(self._runtime, self._objects, file.ref)
        else:
            data, verifier = await map_lazily(self._runtime, self._objects, file.ref)
            if verifier is not None:
                self.ledger.publish(copy, await file.open_lazily(data, verifier), data)
                return
        self.ledger.publish(copy, await file.open(data), data)

    async def _open_sparse(self, copy: FileCopy, sparse: SparseCopy) -> None:
        file = copy.file
        assert file.open_lazily is not None
        while copy.state is CopyState.OPENING:
            await sparse.fetch(file.opening_blocks)
            try:
                self.ledger.publish(copy, await file.open_lazily(sparse.data, sparse), sparse.data)
            except CacheMissError as miss:
                file.opening_blocks |= miss.blocks[sparse]
                needed_bytes = _count_growth(copy, miss.blocks[sparse])
                if not self._policy.can_overdraw(needed_bytes):
                    return
                self.ledger.charge(copy, needed_bytes)

    async def prefetch_hottest(self, optional: Iterable[CachedFile[Any]]) -> bool:
        """Fill one of these files that fits, or that the policy prefers. Return whether one was filled.

        No read waits or fails for lack of space meanwhile.
        """
        choice = self._policy.choose_prefetch(list(optional))
        if choice is None:
            return False
        file, victims = choice
        self._displace(victims)
        for _ in range(PREFETCH_ROUNDS_MAX):
            self._displace(self._policy.choose_victims(self._growth(file, None), {file: None}, only_blocks=True))
            awaited = [copy for copy in self.ledger.copies if copy.state is CopyState.RETIRED]
            await self.wait_for_shrinks()
            while any(copy.state is CopyState.RETIRED for copy in awaited):
                await self._wait_for_change()
            if self._fitting({file: None}):
                await self.warm(file.files, {file: None})
                break
        return not file.absent_bytes

    async def scrub(self, file: CachedFile[Any], bytes_per_s: int) -> None:
        """Verify what this machine has of an open file. Raises CorruptedError, and then removes a cached copy."""
        try:
            if file.sparse is not None and self._objects.local_path(file.ref.key) is None:
                await file.sparse.scrub(bytes_per_s)
            else:
                await verify_file(self._runtime, self._objects, file.ref, bytes_per_s)
        except CorruptedError:
            if self._block_cache is not None:
                await self._block_cache.discard(file.ref.key)
            raise

    # --- shrinking and eviction -------------------------------------------------------------------------------------
    def _displace(self, victims: Iterable[FileCopy]) -> None:
        """Start to shrink each of these copies, or else evict it."""
        for copy in victims:
            self._on_full()
            if self._policy.should_shrink(copy):
                self.ledger.begin_shrink(copy, count_spare_bytes(copy))
                self._runtime.tasks.spawn(self._shrink_or_evict(copy), name=f"shrink {copy.file.ref.key}")
            else:
                self.ledger.retire(copy)

    async def _shrink_or_evict(self, copy: FileCopy) -> None:
        leave_profile()
        try:
            # A read that needs the file reports what is wrong with it.
            with suppress(ElanusError), isolate_errors(self._runtime.tasks, f"shrinking {copy.file.ref.key}"):
                await self._shrink(copy)
        finally:
            self.ledger.end_shrink(copy)
            self._changed.set()

    async def _shrink(self, copy: FileCopy) -> None:
        """Give new reads a smaller copy if possible."""
        file = copy.file
        assert self._block_cache is not None and file.open_lazily is not None
        if copy.state is not CopyState.SHRINKING:
            return
        kept_blocks = choose_kept_blocks(copy, self._policy.room_bytes)
        self.ledger.reserve_shrink(copy, BLOCK_BYTES * len(kept_blocks))
        sparse = await self._block_cache.shrink(file.ref, kept_blocks)
        if sparse is None:
            return
        value = await retry_after_misses(partial(file.open_lazily, sparse.data, sparse))
        while self.ledger.is_pinned(file):  # Rule 3.
            await self._wait_for_change()
        if copy.state is CopyState.SHRINKING and sparse.present_bytes < copy.charged_bytes:
            self._on_full()
            self.ledger.replace(copy, value, sparse)

    def evict(self, file: CachedFile[Any]) -> None:
        """Evict a file if it is resident and not pinned."""
        copy = self.ledger.current.get(file)
        if copy is not None and self._policy.is_evictable(copy):
            self.ledger.retire(copy)

    def evict_dropped(self, files: CachedSegmentFiles) -> None:
        """Evict the segment's dropped files unless a read is in flight.

        This removes the cache's references, so an opened file is freed with its last reader and not by the cyclic
        garbage collector.
        """
        if self.ledger.is_read(files):
            return
        for file in files.dropped:
            self.retire(file)
        files.dropped = [file for file in files.dropped if file in self.ledger.current]

    def retire(self, file: CachedFile[Any]) -> None:
        """Evict a file if it is resident, even if it is pinned."""
        if (copy := self.ledger.current.get(file)) is not None:
            self.ledger.retire(copy)

    def _give_back(self, copy: FileCopy) -> None:
        """Release the copy's pin in the disk cache."""
        if self._lender is not None and copy.is_lent:
            copy.is_lent = False
            self._lender.give_back(copy.file.ref)
        self._changed.set()


def _count_growth(copy: FileCopy, blocks: set[int]) -> int:
    """Return the space that a sparse copy needs for these blocks, beyond what it is charged."""
    assert copy.sparse is not None
    uncharged_bytes = copy.size_bytes - max(copy.charged_bytes, copy.sparse.present_bytes)
    return min(BLOCK_BYTES * copy.sparse.count_absent(blocks), uncharged_bytes)


def _widen_scans(missed: Mapping[CachedFile[Any], set[int]], used: Iterable[CachedFile[Any]]) -> Demand:
    """Return what a read is to fetch and pin. One that has missed most of a column gets all of it, and keeps `used`.

    Making space for the column evicts the rest, and each further miss would fetch the column again.
    """
    scanned = [file for file in missed if file.is_read_by_row and 2 * BLOCK_BYTES * len(missed[file]) > file.size_bytes]
    if not scanned:
        return missed
    return {file: set[int]() for file in used} | dict(missed) | dict.fromkeys(scanned)
