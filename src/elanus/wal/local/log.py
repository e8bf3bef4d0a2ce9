"""The file WAL: one directory per pchannel with a chain of files, each written by a single term.

`recovery` reads old files and explains the recovery protocol, `writer` writes new files, and `format` defines the
bytes. This module coordinates the calls: which writer may write, what is in flight, and which error each caller gets.

Invariants:

- At most one writer per pchannel may write. Opening a higher term fences it and waits for its disk I/O to finish.
- `append.serial` numbers the batches and acknowledges them in order. A run costs one sync. It is written on a
  thread, except a small batch on a fast disk (`pace`).

Races that are handled:

1. Terms 6 and 7 open one pchannel concurrently. The second `open` sees the first one's claim. 6 after 7 is rejected. 7
   after 6 makes 6 fail its next check of the claim, which follows every await and finally `confirm`.
2. An append is on the I/O thread when its writer is fenced. The new owner waits for it before reading, so the batch is
   either durable, acknowledged and replayed, or none of these. Batches still queued in memory get FencedError.
3. Truncation deletes a file while a reader is between two files. The reader gets TruncatedError.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from elanus.base.errors import (
    CorruptedError,
    FencedError,
    OverloadedError,
    StorageError,
)
from elanus.base.limits import LOG_FILE_BYTES_MAX, PENDING_WRITES_MAX
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET, Events
from elanus.model.channel import ORIGIN, Position
from elanus.wal.append.admission import LogBatch
from elanus.wal.append.serial import AppendQueue, Outcome
from elanus.wal.local.format import FILE_HEADER_BYTES, FileName, batch_bytes, frames, records_of
from elanus.wal.local.pace import SyncPace
from elanus.wal.local.recovery import ChainFile, ChainReader
from elanus.wal.local.writer import ChainWriter
from elanus.wal.log import Confirm, OpenReport, StoredAt, TruncatedError

if TYPE_CHECKING:
    from elanus.wal.log import Payload

READ_FRAMES_PER_STEP: Final = 1024
LOCATIONS_MAX: Final = 2 * PENDING_WRITES_MAX


def _always() -> None:
    """Do nothing: the default guard."""


class FileWriter:
    """A `LogWriter` for one chain of files."""

    def __init__(
        self,
        runtime: Runtime,
        tail: ChainWriter,
        term: int,
        report: OpenReport,
        guard: Callable[[], None],
        timer: Callable[[], float] | None = None,
    ) -> None:
        self._timer = timer or runtime.clock.monotonic_s
        self._pace = SyncPace()
        self._compute = runtime.compute
        self._tail = tail
        self._term = term
        self._report = report
        self._guard = guard
        self._closed: list[ChainFile] = []
        self._durable: ChainFile | None = None
        """The durable part of the active file, while a thread changes `_tail`."""
        self._locations: dict[int, StoredAt] = {}
        self._queue = AppendQueue(runtime.tasks, f"log-append-{term}", self._write)

    @property
    def term(self) -> int:
        return self._term

    @property
    def _active(self) -> ChainFile:
        return self._durable or self._tail.active

    @property
    def end(self) -> Position:
        return self._active.last

    @property
    def report(self) -> OpenReport:
        return self._report

    @property
    def files(self) -> list[ChainFile]:
        """The durable part of this term's files, oldest first."""
        return [*self._closed, self._active]

    def forget_files(self, names: set[FileName]) -> None:
        """Forget files that truncation has removed."""
        self._closed = [file for file in self._closed if file.name not in names]

    async def append(self, records: Sequence[Payload]) -> Position:
        queue = self._queue
        if self._pace.is_fast and queue.is_idle and self._tail.is_quick(size := batch_bytes(records)):
            sequence = queue.put_inline(records, size, self._write_timed)
        else:
            sequence = await queue.put(records)
        return Position(self._term, sequence, 0)

    def roll(self) -> None:
        self._tail.roll_before = self._queue.next_sequence

    def stored_at(self, position: Position) -> StoredAt | None:
        return self._locations.get(position.sequence)

    async def fence(self, term: int) -> None:
        """Reject further writes and wait until no disk I/O is in flight."""
        self._queue.end(FencedError(f"term {self._term} was fenced by term {term}"))
        await self._release(mark=False)

    async def close(self) -> None:
        await self._queue.wait_idle()
        healthy = not self._queue.ended
        self._queue.end(StorageError(f"the log of term {self._term} is closed"))
        await self._release(mark=healthy)

    async def _release(self, *, mark: bool) -> None:
        await self._queue.wait_idle()
        await self._compute.run_io(partial(self._tail.close, mark=mark))

    def _write_timed(self, batches: Sequence[LogBatch]) -> Outcome:
        began_s = self._timer()
        outcome = self._tail.write(batches, self._guard)
        self._pace.observe(self._timer() - began_s)
        return outcome

    async def _write(self, batches: Sequence[LogBatch]) -> Outcome:
        is_quick = self._tail.is_quick(sum(batch.size for batch in batches))  # Others say little about the disk.
        write = self._write_timed if is_quick else partial(self._tail.write, guard=self._guard)
        self._durable = self._tail.active
        try:
            outcome = await self._compute.run_io(write, batches)
        except OverloadedError as error:  # passing it on would imply that the writer survives
            return Outcome(0, error=StorageError(error.message))
        self._closed += self._tail.take_closed()
        self._durable = None
        # Retain the previous run's locations for callers that have not read them yet.
        if located := self._tail.take_locations():
            self._locations = dict([*self._locations.items(), *located][-LOCATIONS_MAX:])
        return outcome


