"""The only code that writes WAL files. Blocking, and for one call at a time.

Invariants:

- A file's header, copied frames and name are synced before it gets the first frame of its own term.
- A file is rolled over only when it is fully synced, so that its successor may link to all of it.
- Only filler is overwritten. It is written ahead of a series of small batches, whose syncs then take half as long.
- After any error nothing more is written. The next owner recovers what is there.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from elanus.base.errors import DiskFullError, ElanusError, StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.interfaces import AppendFile, Files, PreallocatingFile
from elanus.model.channel import ORIGIN, Position
from elanus.wal.append.admission import LogBatch
from elanus.wal.append.serial import Outcome
from elanus.wal.local.format import (
    FILE_HEADER_BYTES,
    FILLER,
    FILLER_BYTES_MAX,
    FileHeader,
    FileName,
    Frame,
    Predecessor,
    encode_batch,
    encode_copy,
    encode_file_header,
    table_bytes,
)
from elanus.wal.local.recovery import ChainFile, Recovery
from elanus.wal.log import BY_REFERENCE_BYTES_MIN, StoredAt

FILL_AFTER_BATCHES: Final = 32
"""The small batches in a row after which filler is worth its space and its extra write."""
FILL_FREE_BYTES_MIN: Final = 256 * MIB
_COPY_PARTS_MAX: Final = 1020
_SIZE: Final = attrgetter("size")


class ChainWriter:
    """Writes the files of one term: the active file, and those that it has rolled over."""

    def __init__(self, files: Files, directory: str, pchannel: str, term: int, file_bytes_max: int) -> None:
        self._files = files
        self._directory = directory
        self._pchannel = pchannel
        self._term = term
        self._file_bytes_max = file_bytes_max
        self._file: AppendFile | None = None
        self._header = FileHeader(FileName(term, 0), None, ORIGIN, 0)
        self._seed = 0
        self._offset = 0
        self._synced = 0
        self._filled = 0
        """Where the active file's filler ends."""
        self._small_batches = 0
        self._last = ORIGIN
        self._writing = False
        """Whether a batch is being written, or was when an error occurred."""
        self._closed: list[ChainFile] = []
        self._locations: list[tuple[int, StoredAt]] = []
        self.roll_before = -1
        """The sequence number of a batch that must start a new file. The event loop may set it during a write."""

    @property
    def active(self) -> ChainFile:
        """The durable part of the active file."""
        return ChainFile(self._header.name, self._synced, self._header.last, self._last)

    def is_quick(self, size: int) -> bool:
        """Return whether writing batches of this encoded size takes only one small write and one sync."""
        if self.roll_before > self._header.name.first_sequence:
            return False
        end = self._offset + size
        needs_filler = end > self._filled and self._small_batches >= FILL_AFTER_BATCHES
        return size < BY_REFERENCE_BYTES_MIN and end <= self._file_bytes_max and not needs_filler

    def take_closed(self) -> list[ChainFile]:
        """Return the files rolled over since the last call, oldest first."""
        closed, self._closed = self._closed, []
        return closed

    def take_locations(self) -> list[tuple[int, StoredAt]]:
        """Return the sequence number and first record's location of each large batch written since the last call."""
        locations, self._locations = self._locations, []
        return locations

    def begin(self, recovery: Recovery) -> None:
        """Write and sync the term's first file, with the unsynced tail of the old chain."""
        seed = FileName(self._term, 0).seed(self._pchannel)
        offset = FILE_HEADER_BYTES
        copies: list[tuple[Frame, list[bytes | memoryview]]] = []
        for frame in recovery.tail:
            copies.append(encode_copy(frame, recovery.tail_data, offset, seed))
            offset = copies[-1][0].end
        header = FileHeader(FileName(self._term, 0), recovery.link, recovery.last, offset - FILE_HEADER_BYTES)
        parts = [part for _, chunks in copies for part in chunks if part]
        self._start(header, parts)
        self._last = recovery.end

    def write(self, batches: Sequence[LogBatch], guard: Callable[[], None]) -> Outcome:
        """Write the batches in order and sync once. Must not be called again after an outcome with an error."""
        synced = written = 0
        try:
            guard()
            self._check_free_space(batches)
            for batch in batches:
                if self._is_full(batch):
                    self._sync(batches[synced:written])
                    synced = written
                    self._roll(batch.sequence)
                self._small_batches = self._small_batches + 1 if batch.size < BY_REFERENCE_BYTES_MIN else 0
                if self._small_batches > FILL_AFTER_BATCHES and self._offset + batch.size > self._filled:
                    self._fill()
                self._write_one(batch)
                written += 1
        except DiskFullError as error:
            return Outcome(synced, written - synced, error)
        except ElanusError as error:
            return Outcome(synced, written - synced + self._writing, error)
        try:
            self._sync(batches[synced:written])
        except ElanusError as error:
            return Outcome(synced, written - synced, error)
        return Outcome(written)

    def close(self, *, mark: bool) -> None:
        """Close the file. With `mark`, first append a sync mark if the term has written to the file."""
        file, self._file = self._file, None
        if file is None:
            return
        try:
            if mark and self._synced > self._header.own_from:
                _, parts = encode_batch(
                    [], (self._term, self._last.sequence + 1), self._offset, self._synced, self._seed
                )
                file.gather(parts)
                file.sync()
        finally:
            file.close()

    def discard(self) -> None:
        """Close and delete a file that never served."""
        self.close(mark=False)
        self._files.remove(f"{self._directory}/{self._header.name}")

    def _open_file(self) -> AppendFile:
        if self._file is None:
            raise StorageError(f"{self._directory}/{self._header.name}: the file is closed")
        return self._file

    def _start(self, header: FileHeader, parts: list[bytes | memoryview]) -> None:
        path = f"{self._directory}/{header.name}"
        self._file = file = self._files.create(path)
        if self._synced:
            self._closed.append(self.active)
        self._header = header
        self._offset = self._synced = self._filled = 0  # until the file is complete; it is not read if that fails
        file.append(encode_file_header(header, self._pchannel))
        for start in range(0, len(parts), _COPY_PARTS_MAX):
            file.gather(parts[start : start + _COPY_PARTS_MAX])
        file.sync()
        self._files.sync_directory(self._directory)
        self._seed = header.name.seed(self._pchannel)
        self._offset = self._synced = header.own_from

    def _check_free_space(self, batches: Sequence[LogBatch]) -> None:
        """Raise DiskFullError before writing if the batches do not fit, so that the outcome is usually certain."""
        needed = sum(map(_SIZE, batches)) + FILE_HEADER_BYTES
        free = self._files.free_bytes(self._directory)
        if free < needed:
            raise DiskFullError(f"{self._directory}: {free} bytes free, {needed} needed")

    def _is_full(self, batch: LogBatch) -> bool:
        if self._offset == self._header.own_from:
            return False
        is_requested = self._header.name.first_sequence < self.roll_before <= batch.sequence
        return is_requested or self._offset + batch.size > self._file_bytes_max

    def _roll(self, first_sequence: int) -> None:
        link = Predecessor(*self._header.name, self._offset)
        self._open_file().close()
        self._file = None
        self._start(FileHeader(FileName(self._term, first_sequence), link, self._last, 0), [])

    def _fill(self) -> None:
        """Write filler ahead, unless the file cannot take any or the disk is nearly full."""
        file, start = self._open_file(), max(self._offset, self._filled)
        end = min(self._offset + FILLER_BYTES_MAX, self._file_bytes_max)
        has_room = end > start and self._files.free_bytes(self._directory) >= FILL_FREE_BYTES_MIN
        if has_room and isinstance(file, PreallocatingFile):
            file.preallocate(FILLER * (end - start))
            self._filled = end
        else:
            self._small_batches = 0

    def _write_one(self, batch: LogBatch) -> None:
        numbered = (self._term, batch.sequence)
        frame, parts = encode_batch(batch.records, numbered, self._offset, self._synced, self._seed)
        self._writing = True
        self._open_file().gather(parts)
        self._writing = False
        self._offset = frame.end
        if batch.size >= BY_REFERENCE_BYTES_MIN:
            records_from = frame.body_from + table_bytes(frame.record_count)
            self._locations.append((batch.sequence, StoredAt(f"{self._directory}/{self._header.name}", records_from)))

    def _sync(self, batches: Sequence[LogBatch]) -> None:
        if batches:
            self._open_file().sync()
            self._synced = self._offset
            self._last = Position(self._term, batches[-1].sequence, len(batches[-1].records) - 1)
