"""On-disk format of the file WAL: a header, then one frame per batch. Little-endian; frames are 8-byte aligned.

    file    magic 8s | crc u32 | version u32 | term u64 | first_sequence u64
            | link_term u64 | link_first_sequence u64 | link_kept_bytes u64
            | last_term u64 | last_sequence u64 | last_offset u64 | copied_bytes u64 | zero to 96 bytes
    frame   magic u32 | header_crc u32 | body_crc u32 | record_count u32
            | term u64 | sequence u64 | place u64 | synced_through u64 | body_bytes u64
            | length u32 per record | records | zero to a multiple of 8

Both header checksums are seeded with the file's identity (pchannel, term, first sequence), and a frame header stores
its own file offset (`place`). So a misdirected write, stale bytes in a reused block, or a WAL file embedded in a record
never pass as a frame of this file. The body checksum is not seeded, so a copied frame keeps the checksum from when the
batch was first written.

`synced_through` is the sync mark: the offset up to which the file was known to be synced when the frame was written. A
frame without records carries only a sync mark.

A file may end in `FILLER` bytes, which were written ahead for frames to overwrite. They are not zeros, so that space
that was never used differs from frames that a faulty disk has zeroed.

The checksum is CRC-32 (zlib), the fastest in the standard library: 4 GB/s where zlib uses carry-less multiplication.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from elanus.base.crc32 import crc32
from elanus.base.limits import KIB, LOG_FRAME_BYTES_MAX
from elanus.model.channel import Position
from elanus.wal.log import FormatError

if TYPE_CHECKING:
    from elanus.wal.log import Payload

FORMAT_VERSION: Final = 1
FILE_MAGIC: Final = b"ELANUSWL"
FRAME_MAGIC: Final = b"ELFR"
_FRAME_START: Final = re.compile(re.escape(FRAME_MAGIC))
FILE_HEADER_BYTES: Final = 96
FILLER: Final = b"\xc1"
FILLER_BYTES_MAX: Final = 256 * KIB
_FILE: Final = struct.Struct("<8sII9Q")
_FRAME: Final = struct.Struct("<4sIIIQQQQQ")
FRAME_HEADER_BYTES: Final = _FRAME.size
_CHECKED_FROM: Final = 8
"""Offset at which the checksummed bytes of a frame header start, and offset of the checksum in a file header."""
_FILE_CHECKED_FROM: Final = 12
_ALIGNMENT: Final = 8
_OFFSET: Final = 4
"""Index of `place` among the fields after the header's checksum."""


class FileName(NamedTuple):
    """Identity of a WAL file within its pchannel. Sorts in chain order."""

    term: int
    first_sequence: int

    def __str__(self) -> str:
        return f"{self.term:016d}-{self.first_sequence:016d}.log"

    @classmethod
    def parse(cls, name: str) -> FileName | None:
        """Parse a file name. Return None if it is not the name of a WAL file."""
        stem, _, suffix = name.partition(".")
        term, dash, first = stem.partition("-")
        if suffix == "log" and dash and term.isdecimal() and first.isdecimal():
            return cls(int(term), int(first))
        return None

    def seed(self, pchannel: str) -> int:
        """Return the initial value of this file's header checksums."""
        return crc32(f"{pchannel}/{self.term}/{self.first_sequence}".encode())


class Predecessor(NamedTuple):
    """Link to a file's predecessor. Its first `retained_bytes`, all known to be synced, belong to the chain."""

    term: int
    first_sequence: int
    retained_bytes: int

    @property
    def name(self) -> FileName:
        return FileName(self.term, self.first_sequence)


class FileHeader(NamedTuple):
    """The header of a WAL file. `last` is the chain's last record before this file, not counting copied frames."""

    name: FileName
    link: Predecessor | None
    last: Position
    copied_bytes: int

    @property
    def own_from(self) -> int:
        """Offset at which the copied frames end and the frames of the file's own term start."""
        return FILE_HEADER_BYTES + self.copied_bytes


class Frame(NamedTuple):
    """A decoded frame header."""

    body_crc: int
    record_count: int
    term: int
    sequence: int
    offset: int
    synced_through: int
    body_bytes: int
    end: int
    """Offset of the next frame; not stored."""

    @property
    def body_from(self) -> int:
        return self.offset + FRAME_HEADER_BYTES

    @property
    def last(self) -> Position:
        """Position of its last record."""
        return Position(self.term, self.sequence, self.record_count - 1)