@dataclass(slots=True)
class _Channel:
    """The in-memory state of one pchannel."""

    reader: ChainReader
    claimed: int = 0
    writer: FileWriter | None = None
    files: tuple[ChainFile, ...] = ()
    """Verified files of lower terms, oldest first."""
    surplus: tuple[FileName, ...] = ()
    surplus_last: Position = ORIGIN
    """Upper bound on the valid records in the surplus files."""

    def still(self, term: int) -> None:
        """Raise FencedError unless `term` is still the highest claimed term."""
        if self.claimed != term:
            raise FencedError(f"term {term} was fenced by term {self.claimed} while it was opening")


class FileLog:
    """A `Log` in a local directory.

    `folder` is absolute and has one subdirectory per pchannel. `guard` runs on any thread before each write and
    raises if this process no longer holds the data directory (`DirectoryLock.check`). `timer` times the syncs, in
    seconds; by default it is the runtime's clock.
    """

    def __init__(
        self,
        runtime: Runtime,
        directory: str,
        *,
        guard: Callable[[], None] = _always,
        events: Events = QUIET,
        file_bytes_max: int = LOG_FILE_BYTES_MAX,
        timer: Callable[[], float] | None = None,
    ) -> None:
        self._timer = timer
        self._runtime = runtime
        self._directory = directory
        self._guard = guard
        self._events = events
        self._file_bytes_max = file_bytes_max
        self._channels: dict[str, _Channel] = {}

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> FileWriter:
        channel = self._channel(pchannel)
        if term <= channel.claimed:
            raise FencedError(f"{pchannel}: cannot open term {term}: term {channel.claimed} was opened already")
        channel.claimed = term
        if channel.writer is not None:
            await channel.writer.fence(term)
            channel.still(term)
        run_io, files, directory = self._runtime.compute.run_io, self._runtime.files, f"{self._directory}/{pchannel}"
        self._guard()
        await run_io(files.make_directory, directory)
        recovery = await run_io(channel.reader.recover, term, replay_from)
        channel.still(term)
        self._log_recovery(pchannel, term, recovery.report)
        tail = ChainWriter(files, directory, pchannel, term, self._file_bytes_max)
        try:
            await run_io(tail.begin, recovery)
            await confirm()
            channel.still(term)
        except BaseException:
            await run_io(tail.discard)
            raise
        channel.files, channel.surplus = recovery.files, recovery.surplus
        channel.surplus_last = recovery.files[0].before if recovery.files else recovery.last
        channel.writer = FileWriter(self._runtime, tail, term, recovery.report, self._guard, self._timer)
        return channel.writer

    async def read(self, pchannel: str, after: Position) -> AsyncIterator[tuple[Position, memoryview]]:
        channel = self._channel(pchannel)
        writer = channel.writer
        if writer is None:
            raise StorageError(f"{pchannel}: the log must be opened before it is read")
        verified = channel.files
        chain = [*verified, *writer.files]
        if chain[0].before > after:
            raise TruncatedError(f"{pchannel}: records up to {chain[0].before} were truncated")
        for file in chain:
            if file.last <= after:
                continue
            data = await self._runtime.compute.run_io(self._load, channel.reader, file)
            seed = file.name.seed(pchannel)
            offset = FILE_HEADER_BYTES
            while offset < file.retained_bytes:
                step = await self._runtime.compute.run_io(_records, data, offset, seed, file not in verified)
                offset, records = step
                if not records and offset < file.retained_bytes:
                    raise CorruptedError(f"{channel.reader.path(file.name)}: damaged at offset {offset}")
                for entry in records if file.before >= after else [one for one in records if one[0] > after]:
                    yield entry

    async def truncate(self, pchannel: str, before: Position) -> None:
        channel = self._channel(pchannel)
        if channel.writer is None:
            raise StorageError(f"{pchannel}: the log must be opened before it is truncated")
        doomed: list[FileName] = []
        if channel.surplus_last < before:
            doomed.extend(channel.surplus)
        for file in [*channel.files, *channel.writer.files[:-1]]:
            if file.last >= before:
                break
            doomed.append(file.name)
        if not doomed:
            return
        gone = set(doomed)
        channel.files = tuple(file for file in channel.files if file.name not in gone)
        channel.surplus = tuple(name for name in channel.surplus if name not in gone)
        channel.writer.forget_files(gone)
        await self._runtime.compute.run_io(self._remove, channel.reader, doomed)

    def _channel(self, pchannel: str) -> _Channel:
        channel = self._channels.get(pchannel)
        if channel is None:
            reader = ChainReader(self._runtime.files, f"{self._directory}/{pchannel}", pchannel)
            channel = self._channels[pchannel] = _Channel(reader)
        return channel

    def _load(self, reader: ChainReader, file: ChainFile) -> memoryview:
        try:
            return self._runtime.files.map(reader.path(file.name))[: file.retained_bytes]
        except FileNotFoundError:
            raise TruncatedError(f"{reader.path(file.name)}: truncated during the read") from None

    def _remove(self, reader: ChainReader, names: Sequence[FileName]) -> None:
        """Remove files oldest first, so that an interruption leaves no gap."""
        for name in sorted(names):
            self._runtime.files.remove(reader.path(name))
        self._runtime.files.sync_directory(f"{self._directory}/{reader.pchannel}")

    def _log_recovery(self, pchannel: str, term: int, report: OpenReport) -> None:
        if report.cut_bytes:
            self._events.warning(
                "wal.tail_cut",
                pchannel=pchannel,
                term=term,
                file=report.cut_file,
                offset=report.cut_offset,
                bytes=report.cut_bytes,
            )
        if report.abandoned:
            self._events.info("wal.abandoned_files", pchannel=pchannel, term=term, files=report.abandoned)


def _records(data: memoryview, offset: int, seed: int, verify: bool) -> tuple[int, list[tuple[Position, memoryview]]]:
    """Decode the next frames from `offset`. Return the offset after them and their records."""
    found: list[tuple[Position, memoryview]] = []
    for count, frame in enumerate(frames(data, offset, seed, verify=verify), 1):
        found.extend(records_of(frame, data))
        offset = frame.end
        if count == READ_FRAMES_PER_STEP:
            break
    return offset, found
