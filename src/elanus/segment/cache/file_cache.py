"""The files of loaded segments: which are near, that is mapped, and which are away in the object store.

Theory. Search is written as if everything were near. Where it meets a file that is away, `NearFile.get` raises
`AwayError`; `ShelvedFiles.read`, which stands around all work on one segment, brings the file and has the work done
again. That is safe because what is read never changes, and it costs nothing where all is near.

Where objects are files of this machine nothing ever leaves, and what is open closes with its segment. Where there are
copies of limited size (`objects.lending`), files leave to make room for others, whole, as `eviction` chooses. Rules:

1. A file that leaves is away at once for whoever asks, but its copy goes, and its room is free, only when all work has
   ended that was under way then and may view it.
2. Work that waits, for room or for a file to come, has let go of its segment. So whatever is under way ends.
3. All files that one piece of work has missed so far come together, and none of them leaves before it ends. Each round
   adds a file, so there is a last one, however many others want room.
4. Room is made for one at a time, in the order in which they asked.
5. What one segment needs at once may be more than the limit. It is brought once nothing else is near.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final, Generic, TypeVar

from elanus.base.errors import Action, ElanusError, OutcomeUnknownError
from elanus.base.runtime.futures import open_outcome, settle
from elanus.base.runtime.interfaces import Runtime
from elanus.model.segment import FileRef
from elanus.objects.cache_pins import Lender
from elanus.objects.checksums import map_verified
from elanus.objects.store import ObjectStore
from elanus.segment.cache.eviction import Usage, next_to_leave
from elanus.segment.cache.remote_rows import FarRows, FarRowsError, KeptPieces, VectorPiece

T = TypeVar("T")
R = TypeVar("R")

WISHES_MIN: Final = 2.0
"""A file that is done without comes when it was asked for so often lately."""

Opener = Callable[[memoryview], Awaitable[T]]


class AwayError(ElanusError):
    """What was asked for is in a file that is away. Ends in `ShelvedFiles.read`."""

    code = 2
    action = Action.RETRY

    def __init__(self, file: NearFile[Any]) -> None:
        super().__init__(f"{file.ref.key} is away")
        self.file = file


class _Work:
    """One go at some work on a segment; `held` are the files that may not leave before it ends."""

    __slots__ = ("held",)

    def __init__(self, held: Sequence[NearFile[Any]] = ()) -> None:
        self.held = held


class NearFile(Generic[T]):
    """A file of a segment by what it was opened as. `get` may be called on any thread; all else is the file_cache's."""

    __slots__ = (
        *("coming", "files", "holder_count", "is_lent", "is_used", "miss_count"),
        *("open", "ref", "stays", "usage", "value"),
    )

    def __init__(self, files: ShelvedFiles, ref: FileRef, open: Opener[T], *, stays: bool) -> None:
        self.files = files
        self.ref = ref
        self.open = open
        self.stays = stays
        self.usage = Usage(0.0)
        self.is_used = False
        self.is_lent = False
        """Whether the lender is to hear when the file leaves."""
        self.miss_count = 0
        """How often work had to wait for the file."""
        self.holder_count = 0
        self.coming: asyncio.Future[None] | None = None
        self.value: T | None = None

    def ask(self) -> None:
        """Count a use of the file by somebody who does without it while it is away."""
        self.is_used = True

    def get(self) -> T:
        """What the file was opened as; AwayError."""
        value = self.value
        if value is None:
            raise AwayError(self)
        self.is_used = True
        return value

    @property
    def may_leave(self) -> bool:
        """Whether it may be away another time."""
        return self.files.file_cache.is_limited and not self.stays

    @property
    def collection_id(self) -> int:
        """Whose file it is."""
        return self.files.collection_id

    @property
    def size_bytes(self) -> int:
        """Room that it takes where it is near."""
        return self.ref.size_bytes


