"""WAL recovery: find the newest file of the chain, verify the chain from `replay_from`, and take the unsynced tail.

A file is written by one term in one process and never modified again; recovery only reads old files. Whatever an old
file holds after its last sync mark may exist only in the page cache: the writer was killed before its sync, or the sync
failed and the kernel marked the pages clean. Serving those records would expose data that a power loss can take back.
So the new owner copies these frames, with their original positions, into its own file and syncs that before it serves.
The new file's header links to its predecessor and says how many of its bytes belong to the chain.

Bytes before a sync mark, or within the length that a successor's link records, were synced: damage there is corruption,
and the open fails. Later damage is a torn tail, which was never acknowledged: it is left behind and reported. Filler
after the last frame is no damage.

Cases that are handled:

1. An owner crashes while writing its first file. The next one finds a damaged header, or fewer copied frames than the
   header says, and no frame of the file's own term. The file never served and is skipped. A frame of its own term would
   prove that it did serve, and the same damage is then corruption. Either way, a valid header proves how far the
   predecessor was synced.
2. An owner crashes after its file is complete but before its first sync mark. Nothing shows whether the file or its
   name was synced, so the next owner copies all of it, links to its predecessor instead, and never depends on it.
3. A file is damaged at offset x, and valid frames follow. If one of them has a sync mark beyond x, the damaged bytes
   were synced and perhaps acknowledged: corruption. Otherwise the disk reordered writes before a power loss: a torn
   tail.
4. Truncation deletes files and power fails before the directory is synced, so any subset of them may reappear. The
   chain is therefore followed by links from its head, never by listing, and only back to `replay_from`.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from elanus.base.errors import CorruptedError, FencedError
from elanus.base.runtime.interfaces import Files
from elanus.model.channel import ORIGIN, Position
from elanus.wal.local.format import (
    FILE_HEADER_BYTES,
    FileHeader,
    FileName,
    Frame,
    Predecessor,
    decode_file_header,
    follows,
    frame_headers_after,
    frames,
    written_bytes,
)
from elanus.wal.log import OpenReport


@dataclass(frozen=True, slots=True)
class ChainFile:
    """A file whose first `retained_bytes` are in the chain. `before` is the last record before it, `last` its own
    last."""

    name: FileName
    retained_bytes: int
    before: Position
    last: Position


@dataclass(frozen=True, slots=True)
class Recovery:
    """What a new owner needs to write its first file."""

    link: Predecessor | None = None
    last: Position = ORIGIN
    """The chain's last record before the new file."""
    tail: tuple[Frame, ...] = ()
    """Frames to copy from `tail_data`."""
    tail_data: memoryview = field(default_factory=lambda: memoryview(b""))
    files: tuple[ChainFile, ...] = ()
    """Verified files with records from `replay_from` on, oldest first, excluding the new file."""
    surplus: tuple[FileName, ...] = ()
    """Files that a replay from `replay_from` does not need."""
    report: OpenReport = field(default_factory=OpenReport)

    @property
    def end(self) -> Position:
        """The last record that the opened log replays."""
        return self.tail[-1].last if self.tail else self.last


@dataclass(frozen=True, slots=True)
class _ScannedFile:
    """A file, scanned up to its first invalid frame."""

    header: FileHeader
    data: memoryview
    """Mapped, so that opening all channels at once takes nothing from the memory budget."""
    sound_bytes: int
    mark: int
    """Offset up to which the file is known to be synced; 0 if there is no sync mark."""
    marked_last: Position
    """The last record before the sync mark."""
    tail: tuple[Frame, ...]
    """The batches after the sync mark."""

    @property
    def last(self) -> Position:
        """The last valid record."""
        return self.tail[-1].last if self.tail else self.marked_last


