"""Reads local WAL files that recovery refuses or cuts, for `elanus check`, `elanus repair` and the start-up checks.

Nothing here trusts the links between files. All functions block.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from elanus.base.runtime.interfaces import Files
from elanus.model.channel import ORIGIN, Position, control_channel
from elanus.model.wal_records import WriteRecord
from elanus.wal.local.format import (
    FILE_HEADER_BYTES,
    FILLER,
    FRAME_HEADER_BYTES,
    FileHeader,
    FileName,
    decode_file_header,
    decode_frame,
    decode_frame_header,
    encode_batch,
    encode_file_header,
    frame_headers_after,
    frames,
    records_of,
)
from elanus.wal.log import Extent
from elanus.wal.records import encode_record

SECTOR_BYTES: Final = 512
"""The least that a disk writes whole or not at all."""
_Batch = tuple[int, int]
"""Term and sequence number."""


@dataclass(frozen=True, slots=True)
class TornBatch:
    """The end of a WAL file from `offset` on: a batch of full length that fails its checksum."""

    file: FileName
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Salvage:
    """The readable batches of a pchannel that replay needs, and the known `gaps` between them."""

    batches: dict[_Batch, list[memoryview]]
    gaps: tuple[_Batch, ...]


def _is_interrupted(data: bytes, start: int, stop: int) -> bool:
    """Return whether a write to data[start:stop] was cut short: its end is missing, or a sector is still filler."""
    if stop > len(data):
        return True
    edges = [start, *range(start - start % SECTOR_BYTES + SECTOR_BYTES, stop, SECTOR_BYTES), stop]
    return any(data.count(FILLER, first, last) == last - first for first, last in pairwise(edges))


class ChannelFiles:
    """The WAL files of one pchannel, in `<wal_directory>/<pchannel>`."""

    def __init__(self, files: Files, wal_directory: str, pchannel: str) -> None:
        self.pchannel = pchannel
        self.directory = f"{wal_directory}/{pchannel}"
        self._files = files

    def names(self) -> list[FileName]:
        """Return the files, oldest first."""
        return sorted(filter(None, map(FileName.parse, self._files.list(self.directory))))

    def path(self, name: FileName) -> str:
        """Return the path of a file."""
        return f"{self.directory}/{name}"

    def torn_batch(self) -> TornBatch | None:
        """Return the last batch of the newest file if it has its full length but a wrong checksum.

        Recovery drops such a batch like any interrupted write. But unlike a short one, it may have been acknowledged
        and damaged afterwards.
        """
        names = self.names()
        if not names:
            return None
        name, data = names[-1], self._files.read(self.path(names[-1]))
        header, seed = decode_file_header(data, name, self.pchannel), name.seed(self.pchannel)
        end = max((frame.end for frame in frames(memoryview(data), FILE_HEADER_BYTES, seed)), default=FILE_HEADER_BYTES)
        if header is None or end < header.own_from or len(data) <= end + FRAME_HEADER_BYTES or not any(data[end:]):
            return None
        frame = decode_frame_header(data, end, seed)
        is_short = _is_interrupted(data, end, end + FRAME_HEADER_BYTES if frame is None else frame.end)
        was_synced = any(later.synced_through > end for later in frame_headers_after(data, end, seed))
        return None if is_short or was_synced else TornBatch(name, end, data[end:])  # Recovery refuses the latter.

    def extent(self) -> Extent:
        """Return the highest term, and the lowest position from which the files that exist can be replayed."""
        names = self.names()
        headers = {
            name: decode_file_header(self._files.read(self.path(name), 0, FILE_HEADER_BYTES), name, self.pchannel)
            for name in names
        }
        header = next(filter(None, reversed(headers.values())), None)
        while header is not None and header.link is not None and header.link.name in headers:
            header = headers[header.link.name]
        term = names[-1].term if names else 0
        if header is None or header.link is None:
            return Extent(term, ORIGIN if header is None else header.last)
        return Extent(term, header.last._replace(offset=header.last.offset + 1))

    def salvage(self, replay_from: Position) -> Salvage:
        """Return every batch from `replay_from` on that passes its checksum, in whichever file it is."""
        batches: dict[_Batch, list[memoryview]] = {}
        for name in self.names():
            data, seed = self._files.read(self.path(name)), name.seed(self.pchannel)
            for frame in frame_headers_after(data, 0, seed):
                is_needed = frame.record_count and (frame.term, frame.sequence) >= replay_from[:2]
                if is_needed and decode_frame(memoryview(data), frame.offset, seed) is not None:
                    batches[frame.term, frame.sequence] = [record for _, record in records_of(frame, memoryview(data))]
        last_of_term = dict(sorted(batches))
        gaps = (
            (term, sequence)
            for term, last in last_of_term.items()
            for sequence in range(replay_from.sequence if term == replay_from.term else 0, last)
            if (term, sequence) not in batches
        )
        return Salvage(batches, tuple(gaps))

    def write_chain(self, salvage: Salvage, term: int) -> None:
        """Durably write the salvaged batches as the first file of `term`, which needs no older file.

        Batches keep their positions. Each gap gets a record without effect, as sequence numbers must be contiguous.
        """
        name = FileName(term, 0)
        filler = [memoryview(encode_record(WriteRecord(control_channel(self.pchannel), 0, 0)))]
        batches = sorted({*salvage.batches, *salvage.gaps})
        parts: list[bytes | memoryview] = []
        offset = FILE_HEADER_BYTES
        for batch in batches:
            frame, chunks = encode_batch(salvage.batches.get(batch, filler), batch, offset, 0, name.seed(self.pchannel))
            parts += filter(None, chunks)
            offset = frame.end
        before = Position(batches[0][0], batches[0][1] - 1, 0) if batches and batches[0][1] else ORIGIN
        header = FileHeader(name, None, before, offset - FILE_HEADER_BYTES)
        self._files.make_directory(self.directory)
        file = self._files.create(self.path(name))
        try:
            file.gather([encode_file_header(header, self.pchannel), *parts])
            file.sync()
        finally:
            file.close()
        self._files.sync_directory(self.directory)