def _aligned(size: int) -> int:
    return -(-size // _ALIGNMENT) * _ALIGNMENT


def encode_file_header(header: FileHeader, pchannel: str) -> bytes:
    name, link = header.name, header.link or Predecessor(0, 0, 0)
    packed = _FILE.pack(FILE_MAGIC, 0, FORMAT_VERSION, *name, *link, *header.last, header.copied_bytes)
    padded = packed.ljust(FILE_HEADER_BYTES, b"\0")
    crc = crc32(padded[_FILE_CHECKED_FROM:], name.seed(pchannel))
    return padded[:_CHECKED_FROM] + struct.pack("<I", crc) + padded[_FILE_CHECKED_FROM:]


def decode_file_header(data: bytes | memoryview, name: FileName, pchannel: str) -> FileHeader | None:
    """Decode a file header, or return None if it is damaged or incomplete. Raises FormatError for another version."""
    if len(data) < FILE_HEADER_BYTES:
        return None
    magic, crc, version, term, first, *rest = _FILE.unpack_from(data)
    if magic != FILE_MAGIC or crc != crc32(data[_FILE_CHECKED_FROM:FILE_HEADER_BYTES], name.seed(pchannel)):
        return None
    if version != FORMAT_VERSION:
        raise FormatError(f"{pchannel}/{name}: format version {version}, this build reads {FORMAT_VERSION}")
    if FileName(term, first) != name:
        return None
    link = Predecessor(*rest[:3]) if rest[0] else None
    return FileHeader(name, link, Position(*rest[3:6]), rest[6])


def _frame_header(frame: Frame, seed: int) -> bytes:
    checked = _FRAME.pack(FRAME_MAGIC, 0, *frame[:-1])[_CHECKED_FROM:]
    return FRAME_MAGIC + struct.pack("<I", crc32(checked, seed)) + checked


def batch_bytes(records: Sequence[Payload]) -> int:
    """Return the encoded size of a batch's frame."""
    body = table_bytes(len(records)) + sum([memoryview(record).nbytes for record in records])
    return _aligned(FRAME_HEADER_BYTES + body)


def table_bytes(record_count: int) -> int:
    """Return the size of the record length table at the start of a frame's body."""
    return 4 * record_count


def encode_batch(
    records: Sequence[Payload], batch: tuple[int, int], offset: int, synced_through: int, seed: int
) -> tuple[Frame, list[bytes | memoryview]]:
    """Return the frame of `batch` (term, sequence) and the buffers to write, without copying the records.

    Without records, the frame is only a sync mark.
    """
    views = [memoryview(record).cast("B") for record in records]
    lengths = list(map(len, views))
    table = struct.pack(f"<{len(lengths)}I", *lengths)
    crc = crc32(table)
    for view in views:
        crc = crc32(view, crc)
    body_bytes = len(table) + sum(lengths)
    end = offset + _aligned(FRAME_HEADER_BYTES + body_bytes)
    frame = Frame(crc, len(lengths), *batch, offset, synced_through, body_bytes, end)
    return frame, [_frame_header(frame, seed) + table, *views, bytes(-body_bytes % _ALIGNMENT)]


def encode_copy(frame: Frame, data: memoryview, offset: int, seed: int) -> tuple[Frame, list[bytes | memoryview]]:
    """Re-encode a verified frame for offset `offset` of another file, keeping its position and clearing its mark."""
    moved = frame._replace(offset=offset, synced_through=0, end=offset + frame.end - frame.offset)
    body = data[frame.body_from : frame.body_from + frame.body_bytes]
    return moved, [_frame_header(moved, seed), body, bytes(-len(body) % _ALIGNMENT)]


def decode_frame_header(data: bytes | memoryview, offset: int, seed: int) -> Frame | None:
    """Decode the frame header at `offset` without checking the body. Return None if it is incomplete or invalid."""
    body_from = offset + FRAME_HEADER_BYTES
    if body_from > len(data):
        return None
    magic, crc, *rest = _FRAME.unpack_from(data, offset)
    if magic != FRAME_MAGIC or crc != crc32(data[offset + _CHECKED_FROM : body_from], seed):
        return None
    if rest[_OFFSET] != offset or rest[-1] > LOG_FRAME_BYTES_MAX:
        return None
    return Frame._make((*rest, offset + _aligned(FRAME_HEADER_BYTES + rest[-1])))


def decode_frame(data: memoryview, offset: int, seed: int, *, verify: bool = True) -> Frame | None:
    """Decode the frame at `offset`, checking its body if `verify`. Return None if it is incomplete or damaged."""
    frame = decode_frame_header(data, offset, seed)
    if frame is None or frame.end > len(data):
        return None
    body_from = offset + FRAME_HEADER_BYTES
    if verify and crc32(data[body_from : body_from + frame.body_bytes]) != frame.body_crc:
        return None
    return frame


def frames(data: memoryview, offset: int, seed: int, *, verify: bool = True) -> Iterator[Frame]:
    """Yield the valid frames from `offset` on, stopping at the first invalid one."""
    while (frame := decode_frame(data, offset, seed, verify=verify)) is not None:
        yield frame
        offset = frame.end


def frame_headers_after(data: bytes | memoryview, offset: int, seed: int) -> Iterator[Frame]:
    """Scan for valid frame headers at any offset from `offset` on, including those after a damaged frame."""
    for found in _FRAME_START.finditer(data, offset):
        frame = decode_frame_header(data, found.start(), seed)
        if frame is not None:
            yield frame


def written_bytes(data: bytes | memoryview, sound_bytes: int) -> int:
    """Return the size of a file without the filler after its first `sound_bytes`."""
    start = max(sound_bytes, len(data) - FILLER_BYTES_MAX)
    return start + len(bytes(data[start:]).rstrip(FILLER))


def records_of(frame: Frame, data: memoryview) -> list[tuple[Position, memoryview]]:
    """Return the records of a verified frame and their positions, without copying."""
    lengths = struct.unpack_from(f"<{frame.record_count}I", data, frame.body_from)
    start = frame.body_from + table_bytes(frame.record_count)
    term, sequence = frame.term, frame.sequence
    found = []
    for offset, length in enumerate(lengths):
        found.append((Position(term, sequence, offset), data[start : start + length]))
        start += length
    return found


def follows(last: Position | Frame, frame: Frame) -> bool:
    """Return whether `frame` may directly follow `last` in a chain. Each term numbers its batches from 0."""
    if frame.term == last.term:
        return frame.sequence == last.sequence + 1
    return frame.term > last.term and frame.sequence == 0