class ShelvedFiles:
    """The files of one segment, and the work on it that is under way."""

    def __init__(self, file_cache: FileCache, collection_id: int) -> None:
        self.collection_id = collection_id
        self.all: list[NearFile[Any]] = []
        self.dropped: list[NearFile[Any]] = []
        self.works: set[_Work] = set()
        self.leaving: dict[NearFile[Any], set[_Work]] = {}
        """By file that is away but still has its room, who may view it."""
        self.file_cache = file_cache

    def add(self, ref: FileRef, open: Opener[T], *, stays: bool = False) -> NearFile[T]:
        """One more file, away until it is asked for. `open` makes of its bytes what readers want. `stays`: that does
        not view the bytes, and is kept until the file is dropped."""
        file = NearFile(self, ref, open, stays=stays)
        self.all.append(file)
        return file

    def drop(self, files: Iterable[NearFile[Any]]) -> None:
        """The segment has these files no longer. They leave when no work is under way, which may still read them."""
        gone = tuple(files)
        self.all = [file for file in self.all if file not in gone]
        self.dropped += gone
        self.file_cache.tidy(self)

    def dismiss(self, ref: FileRef) -> None:
        """The file that is near for work that is done may leave at once."""
        for file in self.all:
            if file.ref == ref:
                self.file_cache.send_away(file)

    async def read(self, work: Callable[[], Awaitable[R]]) -> R:
        """What `work` answers, which may read any file of the segment, and is done again when one was away, or rows of
        one. It must not wait for another `read`. CorruptedError; ObjectNotFoundError; StorageError."""
        missed: tuple[NearFile[Any], ...] = ()
        pieces: list[Sequence[VectorPiece]] = []
        while True:
            going = await self.file_cache.bring(self, missed) if missed else self.file_cache.begin(self)
            far: tuple[FarRows, Sequence[int]] | None = None
            try:
                return await work()
            except FarRowsError as away:
                far = away.rows, away.numbers
                traceback.clear_frames(away.__traceback__)
            except AwayError as away:
                missed = (*(file for file in missed if file is not away.file), away.file)
                traceback.clear_frames(away.__traceback__)  # which may view files that are to leave
            finally:
                self.file_cache.end(self, going)
            if far is not None:
                pieces.append(await far[0].fetch(far[1]))

    async def warm(self, files: Sequence[NearFile[Any]]) -> None:
        """Bring those of the files for which there is room without any other leaving. Errors as of `read`."""
        self.file_cache.end(self, await self.file_cache.bring(self, files, only_if_free=True))