class ChainReader:
    """Reads the WAL files of one pchannel. Blocking: call it on an I/O thread."""

    def __init__(self, files: Files, directory: str, pchannel: str) -> None:
        self._files = files
        self._directory = directory
        self.pchannel = pchannel

    def path(self, name: FileName) -> str:
        return f"{self._directory}/{name}"

    def names(self) -> list[FileName]:
        """Return the WAL files in the directory, oldest first."""
        parsed = (FileName.parse(name) for name in self._files.list(self._directory))
        return sorted(name for name in parsed if name is not None)

    def recover(self, term: int, replay_from: Position) -> Recovery:
        """Recover the chain for the new owner of `term`. Raises FencedError or CorruptedError like `Log.open`."""
        names = self.names()
        if names and names[-1].term >= term:
            raise FencedError(f"{self.pchannel}: cannot open term {term}: term {names[-1].term} was opened already")
        head, abandoned = self._head(names)
        if head is None:
            if replay_from > ORIGIN:
                raise CorruptedError(
                    f"{self._directory}: no usable log file, but records from {replay_from} are needed"
                )
            report = OpenReport(abandoned=tuple(map(str, abandoned)))
            return Recovery(surplus=tuple(names), report=report)
        return self._from_head(head, abandoned, names, replay_from)

    def _head(self, names: list[FileName]) -> tuple[_ScannedFile | None, list[FileName]]:
        """Return the newest complete file, and the newer files that never served (cases 1 and 2)."""
        abandoned: list[FileName] = []
        proven: dict[FileName, int] = {}
        for name in reversed(names):
            data = self._files.map(self.path(name))
            loaded = self._load(name, data)
            if loaded is not None and loaded.sound_bytes >= loaded.header.own_from:
                self._refuse_damage_below_a_mark(loaded, proven.get(name, 0))
                return loaded, abandoned
            if loaded is not None and loaded.header.link is not None:
                link = loaded.header.link
                proven[link.name] = max(proven.get(link.name, 0), link.retained_bytes)
            if any(frame.term == name.term for frame in frame_headers_after(data, 0, name.seed(self.pchannel))):
                offset = 0 if loaded is None else loaded.sound_bytes
                raise CorruptedError(f"{self.path(name)}: damaged at offset {offset}, before records that were served")
            abandoned.append(name)
        return None, abandoned

    def _from_head(
        self, head: _ScannedFile, abandoned: list[FileName], names: list[FileName], replay_from: Position
    ) -> Recovery:
        name, mark, tail, last = head.header.name, head.mark, head.tail, head.marked_last
        link = Predecessor(*name, mark) if mark else head.header.link
        if replay_from > max(Position(head.last.term, head.last.sequence + 1), Position(name.term, 0)):
            raise CorruptedError(f"{self._directory}: ends at {head.last}, but is to be replayed from {replay_from}")
        older, older_bytes = self._verify_chain(head.header, replay_from)
        files = (*older, ChainFile(name, mark, head.header.last, last)) if mark else older
        used = {file.name for file in files}
        cut = written_bytes(head.data, head.sound_bytes) - head.sound_bytes
        report = OpenReport(
            files=len(files),
            bytes_read=older_bytes + len(head.data),
            copied_frames=len(tail),
            copied_bytes=sum(frame.end - frame.offset for frame in tail),
            cut_file=self.path(name) if cut else "",
            cut_offset=head.sound_bytes if cut else 0,
            cut_bytes=cut,
            abandoned=tuple(map(str, abandoned)),
        )
        surplus = tuple(other for other in names if other not in used)
        return Recovery(link, last, tail, head.data, files, surplus, report)

    def _verify_chain(self, header: FileHeader, replay_from: Position) -> tuple[tuple[ChainFile, ...], int]:
        """Follow the links back to `replay_from`, verifying every byte that belongs to the chain."""
        found: list[ChainFile] = []
        total = 0
        while header.link is not None and header.last >= replay_from:
            name, kept_bytes = header.link.name, header.link.retained_bytes
            loaded = self._load_retained(name, kept_bytes)
            if loaded.last != header.last:
                raise CorruptedError(f"{self.path(name)}: ends at {loaded.last}, its successor says {header.last}")
            found.append(ChainFile(name, kept_bytes, loaded.header.last, loaded.last))
            total += kept_bytes
            header = loaded.header
        return tuple(reversed(found)), total

    def _load_retained(self, name: FileName, kept_bytes: int) -> _ScannedFile:
        path = self.path(name)
        try:
            data = self._files.map(path)[:kept_bytes]
        except FileNotFoundError:
            raise CorruptedError(f"{path}: missing, but its records are needed") from None
        loaded = self._load(name, data)
        if loaded is None or loaded.sound_bytes != kept_bytes:
            offset = 0 if loaded is None else loaded.sound_bytes
            raise CorruptedError(f"{path}: damaged at offset {offset}, below {kept_bytes} which was synced")
        return loaded

    def _load(self, name: FileName, data: memoryview) -> _ScannedFile | None:
        """Scan a file once. To bound memory, retain only the frames after the newest sync mark."""
        header = decode_file_header(data, name, self.pchannel)
        if header is None:
            return None
        sound_bytes, mark = FILE_HEADER_BYTES, 0
        marked: Position | Frame = header.last
        previous: Position | Frame = header.last
        tail: deque[Frame] = deque()
        for frame in frames(data, FILE_HEADER_BYTES, name.seed(self.pchannel)):
            if frame.record_count:
                self._check_order(name, previous, frame)
                previous = frame
                tail.append(frame)
            if frame.synced_through > mark:
                mark = frame.synced_through
                while tail and tail[0].end <= mark:
                    marked = tail.popleft()
            sound_bytes = frame.end
        marked_last = marked.last if isinstance(marked, Frame) else marked
        return _ScannedFile(header, data, sound_bytes, mark, marked_last, tuple(tail))

    def _refuse_damage_below_a_mark(self, loaded: _ScannedFile, proven: int) -> None:
        """Detect corruption as in case 3. `proven` is the synced length that newer files' links record."""
        name = loaded.header.name
        later = frame_headers_after(loaded.data, loaded.sound_bytes, name.seed(self.pchannel))
        mark = max((frame.synced_through for frame in later), default=0)
        if max(mark, proven) > loaded.sound_bytes:
            offset, synced = loaded.sound_bytes, max(mark, proven)
            raise CorruptedError(f"{self.path(name)}: damaged at offset {offset}, below {synced} which was synced")

    def _check_order(self, name: FileName, last: Position | Frame, frame: Frame) -> None:
        if not follows(last, frame):
            raise CorruptedError(
                f"{self.path(name)}: at offset {frame.offset} batch {frame.term}.{frame.sequence} follows"
                f" {last.term}.{last.sequence}"
            )