class FileCache:
    """See the module's head. For one process; used on its event loop."""

    def __init__(self, runtime: Runtime, objects: ObjectStore) -> None:
        self.near_bytes = 0
        """Of all files that have room."""
        self._runtime = runtime
        self._objects = objects
        self._lender = objects if isinstance(objects, Lender) else None
        self._near: dict[NearFile[Any], None] = {}
        """Those that have room, in the order in which they came: near, coming or leaving."""
        self.kept_pieces = KeptPieces()
        self._line = asyncio.Lock()
        self._changed = asyncio.Event()

    @property
    def is_limited(self) -> bool:
        """Whether files ever leave."""
        return self._lender is not None

    @property
    def bytes_max(self) -> float:
        """Of all files together; infinite where the objects are on this machine."""
        return float("inf") if self._lender is None else self._lender.lent_bytes_max

    # --- work -------------------------------------------------------------------------------------------------------
    def begin(self, files: ShelvedFiles) -> _Work:
        """Work on the segment begins, with what is near."""
        going = _Work()
        files.works.add(going)
        return going

    def end(self, files: ShelvedFiles, going: _Work) -> None:
        """It has ended, and views nothing any more."""
        files.works.discard(going)
        for file in going.held:
            file.holder_count -= 1
        if files.leaving:
            for file, viewers in list(files.leaving.items()):
                viewers.discard(going)
                if not viewers:
                    del files.leaving[file]
                    self._free(file)
        if files.dropped:
            self.tidy(files)
        if self._lender is not None:
            now_s = self._runtime.clock.monotonic_s()
            for file in files.all:
                if file.is_used:
                    file.is_used = False
                    file.usage.note(now_s)
            self._changed.set()

    # --- coming -----------------------------------------------------------------------------------------------------
    async def bring(self, files: ShelvedFiles, wanted: Sequence[NearFile[Any]], *, only_if_free: bool = False) -> _Work:
        """Make the files near, or those for which room is free, and begin work on their segment."""
        async with self._line:
            if only_if_free:
                wanted = self._fitting(wanted)
            else:
                await self._make_room(wanted)
                wanted[-1].miss_count += 1
            going = _Work(wanted)
            files.works.add(going)
            # Those that the segment has no longer, but this work needs, leave again when it ends.
            files.dropped += [file for file in wanted if file not in files.all and file not in files.dropped]
            for file in wanted:
                file.holder_count += 1
            coming = [self._fetch(file) for file in wanted if file.value is None]
        try:
            for outcome in coming:
                await asyncio.shield(outcome)
        except BaseException:
            self.end(files, going)
            raise
        return going

    def _fitting(self, wanted: Sequence[NearFile[Any]]) -> Sequence[NearFile[Any]]:
        room, found = self.bytes_max - self.near_bytes, []
        for file in wanted:
            if file not in self._near and file.value is None and file.size_bytes <= room:
                room -= file.size_bytes
                found.append(file)
        return found

    async def _make_room(self, wanted: Sequence[NearFile[Any]]) -> None:
        while True:
            needed = sum(file.size_bytes for file in wanted if file not in self._near and file.value is None)
            leaving = [file for file in self._near if file in file.files.leaving]
            lacking = self.near_bytes + needed - self.bytes_max
            others = any(file not in wanted for file in self._near)
            if not any(file in leaving for file in wanted) and (lacking <= 0 or not others):
                return
            if lacking > sum(file.size_bytes for file in leaving) and self._send_away(wanted):
                continue
            self._changed.clear()
            await self._changed.wait()

    def _send_away(self, wanted: Sequence[NearFile[Any]]) -> bool:
        """Have one file leave; False when none may."""

        def may_leave(file: NearFile[Any]) -> bool:
            return self._may_leave(file) and file not in wanted

        found = next_to_leave(list(self._near), may_leave, self._runtime.clock.monotonic_s())
        if found is not None:
            self._remove(found)
        return found is not None

    def _may_leave(self, file: NearFile[Any]) -> bool:
        return file.value is not None and not file.holder_count

    def _fetch(self, file: NearFile[Any]) -> asyncio.Future[None]:
        """Begin, unless that was done: whoever asked first may be gone before the file is here."""
        if file.coming is None:
            file.coming = open_outcome()
            file.usage.note(self._runtime.clock.monotonic_s(), 0)
            self._near[file] = None
            self.near_bytes += file.size_bytes
            self._runtime.tasks.spawn(self._open(file, file.coming), name=f"open {file.ref.key}")
        return file.coming

    async def _open(self, file: NearFile[Any], outcome: asyncio.Future[None]) -> None:
        try:
            # Whatever comes of it is for those who wait: code of other packages opens files, too.
            (failure,) = await asyncio.gather(self._opened(file), return_exceptions=True)
            settle(outcome, failure)
        finally:
            file.coming = None
            if file.value is None or file.stays:
                self._free(file)
            self.tidy(file.files)
            self._changed.set()
            settle(outcome, OutcomeUnknownError(f"opening {file.ref.key} was interrupted"))

    async def _opened(self, file: NearFile[Any]) -> None:
        if self._lender is not None:
            data = await self._lender.lend(file.ref)
            file.is_lent = True
        else:
            data = await map_verified(self._runtime, self._objects, file.ref)
        file.value = await file.open(data)

    async def improve(self, done_without: Iterable[NearFile[Any]]) -> bool:
        """Bring the file that is asked for most of those that are away, if there is room, or if one should leave for
        it. Whether one came."""
        now_s = self._runtime.clock.monotonic_s()
        away = [file for file in done_without if file.value is None and file not in self._near]
        wished = max(away, key=lambda file: file.usage.count(now_s), default=None)
        if wished is None or wished.usage.count(now_s) < WISHES_MIN:
            return False
        if self.near_bytes + wished.size_bytes > self.bytes_max:
            tenants = [*self._near, wished]
            leaving = next_to_leave(tenants, lambda file: file is wished or self._may_leave(file), now_s)
            if leaving is wished:
                return False
        self.end(wished.files, await self.bring(wished.files, [wished]))
        return True

    # --- leaving ----------------------------------------------------------------------------------------------------
    def send_away(self, file: NearFile[Any]) -> None:
        """Let a file leave that may."""
        if self._may_leave(file):
            self._remove(file)

    def tidy(self, files: ShelvedFiles) -> None:
        """Let those leave that the segment has no longer, unless work is under way. Nothing here refers to them then,
        so that what they were opened as ends with its last reader, and not when Python next looks for cycles."""
        if files.works:
            return
        for file in files.dropped:
            self._remove(file)
        files.dropped = [file for file in files.dropped if file in self._near]

    def _remove(self, file: NearFile[Any]) -> None:
        """Let a file leave, if it is near. One of this machine closes with its segment, which may still be read."""
        if file.value is None or file not in self._near:
            return
        if self._lender is not None:
            file.value = None
            if file.files.works:
                file.files.leaving[file] = set(file.files.works)
                return
        self._free(file)

    def _free(self, file: NearFile[Any]) -> None:
        del self._near[file]
        self.near_bytes -= file.size_bytes
        if self._lender is not None and file.is_lent:
            file.is_lent = False
            self._lender.give_back(file.ref)
        self._changed.set()
